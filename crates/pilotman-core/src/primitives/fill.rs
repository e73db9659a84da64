//! One caller fills a missing value, and all others then read it together.
//!
//! Each caller that misses the value waits for the mutex like any other task. So the engine sends only one request for
//! all of them, enforces each one's timeout, tells an outage from a rival, and hands the lock on if a filler fails.
//!
//! What differs from a double check is how the waits end. The callers form a [flight], in which one at a time repeats
//! its look-up. As soon as any of them has the value, all leave the lock queue, instead of passing through the lock in
//! single file.

mod flight;

use std::future::Future;
use std::pin::pin;
use std::time::Duration;

pub(crate) use flight::Flights;
use flight::Member;

use super::guard::{Guard, Held};
use super::lock::Mutex;
use crate::Result;
use crate::clock::{Sleep, Time};
use crate::select::{Either, either};

/// The pause between two look-ups is this fraction of the time waited so far, so it adds little to a wait.
const PAUSE_DIVISOR: u32 = 8;
const MIN_PAUSE: Duration = Duration::from_millis(50);
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// The least time for a second wait. Without an answer, its error would blame a healthy server.
const MIN_ROUND_TRIPS: u32 = 4;

/// What a caller has after it has missed the value, and waited.
pub(crate) enum AfterMiss<'a, T, E> {
    /// The value, or the error of a look-up.
    Answer(Result<T, E>),
    /// The value is still missing under the lock.
    Filler(Filler<'a>),
}

/// The caller that must fill the value.
pub(crate) struct Filler<'a> {
    guard: Guard,
    member: Member<'a>,
}

/// How the wait in a flight has ended.
enum Waited<T, E> {
    Acquired(Guard),
    Answer(Result<T, E>),
    /// Another caller of this process has the value.
    FlightEnded,
}

impl Mutex {
    /// Returns the value that `look_up` finds. If it is missing, one caller among all processes runs `fill` under this
    /// mutex, and the others then look it up together. `fill` must store the value where `look_up` finds it.
    ///
    /// ```
    /// # use pilotman_core as pilotman;
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// # let locks = pilotman::Locks::memory();
    /// # async fn read_cache(_: &str) -> std::io::Result<Option<u32>> { Ok(None) }
    /// # async fn write_cache(_: &str, _: u32) -> std::io::Result<()> { Ok(()) }
    /// # async fn fetch_price() -> std::io::Result<u32> { Ok(42) }
    /// use std::time::Duration;
    ///
    /// let look_up = async || read_cache("price").await;
    /// let fill = async |_| {
    ///     let price = fetch_price().await?;
    ///     write_cache("price", price).await?;
    ///     Ok(price)
    /// };
    /// let price = locks.mutex("refill:price").get_or_fill(Duration::from_secs(10), look_up, fill).await??;
    /// # assert_eq!(price, 42);
    /// # Ok(())
    /// # }
    /// # pollster::block_on(example()).unwrap();
    /// ```
    ///
    /// If `fill` fails, panics, is cancelled or loses the lock, only its own caller is affected, and the next one takes
    /// over. `limit` ends only the waiting, and never a look-up or a fill.
    ///
    /// **Use it only where a second fill does no harm.** A look-up can miss what a cancelled filler is still
    /// committing. For a payment, check and write in one transaction under a [fenced](crate::Lock::fenced) lock.
    ///
    /// # Errors
    ///
    /// Any error of [`acquire_timeout`](crate::Lock::acquire_timeout), or `Lost` if the lock is lost during this
    /// caller's fill. The inner result has the errors of `look_up` and `fill`.
    ///
    /// # Cost
    ///
    /// A hit sends no request to the backend. After a miss, one caller in each process waits at the backend. It repeats
    /// its look-up after an eighth of the time that it has waited, but after 50 ms at least and 1 s at most.
    pub async fn get_or_fill<T, E, L, LFut, F, Fut>(
        &self,
        limit: Duration,
        mut look_up: L,
        fill: F,
    ) -> Result<Result<T, E>>
    where
        L: FnMut() -> LFut,
        LFut: Future<Output = Result<Option<T>, E>>,
        F: FnOnce(Held) -> Fut,
        Fut: Future<Output = Result<T, E>>,
    {
        // An invalid name must not go unnoticed while the cache is warm.
        self.target()?;
        if let Some(answer) = look_up().await.transpose() {
            return Ok(answer);
        }
        // The box keeps the future of a hit small.
        let filler = match Box::pin(self.wait_after_miss(limit, look_up)).await? {
            AfterMiss::Answer(answer) => return Ok(answer),
            AfterMiss::Filler(filler) => filler,
        };
        filler.fill(fill).await
    }

    /// Waits until the value is there, or until this caller must fill it.
    pub(crate) async fn wait_after_miss<T, E, L, LFut>(
        &self,
        limit: Duration,
        mut look_up: L,
    ) -> Result<AfterMiss<'_, T, E>>
    where
        L: FnMut() -> LFut,
        LFut: Future<Output = Result<Option<T>, E>>,
    {
        let engine = self.engine();
        let began = engine.clock.now();
        let mut member = engine.flights.join(&self.target()?.name);
        let guard = match self.wait_in_flight(&mut member, limit, &mut look_up).await? {
            Waited::Acquired(guard) => guard,
            Waited::Answer(answer) => {
                if answer.is_ok() {
                    member.end_flight();
                }
                return Ok(AfterMiss::Answer(answer));
            }
            Waited::FlightEnded => {
                if let Some(answer) = look_up().await.transpose() {
                    return Ok(AfterMiss::Answer(answer));
                }
                // A filler may store nothing. In another flight, all would then look again after each of their fills.
                self.acquire_in_time_left(limit, began).await?
            }
        };

        let filler = Filler { guard, member };
        let Some(answer) = look_up().await.transpose() else { return Ok(AfterMiss::Filler(filler)) };
        if answer.is_ok() {
            filler.end_flight();
        }
        Ok(AfterMiss::Answer(answer))
    }

    /// Waits for the lock. Meanwhile repeats the look-up, once it is this caller's turn.
    async fn wait_in_flight<T, E, L, LFut>(
        &self,
        member: &mut Member<'_>,
        limit: Duration,
        look_up: &mut L,
    ) -> Result<Waited<T, E>>
    where
        L: FnMut() -> LFut,
        LFut: Future<Output = Result<Option<T>, E>>,
    {
        let began = self.engine().clock.now();
        let mut acquire = pin!(self.acquire_timeout(limit));
        loop {
            match either(pin!(self.await_next_look_up(member, began)), acquire.as_mut()).await {
                Either::First(true) => {}
                Either::First(false) => return Ok(Waited::FlightEnded),
                Either::Second(acquired) => return acquired.map(Waited::Acquired),
            }
            let mut found = pin!(look_up());
            let acquired = match either(found.as_mut(), acquire.as_mut()).await {
                Either::First(Ok(None)) => continue,
                Either::First(Ok(Some(value))) => return Ok(Waited::Answer(Ok(value))),
                Either::First(Err(error)) => return Ok(Waited::Answer(Err(error))),
                Either::Second(acquired) => acquired,
            };
            // The look-up runs to its end, because many clients lose their connection if a query is dropped.
            return match found.await.transpose() {
                Some(answer) => Ok(Waited::Answer(answer)),
                None => acquired.map(Waited::Acquired),
            };
        }
    }

    /// Waits until this caller should repeat its look-up. Returns `false` if the flight ends first.
    async fn await_next_look_up(&self, member: &mut Member<'_>, began: Time) -> bool {
        if !member.await_turn().await {
            return false;
        }
        let clock = &self.engine().clock;
        let pause = (clock.now().since(began) / PAUSE_DIVISOR).clamp(MIN_PAUSE, MAX_PAUSE);
        let paused = either(pin!(member.ended()), pin!(Sleep::new(clock.clone(), pause))).await;
        matches!(paused, Either::Second(()))
    }

    async fn acquire_in_time_left(&self, limit: Duration, began: Time) -> Result<Guard> {
        let engine = self.engine();
        let time_left = limit.saturating_sub(engine.clock.now().since(began));
        let wait = time_left.max(engine.pace.round_trip() * MIN_ROUND_TRIPS);
        self.try_acquire_for(wait).await?.ok_or_else(|| self.timed_out(Some(limit)))
    }
}

impl Filler<'_> {
    /// Runs `fill` while the lock is held, and releases the lock.
    pub(crate) async fn fill<T, E, F, Fut>(self, fill: F) -> Result<Result<T, E>>
    where
        F: FnOnce(Held) -> Fut,
        Fut: Future<Output = Result<T, E>>,
    {
        let filled = self.guard.while_held(self.guard.held(), fill).await?;
        // The others needn't wait for the release, which costs a round trip.
        if filled.is_ok() {
            self.end_flight();
        }
        self.guard.release_after_work().await?;
        Ok(filled)
    }

    fn end_flight(&self) {
        // The waiters of this process are about to leave, so a hand-off to them would only delay the release.
        self.guard.0.hold().disable_hand_off();
        self.member.end_flight();
    }
}
