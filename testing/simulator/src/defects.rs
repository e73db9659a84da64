//! Deliberate defects, which show that the checkers and the simulated faults find what they should.
//!
//! The engine's source has no defects and no switches. A layer between the engine and its backend or clock changes
//! what passes through, so that the engine behaves as it would with the defect. One build has them all.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::task::Waker;
use std::time::{Duration, SystemTime};

use pilotman_core::backend::{
    Attempt, AttemptId, Backend, BoxFuture, Environment, Extensions, Grant, Holding, NewRecord, Outcome, Prepared,
    Purpose, Record, RecordKey, RecordKind, RecordStore, RecordVersion, Released, Renewal, Tuning, Watch, drift,
    operation_limit, within,
};
use pilotman_core::clock::{Alarm, Clock, Time};
use pilotman_core::{Capabilities, Error, LockOptions, LossReason, Result, Target};

use crate::STORE_SEEDS;
use crate::history::Checker;
use crate::world::{lock, ms};

/// A deliberate defect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Defect {
    /// The layer that injects defects, but no defect. No checker may find anything.
    None,
    /// A renewal that finds the hold gone acquires the lock again.
    RenewalRecreatesHold,
    /// A lease's deadline counts from the reply, not from the request.
    DeadlineFromReply,
    /// A lease's deadline has no margin for clock drift.
    NoDriftMargin,
    /// A renewal that failed extends the deadline.
    FailedRenewalCounts,
    /// A renewal that finds the hold gone reports no loss.
    LossNotReported,
    /// The first renewal that fails ends the hold.
    RenewalNotRetried,
    /// The session pool's timers never fire, so it sends no heartbeats.
    NoHeartbeat,
    /// An attempt whose outcome is unknown is not abandoned.
    NoAbandon,
    /// A release sends nothing.
    NoRelease,
    /// A local hand-off passes on the old token.
    HandOffKeepsToken,
    /// An attempt that fails reports contention.
    OutageIsContention,
    /// The engine's timers fire 100 ms late.
    LateTimers,
    /// A waiter relies on notifications alone, and doesn't retry when the holder's lease ends.
    NoTimerBehindWatch,
    /// A job doesn't see its last run.
    JobIgnoresRecord,
    /// A job that can't reach the server is skipped.
    JobSkipsOnOutage,
    /// A job tries to record its end for only 4 s, however long its lease is.
    JobGivesUpItsEnd,
    /// A job records a failure as a success, so nobody repeats it.
    JobHidesFailure,
    /// A resignation leaves a record that no later leader can replace.
    ResignationBlocksSuccessors,
    /// A fence gate forgets the newest token.
    FenceForgets,
    /// The writes of a store have no new nonce. This defect and the following ones are the switches of `build.rs`.
    SameNonce,
    /// A write whose outcome is unknown counts as applied, without a read.
    FailedWriteCounts,
    /// An error of the store counts as contention.
    ErrorIsContention,
    /// A takeover compares the store's time with a client's.
    ClientClock,
    /// An abandon writes only if the record shows the attempt.
    AbandonOnlyReads,
    /// A local hand-off counts up from the stored token, and writes nothing.
    TokenNotWritten,
    /// Tokens only count up, so they start again after a delete or a restore.
    TokenIgnoresClock,
    /// A waiter relies on its watch alone.
    WatchWithoutTimer,
}

impl Defect {
    /// All defects, each with the checker that must catch it.
    pub const ALL: [(Self, Checker); 27] = [
        (Self::RenewalRecreatesHold, Checker::Overlap),
        (Self::DeadlineFromReply, Checker::Overlap),
        (Self::NoDriftMargin, Checker::Overlap),
        (Self::FailedRenewalCounts, Checker::Overlap),
        (Self::LossNotReported, Checker::Overlap),
        (Self::RenewalNotRetried, Checker::Losses),
        (Self::NoHeartbeat, Checker::Overlap),
        (Self::NoAbandon, Checker::Leftovers),
        (Self::NoRelease, Checker::Leftovers),
        (Self::HandOffKeepsToken, Checker::Tokens),
        (Self::OutageIsContention, Checker::Contention),
        (Self::LateTimers, Checker::Timeouts),
        (Self::NoTimerBehindWatch, Checker::Served),
        (Self::JobIgnoresRecord, Checker::Ticks),
        (Self::JobSkipsOnOutage, Checker::Ticks),
        (Self::JobGivesUpItsEnd, Checker::Repeats),
        (Self::JobHidesFailure, Checker::DueTimes),
        (Self::ResignationBlocksSuccessors, Checker::Leader),
        (Self::FenceForgets, Checker::Fence),
        (Self::SameNonce, Checker::Overlap),
        (Self::FailedWriteCounts, Checker::Overlap),
        (Self::ErrorIsContention, Checker::Contention),
        (Self::ClientClock, Checker::Overlap),
        (Self::AbandonOnlyReads, Checker::Leftovers),
        (Self::TokenNotWritten, Checker::Tokens),
        (Self::TokenIgnoresClock, Checker::Tokens),
        (Self::WatchWithoutTimer, Checker::Served),
    ];

    /// Returns the default seeds in which the defect has an effect.
    pub fn seeds(self) -> Range<u64> {
        if self.is_in_store_protocol() { STORE_SEEDS } else { 0..STORE_SEEDS.start }
    }

    pub(crate) fn is_in_store_protocol(self) -> bool {
        self as usize >= Self::SameNonce as usize
    }
}

/// Returns the backend and the clock for an engine with this defect.
pub(crate) fn inject(
    defect: Defect,
    inner: Arc<dyn Backend>,
    clock: Arc<dyn Clock>,
) -> (Arc<dyn Backend>, Arc<dyn Clock>) {
    let (tokens, recreated) = Default::default();
    let backend =
        Arc::new(Defective { defect, inner, clock: clock.clone(), tokens, recreated, ends: Mutex::default() });
    (backend, if defect == Defect::LateTimers { Arc::new(LateClock(clock, ms(100))) } else { clock })
}

/// A clock whose alarms fire late by this time.
#[derive(Debug)]
struct LateClock(Arc<dyn Clock>, Duration);

impl Clock for LateClock {
    fn now(&self) -> Time {
        self.0.now()
    }

    fn arm(&self, at: Time, waker: Waker) -> Alarm {
        Alarm { at, ..self.0.arm(at.after(self.1), waker) }
    }

    fn disarm(&self, alarm: Alarm) {
        self.0.disarm(Alarm { at: alarm.at.after(self.1), ..alarm });
    }

    fn wall_time(&self) -> SystemTime {
        self.0.wall_time()
    }
}

#[derive(Debug)]
struct Defective {
    defect: Defect,
    inner: Arc<dyn Backend>,
    clock: Arc<dyn Clock>,
    /// The token of each grant.
    tokens: Mutex<BTreeMap<AttemptId, u64>>,
    /// The holds that replace those that were gone.
    recreated: Mutex<BTreeMap<AttemptId, Arc<Holding>>>,
    /// When each run first tried to record its end, by its job and its token.
    ends: Mutex<BTreeMap<(String, u64), Time>>,
}

impl Defective {
    /// Runs a request, and fails just before the engine would time out, so that the defect sees the failure.
    async fn timed<T>(&self, lease: Option<Duration>, request: BoxFuture<'_, T>) -> Result<T> {
        let answer = within(&self.clock, operation_limit(lease) - ms(1), request).await;
        answer.ok_or_else(|| Error::unavailable("the server gave no answer"))
    }

    /// Returns the start of a lease that really began at `start`.
    fn lease_start(&self, start: Time, lease: Option<Duration>) -> Time {
        match self.defect {
            Defect::DeadlineFromReply => self.clock.now(),
            Defect::NoDriftMargin => start.after(lease.map(drift).unwrap_or_default()),
            _ => start,
        }
    }

    fn granted(&self, attempt: &Attempt, grant: Grant, sent: Time) -> Grant {
        lock(&self.tokens).extend(grant.token.map(|token| (attempt.id, token)));
        let start = self.lease_start(grant.valid_from.unwrap_or(sent), grant.lease.or(attempt.spec.lease));
        Grant { valid_from: Some(start), ..grant }
    }

    fn current(&self, holds: &[Arc<Holding>]) -> Vec<Arc<Holding>> {
        let recreated = lock(&self.recreated);
        holds.iter().map(|hold| recreated.get(&hold.attempt.id).unwrap_or(hold).clone()).collect()
    }

    async fn recreate(&self, hold: &Holding) -> Result<bool> {
        let id = AttemptId(hold.attempt.id.0 ^ (u128::from(self.clock.now().as_nanos()) << 16));
        let attempt = Attempt { id, waits: false, ..hold.attempt.clone() };
        let Outcome::Granted(grant) = self.inner.try_acquire(&attempt).await? else { return Ok(false) };
        lock(&self.recreated).insert(hold.attempt.id, Arc::new(Holding { attempt, state: grant.state }));
        Ok(true)
    }

    async fn renewed(&self, hold: &Holding, answer: Result<Renewal>, sent: Time) -> Result<Renewal> {
        let renewed = Ok(Renewal::Renewed { valid_from: Some(self.lease_start(sent, hold.attempt.spec.lease)) });
        match (answer, self.defect) {
            (Ok(Renewal::Renewed { .. }), _) | (Ok(_), Defect::LossNotReported) => renewed,
            (Ok(gone), Defect::RenewalRecreatesHold) => {
                if self.recreate(hold).await? {
                    renewed
                } else {
                    Ok(gone)
                }
            }
            (Err(_), Defect::FailedRenewalCounts) => renewed,
            (Err(_), Defect::RenewalNotRetried) => Ok(Renewal::Gone(LossReason::Expired)),
            (answer, _) => answer,
        }
    }

    /// Returns how long a run has been trying to write this end.
    fn time_spent_on_end(&self, key: &RecordKey, end: &NewRecord) -> Duration {
        let now = self.clock.now();
        let run = (key.name.as_str().to_owned(), end.version.token);
        let first_try = *lock(&self.ends).entry(run).or_insert(now);
        now.since(first_try)
    }

    fn store(&self) -> &dyn RecordStore {
        self.inner.extensions().records.expect("every simulated service stores records")
    }
}

impl Backend for Defective {
    fn start(&self, mut environment: Environment) {
        if self.defect == Defect::NoHeartbeat {
            environment.clock = Arc::new(LateClock(environment.clock, Duration::MAX));
        }
        self.inner.start(environment);
    }

    fn try_acquire<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(async move {
            let sent = self.clock.now();
            match (self.timed(attempt.spec.lease, self.inner.try_acquire(attempt)).await.flatten(), self.defect) {
                (Ok(Outcome::Granted(grant)), _) => Ok(Outcome::Granted(self.granted(attempt, grant, sent))),
                (Ok(_), Defect::NoTimerBehindWatch) | (Err(_), Defect::OutageIsContention) => {
                    Ok(Outcome::Contended { retry_after: None })
                }
                (Err(_), Defect::JobSkipsOnOutage) if attempt.spec.target.name.as_str().starts_with("job-") => {
                    Ok(Outcome::Contended { retry_after: None })
                }
                (outcome, _) => outcome,
            }
        })
    }

    fn enqueue<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Grant>> {
        let sent = self.clock.now();
        Box::pin(async move { Ok(self.granted(attempt, self.inner.enqueue(attempt).await?, sent)) })
    }

    fn abandon<'a>(&'a self, attempts: &'a [Attempt]) -> BoxFuture<'a, Vec<Result<()>>> {
        match self.defect {
            Defect::NoAbandon => Box::pin(async { attempts.iter().map(|_| Ok(())).collect() }),
            _ => self.inner.abandon(attempts),
        }
    }

    fn renew<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Renewal>>> {
        Box::pin(async move {
            let (sent, current) = (self.clock.now(), self.current(holds));
            let answers = self.timed(holds[0].attempt.spec.lease, self.inner.renew(&current)).await;
            let answers = answers.unwrap_or_else(|error| vec![Err(error); holds.len()]);
            let mut changed = Vec::new();
            for (hold, answer) in holds.iter().zip(answers) {
                changed.push(self.renewed(hold, answer, sent).await);
            }
            changed
        })
    }

    fn release<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Released>>> {
        Box::pin(async move {
            match self.defect {
                Defect::NoRelease => holds.iter().map(|_| Ok(Released::Free { others_wait: false })).collect(),
                _ => self.inner.release(&self.current(holds)).await,
            }
        })
    }

    fn mint<'a>(&'a self, hold: &'a Holding) -> BoxFuture<'a, Result<u64>> {
        match lock(&self.tokens).get(&hold.attempt.id) {
            Some(&token) if self.defect == Defect::HandOffKeepsToken => Box::pin(async move { Ok(token) }),
            _ => self.inner.mint(hold),
        }
    }

    fn kind(&self) -> &'static str {
        self.inner.kind()
    }

    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }

    fn extensions(&self) -> Extensions<'_> {
        let mut extensions = Extensions::default();
        extensions.inspect = self.inner.extensions().inspect;
        extensions.records = Some(self);
        extensions.upgrade = self.inner.extensions().upgrade;
        extensions
    }

    fn tuning(&self) -> Tuning {
        self.inner.tuning()
    }

    fn prepare(&self, target: &Target, options: &LockOptions) -> Result<Prepared> {
        self.inner.prepare(target, options)
    }

    fn physical_name(&self, target: &Target) -> Result<String> {
        self.inner.physical_name(target)
    }

    fn ready(&self, purpose: Purpose) -> Option<BoxFuture<'_, Result<()>>> {
        self.inner.ready(purpose)
    }

    fn watch<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Box<dyn Watch>>> {
        self.inner.watch(attempt)
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        self.inner.close()
    }

    fn check(&self) -> BoxFuture<'_, Result<()>> {
        self.inner.check()
    }

    fn verify(&self, hold: &Holding) -> Option<LossReason> {
        self.inner.verify(hold)
    }

    fn observe(&self, hold: &Arc<Holding>) {
        self.inner.observe(hold);
    }
}

impl RecordStore for Defective {
    fn read<'a>(&'a self, key: &'a RecordKey) -> BoxFuture<'a, Result<Option<Record>>> {
        Box::pin(async move {
            match (self.timed(None, self.store().read(key)).await.flatten(), self.defect) {
                (Ok(_), Defect::JobIgnoresRecord) if key.kind == RecordKind::Job => Ok(None),
                (Err(_), Defect::JobSkipsOnOutage) if key.kind == RecordKind::Job => {
                    let version = RecordVersion { token: 0, revision: 0 };
                    Ok(Some(Record { version, value: "succeeded".to_owned(), age: Duration::ZERO, server_time: None }))
                }
                (record, _) => record,
            }
        })
    }

    fn write<'a>(&'a self, key: &'a RecordKey, record: &'a NewRecord) -> BoxFuture<'a, Result<bool>> {
        let is_end = key.kind == RecordKind::Job && record.version.revision > 0;
        if self.defect == Defect::JobGivesUpItsEnd && is_end && self.time_spent_on_end(key, record) > ms(4000) {
            // A job repeats a write that has failed, and takes a rejected one for a loss.
            return Box::pin(async { Ok(true) });
        }
        let mut record = record.clone();
        if self.defect == Defect::JobHidesFailure && is_end {
            record.value = record.value.replacen("failed ", "succeeded ", 1);
        }
        if self.defect == Defect::ResignationBlocksSuccessors && record.value.is_empty() {
            record.version.token = u64::MAX;
        }
        Box::pin(async move { self.store().write(key, &record).await })
    }
}
