//! Limits concurrent logins. The thin driver has no login timeout, so hung logins could otherwise pile up threads.

use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use pilotman_core::clock::{Clock, Sleep, Time};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// How long past its timeout a hung login keeps its [`LoginPermit`]. The permit is then freed for other logins, but the
/// thread still counts toward the thread limit.
const HANGING_TIMEOUT: Duration = Duration::from_secs(180);

/// Limits the number of threads that can hang in a login.
pub(crate) struct Logins {
    turns: Arc<Semaphore>,
    threads: Arc<Semaphore>,
    running: Mutex<Vec<RunningLogin>>,
}

/// A login that may hang.
struct RunningLogin {
    due: Time,
    turn: Weak<Mutex<Option<OwnedSemaphorePermit>>>,
}

/// A permit to log in, held until the login ends.
pub(crate) struct LoginPermit(#[allow(dead_code)] Arc<Mutex<Option<OwnedSemaphorePermit>>>);

/// A permit to run a session thread, held until the thread ends.
pub(crate) struct ThreadPermit(#[allow(dead_code)] OwnedSemaphorePermit);

impl Logins {
    /// Allows up to `turns` concurrent logins and `threads` threads in total.
    pub(crate) fn new(turns: usize, threads: usize) -> Self {
        Self { turns: Semaphore::new(turns).into(), threads: Semaphore::new(threads).into(), running: Mutex::default() }
    }

    /// Waits for both permits, for a login that should end within `limit`. Returns `None` if a semaphore is closed.
    pub(crate) async fn turn(&self, clock: &Arc<dyn Clock>, limit: Duration) -> Option<(ThreadPermit, LoginPermit)> {
        let thread = self.threads.clone().acquire_owned().await.ok()?;
        let mut turn = std::pin::pin!(self.turns.clone().acquire_owned());
        let turn = loop {
            let next = self.free_turns(clock.now());
            tokio::select! {
                biased;
                turn = &mut turn => break turn.ok()?,
                () = Sleep::until(clock.clone(), next) => {}
            }
        };
        let turn = Arc::new(Mutex::new(Some(turn)));
        let due = clock.now().after(limit + HANGING_TIMEOUT);
        let mut running = self.running.lock().unwrap_or_else(PoisonError::into_inner);
        running.push(RunningLogin { due, turn: Arc::downgrade(&turn) });
        Some((ThreadPermit(thread), LoginPermit(turn)))
    }

    /// Frees the permits of logins that have hung for too long. Returns when the next one is due.
    fn free_turns(&self, now: Time) -> Time {
        let mut running = self.running.lock().unwrap_or_else(PoisonError::into_inner);
        running.retain(|login| {
            let Some(turn) = login.turn.upgrade() else { return false };
            if now < login.due {
                return true;
            }
            tracing::debug!("a login hangs, and gives up its turn");
            turn.lock().unwrap_or_else(PoisonError::into_inner).take();
            false
        });
        running.iter().map(|login| login.due).min().unwrap_or(Time::NEVER)
    }
}

#[cfg(test)]
mod tests {
    use pilotman_core::clock::ManualClock;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(5);

    /// Returns the result if it is ready at once.
    async fn now<T>(work: impl Future<Output = Option<T>>) -> Option<T> {
        tokio::select! {
            biased;
            done = work => done,
            () = std::future::ready(()) => None,
        }
    }

    #[tokio::test]
    async fn finished_login_frees_its_turn() {
        let clock: Arc<dyn Clock> = ManualClock::new();
        let logins = Logins::new(1, 10);
        let first = now(logins.turn(&clock, LIMIT)).await.unwrap();
        assert!(now(logins.turn(&clock, LIMIT)).await.is_none());
        let (thread, turn) = first;
        drop(turn);
        let second = now(logins.turn(&clock, LIMIT)).await;
        assert!(second.is_some());
        drop((thread, second));
        assert_eq!((logins.turns.available_permits(), logins.threads.available_permits()), (1, 10));
    }

    #[tokio::test]
    async fn hanging_login_frees_its_turn_but_not_its_thread() {
        let clock = ManualClock::new();
        let dyn_clock: Arc<dyn Clock> = clock.clone();
        let logins = Logins::new(2, 3);
        let mut hanging = vec![
            now(logins.turn(&dyn_clock, LIMIT)).await.unwrap(),
            now(logins.turn(&dyn_clock, LIMIT)).await.unwrap(),
        ];
        clock.advance(HANGING_TIMEOUT);
        assert!(now(logins.turn(&dyn_clock, LIMIT)).await.is_none(), "the limit of the logins has not passed yet");
        // A waiting login gets the freed turn.
        let logins = &logins;
        let waits = logins.turn(&dyn_clock, LIMIT);
        let advances = async {
            tokio::task::yield_now().await;
            clock.advance(LIMIT);
        };
        let (third, ()) = tokio::join!(waits, advances);
        hanging.push(third.unwrap());
        assert!(now(logins.turn(&dyn_clock, LIMIT)).await.is_none(), "no thread is left");
        hanging.clear();
        assert_eq!((logins.turns.available_permits(), logins.threads.available_permits()), (2, 3));
    }
}
