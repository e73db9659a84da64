//! Leader election.
//!
//! A candidate *campaigns* by waiting for a mutex. Its *term* as leader lasts as long as it holds the mutex. The leader
//! *proclaims* a value by writing it to the mutex's *record*, a small entry that the backend stores.

use std::fmt;
use std::future::{Future, pending};
use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use crate::backend::{NewRecord, RecordKind, RecordVersion};
use crate::calls::budget::Queueing;
use crate::clock::{Clock, Sleep};
use crate::records::{Records, mutex_holders, newer_record_error};
use crate::select::{Either, either, within};
use crate::shutdown::Shutdown;
use crate::{Error, ErrorKind, FencedGuard, Held, Mutex, Result, neighbours};

mod candidate;
mod observer;
mod status;
mod term;
mod term_return;

pub use candidate::Candidate;
pub use observer::{Leader, Observer};
pub use status::LeaderStatus;
pub use term::{Leadership, Term};
pub use term_return::TermReturn;

/// The leader, and the version of its record. The record can exist even if there is no leader.
pub(crate) type LeaderRead = (Option<Leader>, Option<RecordVersion>);

/// The default pause after a term.
const DEFAULT_PAUSE: Duration = Duration::from_secs(1);
/// The time between two calls of a health check.
const HEALTH_INTERVAL: Duration = Duration::from_secs(1);

type HealthCheck = Arc<dyn Fn() -> bool + Send + Sync>;

/// An election among the processes that campaign under one name. The winner leads until it resigns, dies or loses
/// contact.
///
/// The leader holds the [`Mutex`] of the same name, and proclaims a value that others can read, such as its address.
/// `pilotman status` therefore shows the leader, and holding the plain mutex blocks all candidates.
///
/// **Two processes may briefly both believe that they lead**: a paused or partitioned leader may not know yet that its
/// term is over. A write is safe from this only if it is fenced with the term's [token](Term::token).
///
/// ```
/// # use pilotman_core as pilotman;
/// # async fn example() -> pilotman::Result<()> {
/// # let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
/// # let (mut stop, shutdown) = (Some(stop), async { _ = stopped.await });
/// let locks = pilotman::Locks::memory();
/// let mut candidate = locks.election("scheduler").candidate("10.0.0.5:8080", shutdown);
/// while let Some(leadership) = candidate.next_term().await? {
///     leadership.run(async |term| {
///         println!("leading with token {}", term.token());
/// #       stop.take();
///         term.stopping().await;
///     }).await;
/// }
/// # Ok(())
/// # }
/// # pollster::block_on(example()).unwrap();
/// ```
#[derive(Clone)]
pub struct Election {
    mutex: Mutex,
    pause: Duration,
    health: Option<HealthCheck>,
    /// Set in the copy that a [`Candidate`] owns.
    shutdown: Option<Arc<Shutdown>>,
}

impl Election {
    pub(crate) fn new(mutex: &Mutex) -> Self {
        Self { mutex: mutex.clone(), pause: DEFAULT_PAUSE, health: None, shutdown: None }
    }

    /// The name.
    pub fn name(&self) -> &str {
        self.mutex.name()
    }

    /// Sets the leader's lease; see [`Mutex::lease`]. A shorter lease means faster failover when the leader dies.
    ///
    /// The file and database backends have no leases, and reject a campaign that sets one. To stay portable across
    /// backends, set the lease in the URL instead: `redis://127.0.0.1?lease=10s`.
    #[must_use]
    pub fn lease(self, lease: Duration) -> Self {
        Self { mutex: self.mutex.lease(lease), ..self }
    }

    /// Sets the minimum time between two terms of a [`Candidate`] or of [`run`](Self::run), which gives others a chance
    /// to lead. The default is 1 s. The wait doubles while terms stay shorter than `pause`, up to a factor of 32. A
    /// pause of zero makes the first campaign fail.
    #[must_use]
    pub fn pause(self, pause: Duration) -> Self {
        Self { pause, ..self }
    }

    /// Sets a health check, which is called once a second. While it returns `false`, the process doesn't campaign, and
    /// a leader in [`Leadership::run`] or [`run`](Self::run) resigns.
    #[must_use]
    pub fn health(self, check: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self { health: Some(Arc::new(check)), ..self }
    }

    fn clock(&self) -> &Arc<dyn Clock> {
        &self.mutex.engine().clock
    }

    fn records(&self) -> Result<Records> {
        Records::new(&self.mutex, RecordKind::Election)
    }

    fn check_open(&self) -> Result<()> {
        self.mutex.engine().check_open()
    }

    fn random(&self) -> u64 {
        self.mutex.engine().random.next()
    }

    /// Waits until this process is the leader, and proclaims `value`, which must be non-empty and at most 2 KiB.
    ///
    /// # Errors
    ///
    /// Any error of [`Lock::acquire`](crate::Lock::acquire), `Misconfigured` for a bad value, and `Unsupported` on
    /// backends without fencing tokens or records. On MySQL, also `Misconfigured` if another database holds the mutex.
    ///
    /// # Cost
    ///
    /// A [fenced](crate::Lock::fenced) acquire and a durable write.
    pub async fn campaign(&self, value: impl Into<String> + Send) -> Result<Leadership> {
        let leadership = self.try_campaign_for(value, Duration::MAX).await?;
        Self::expect_term(leadership)
    }

    fn expect_term(leadership: Option<Leadership>) -> Result<Leadership> {
        leadership.ok_or_else(|| Error::new(ErrorKind::Internal, "a campaign with no timeout ended without a result"))
    }

    /// Campaigns for up to `limit`. Returns `None` on timeout. A `limit` of zero makes one attempt.
    ///
    /// The limit covers the wait for the mutex. Proclaiming `value` afterwards has the operation timeout.
    pub async fn try_campaign_for(
        &self,
        value: impl Into<String> + Send,
        limit: Duration,
    ) -> Result<Option<Leadership>> {
        let value = value.into();
        // The holder is checked after a refusal, which a wait without a limit never gets.
        if limit == Duration::MAX && neighbours::may_have_other_database(&self.mutex) {
            match Box::pin(self.campaign_within(value.clone(), None)).await {
                Ok(None) => {}
                // The wait has its own rules for an outage.
                Err(error) if error.is_retryable() => {}
                decided => return decided,
            }
        }
        self.campaign_within(value, Some(limit)).await
    }

    /// Without a limit, makes one attempt that waits its turn behind the other work of this process.
    async fn campaign_within(&self, value: String, limit: Option<Duration>) -> Result<Option<Leadership>> {
        let records = self.records()?;
        let is_timed = limit.is_some_and(|limit| limit != Duration::MAX);
        let is_in_turn = limit.is_none();
        let limit = limit.unwrap_or_default();
        Self::check_value(&value).map_err(|error| records.add_context(error))?;
        let fenced = self.mutex.fenced()?;
        crate::records::announce(&self.mutex);
        let deadline = self.clock().now().after(limit);
        let guard = loop {
            self.check_open()?;
            if !self.is_healthy() {
                Sleep::until(self.clock().clone(), deadline.min(self.clock().now().after(HEALTH_INTERVAL))).await;
                if self.clock().now() >= deadline {
                    return Ok(None);
                }
                continue;
            }
            let time_left = match limit {
                Duration::ZERO | Duration::MAX => limit,
                // Zero would mean one attempt, which can take a whole operation timeout.
                _ => deadline.since(self.clock().now()).max(Duration::from_micros(1)),
            };
            let acquire = async {
                if is_in_turn {
                    Ok(fenced.0.attempt_in_turn().await?.map(FencedGuard))
                } else {
                    fenced.try_acquire_for(time_left).await
                }
            };
            match either(pin!(acquire), pin!(self.until_unhealthy())).await {
                Either::First(acquired) => match acquired? {
                    Some(guard) => break guard,
                    None => return neighbours::check_campaign(&self.mutex).await.map(|()| None),
                },
                Either::Second(()) => {}
            }
        };
        let patience = if is_timed { deadline.since(self.clock().now()) } else { records.queueing.patience };
        let deadline = deadline.max(self.clock().now().after(records.timeout));
        match self.begin(&guard, records, value, patience).await {
            Ok(term) => Ok(Some(Leadership::new(guard, term, self))),
            Err(error) => {
                // Release before returning, because the caller might exit when it gets the error. No work ran, so a
                // loss doesn't matter. The release gets what is left of the limit or of the write's timeout.
                let time_left = if limit.is_zero() { Duration::MAX } else { deadline.since(self.clock().now()) };
                let _ = within(self.clock(), time_left, guard.into_guard().release_after_work()).await;
                Err(error)
            }
        }
    }

    /// Starts a term with an existing guard of this election's mutex, and proclaims `value`. The term lasts as long as
    /// the guard. Use this instead of [`campaign`](Self::campaign) to control how the mutex is acquired. Use a
    /// new guard for each term.
    ///
    /// # Errors
    ///
    /// Any error of [`Self::campaign`], `Misconfigured` if `guard` belongs to another lock, and `Lost` if the mutex is
    /// no longer held.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the value may or may not be proclaimed.
    ///
    /// # Cost
    ///
    /// A durable write.
    pub async fn lead(&self, guard: &FencedGuard, value: impl Into<String> + Send) -> Result<Term> {
        let value = value.into();
        let records = self.records()?;
        Self::check_value(&value).map_err(|error| records.add_context(error))?;
        self.mutex.check_guard(guard)?;
        let patience = records.queueing.patience;
        self.begin(guard, records, value, patience).await
    }

    /// Checks that a leader can proclaim `value`. A candidate that uses [`lead`](Self::lead) can call this before it
    /// waits for the mutex. Otherwise it would fail only when it has to take over.
    ///
    /// # Errors
    ///
    /// `Misconfigured` if the value is empty, is longer than 2 KiB, or contains a NUL.
    pub fn check_value(value: &str) -> Result<()> {
        let refuse = |why: String| {
            Err(Error::misconfigured(why)
                .with_advice("proclaim a value that identifies the leader, such as its address"))
        };
        match value.len() {
            0 => refuse("the leader's value is empty".into()),
            length if length > NewRecord::MAX_BYTES => {
                refuse(format!("the leader's value is {length} bytes long, but the limit is {}", NewRecord::MAX_BYTES))
            }
            _ if value.contains('\0') => refuse("the leader's value contains a NUL".into()),
            _ => Ok(()),
        }
    }

    async fn begin(&self, guard: &FencedGuard, records: Records, value: String, patience: Duration) -> Result<Term> {
        guard.ensure_held()?;
        let first_write = Records { queueing: Queueing::urgent(patience), ..records.clone() };
        let term = Term::new(guard, records.of_holder(), self.shutdown.clone());
        if term.write_with(&first_write, value).await? {
            return Ok(term);
        }
        guard.ensure_held()?;
        Err(newer_record_error(term.token()).with_lock(self.name()))
    }

    /// Returns a candidate that campaigns term after term with `value`, until `shutdown` completes. It sends nothing
    /// before [`Candidate::next_term`]. The [type's docs](Self) show the loop.
    ///
    /// No term begins after the signal. A leader sees the signal through [`Term::stopping`]. A program that never shuts
    /// down passes [`std::future::pending()`].
    pub fn candidate(
        &self,
        value: impl Into<String>,
        shutdown: impl Future<Output = ()> + Send + 'static,
    ) -> Candidate {
        Candidate::new(self, value.into(), Shutdown::new(shutdown))
    }

    /// Campaigns repeatedly and runs `work` during each term, until the work returns [`ControlFlow::Break`].
    ///
    /// If the work returns `Continue`, the process resigns, waits for the [`pause`](Self::pause) and campaigns again.
    /// If the lock is lost or about to be, or the [`health`](Self::health) check fails, the work's future is dropped,
    /// and the process likewise resigns and campaigns again. If the work panics, the process resigns and the panic
    /// propagates.
    ///
    /// Use [`candidate`](Self::candidate) to shut down gracefully, or to borrow mutable state in the work.
    ///
    /// # Errors
    ///
    /// Any error of [`Candidate::next_term`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops the work, and the process resigns.
    ///
    /// # Cost
    ///
    /// One [`Candidate::next_term`] and one [`Leadership::resign`] per term.
    pub async fn run<T, F, Fut>(&self, value: impl Into<String> + Send, mut work: F) -> Result<T>
    where
        F: FnMut(Term) -> Fut,
        Fut: Future<Output = ControlFlow<T>>,
    {
        let mut candidate = self.candidate(value, pending());
        loop {
            let Some(leadership) = candidate.next_term().await? else { continue };
            let returned = leadership.do_work(&mut work).await;
            leadership.resign_or_log().await;
            if let Some(ControlFlow::Break(done)) = returned {
                return Ok(done);
            }
        }
    }

    /// Completes when the work of this term must stop at once.
    pub(crate) async fn term_over(&self, held: &Held) {
        either(pin!(held.stopping()), pin!(self.until_unhealthy())).await;
    }

    fn is_healthy(&self) -> bool {
        self.health.as_ref().is_none_or(|check| check())
    }

    /// Completes when the health check fails.
    async fn until_unhealthy(&self) {
        if self.health.is_none() {
            pending::<()>().await;
        }
        while self.is_healthy() {
            Sleep::new(self.clock().clone(), HEALTH_INTERVAL).await;
        }
    }

    /// Returns the current leader, if any.
    ///
    /// The SQL backends and ZooKeeper don't know a holder's token. So they can't tell whether the current holder wrote
    /// the stored value. They may return the previous leader until a new one has proclaimed its value, or a dead leader
    /// while a non-candidate holds the mutex. The same applies on other backends while the holder shows no token.
    ///
    /// # Errors
    ///
    /// `Unsupported`, or another error of the backend.
    ///
    /// # Cost
    ///
    /// A read of the record and, if it has a value, an inspection of the mutex. On PostgreSQL and MySQL, that takes two
    /// round trips. If many calls ask about the same election at once, they share their requests.
    pub async fn leader(&self) -> Result<Option<Leader>> {
        Ok(self.read().await?.0)
    }

    async fn read(&self) -> Result<LeaderRead> {
        let records = self.records()?;
        let engine = self.mutex.engine();
        let key = (records.key.name.clone(), records.timeout);
        let election = Self::new(&self.mutex);
        engine.merge_query(&engine.leader_reads, key, async move { election.read_from(records).await }).await
    }

    async fn read_from(&self, records: Records) -> Result<LeaderRead> {
        let read_at = self.clock().now();
        let record = records.read().await?;
        let version = record.as_ref().map(|record| record.version);
        let Some(record) = record.filter(|record| !record.value.is_empty()) else { return Ok((None, version)) };
        // A dead leader leaves its record behind, so check that the record's writer still holds the mutex.
        let holders =
            mutex_holders(&self.mutex, RecordKind::Election).await.map_err(|error| records.add_context(error))?;
        let leads = holders.iter().any(|holder| holder.token.is_none_or(|token| token == record.version.token));
        let leader = || Leader { value: record.value, version: record.version, read_at, clock: self.clock().clone() };
        Ok((leads.then(leader), version))
    }

    /// Returns an observer that reports leader changes.
    pub fn observe(&self) -> Observer {
        Observer::new(self.clone())
    }
}

impl fmt::Debug for Election {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Election").field("mutex", &self.mutex).field("pause", &self.pause).finish_non_exhaustive()
    }
}
