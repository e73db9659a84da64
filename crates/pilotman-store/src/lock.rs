//! What this process knows about one lock, and the requests that read and write its record. A
//! [change](crate::change) puts those together.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pilotman_core::clock::Time;
use pilotman_core::{Error, Result};
use tokio::sync::Notify;

use crate::batch::Seat;
use crate::clock::{micros, stamp};
use crate::lock_record::{LockRecord, MAX_BYTES, Mode};
use crate::operation::ChangeKind;
use crate::own_attempts::OwnAttempts;
use crate::requests::Requests;
use crate::retries::Retries;
use crate::sender::{Route, Sender};
use crate::turns::Turns;
use crate::view::{SharedView, View};
use crate::{BatchOutcome, Object, Put, PutOutcome, Snapshot, Store, locked};

/// A record with more holds could soon be too long for a batch.
const MAX_HOLDS_IN_BATCH: usize = 16;

/// How many [gaps](Lock::leave_gap) a process leaves after another has written. That one can lose several races in a
/// row, and leaves no trace meanwhile.
const GAPS: u32 = 32;

pub(crate) struct Lock<S: Store> {
    pub(crate) requests: Arc<Requests<S>>,
    pub(crate) key: String,
    pub(crate) name: Option<String>,
    /// The last state seen, and when.
    last_view: Mutex<Option<(SharedView<S>, Time)>>,
    /// How many reads the changes have begun.
    reads: AtomicU64,
    /// The number of the last read, from 1, and its view. Only changes that were waiting at its end can use it.
    last_read: Mutex<Option<(u64, SharedView<S>)>>,
    /// Whether the next change begins with a read, instead of the last state seen.
    must_read: AtomicBool,
    /// How many more [gaps](Self::leave_gap) this process leaves.
    gaps_left: AtomicU32,
    pub(crate) turns: Turns<S::Version>,
    /// When this process last sent a write.
    last_write: Mutex<Time>,
    pub(crate) own_attempts: OwnAttempts,
    /// The lease of the latest attempt.
    pub(crate) lease: Mutex<Duration>,
    pub(crate) attempt_began: Notify,
    pub(crate) has_asked_for_stamp: AtomicBool,
    /// The nonce of the last version that the store wouldn't replace yet.
    throttled: Mutex<Option<String>>,
    /// Whether the engine has announced a job or an election, which the record may not show yet.
    pub(crate) is_job_or_election: AtomicBool,
    /// Whether the last write has found the row locked, or got no answer. The next one then doesn't wait for the row.
    may_be_locked: AtomicBool,
}

/// A write whose text is final. If it is part of a batch, it has been handed in.
pub(crate) struct SealedWrite<V> {
    pub(crate) record: LockRecord,
    body: String,
    route: Route<V>,
}

impl<V> SealedWrite<V> {
    pub(crate) fn is_in_batch(&self) -> bool {
        matches!(self.route, Route::Batch(_))
    }
}

pub(crate) enum WriteOutcome {
    Written,
    Conflict,
    /// Another session has locked the row.
    Locked,
    /// The write can't be part of a batch.
    Unsent,
}

impl<S: Store> Lock<S> {
    pub(crate) fn new(requests: Arc<Requests<S>>, key: String, name: Option<String>) -> Self {
        let lease = requests.settings.default_lease;
        Self {
            requests,
            key,
            name,
            last_view: Mutex::default(),
            reads: AtomicU64::new(0),
            last_read: Mutex::default(),
            must_read: AtomicBool::new(false),
            gaps_left: AtomicU32::new(0),
            turns: Turns::new(),
            last_write: Mutex::new(Time::ZERO),
            own_attempts: OwnAttempts::default(),
            lease: Mutex::new(lease),
            attempt_began: Notify::new(),
            has_asked_for_stamp: AtomicBool::new(false),
            throttled: Mutex::default(),
            is_job_or_election: AtomicBool::new(false),
            may_be_locked: AtomicBool::new(false),
        }
    }

    /// Reads the record without waiting for this process's writes.
    pub(crate) async fn read(&self) -> Result<View<S::Version>> {
        let snapshot = self.requests.get(&self.key).await?;
        self.view_of(snapshot, None)
    }

    fn view_of(&self, snapshot: Snapshot<S::Version>, earlier: Option<&View<S::Version>>) -> Result<View<S::Version>> {
        let store_time = stamp(snapshot.now).max(self.requests.store_time().unwrap_or_default());
        View::new(&self.requests, &self.key, snapshot.object, store_time, earlier)
    }

    /// Returns when the last write of this process may be lost, unless it has had its answer.
    pub(crate) fn write_is_overdue_at(&self) -> Time {
        locked(&self.last_write).after(self.requests.write_time() * 2)
    }

    /// Returns the last state seen, if a change should start from it. That needs a recent reading of the store's clock.
    pub(crate) fn cached_view(&self) -> Option<SharedView<S>> {
        let requests = &self.requests;
        let (view, seen) = locked(&self.last_view).clone()?;
        // A read costs less than a write that is bound to fail.
        let is_stale = self.must_read.load(Ordering::Relaxed)
            || view.record.is_shared() && requests.now().since(seen) > requests.round_trip();
        (!is_stale && requests.store_time().is_some()).then_some(view)
    }

    pub(crate) fn count_reads(&self) -> u64 {
        self.reads.load(Ordering::SeqCst)
    }

    /// Returns the view of a read that has begun after the first `earlier_reads`. Writes may have followed it.
    pub(crate) fn view_after(&self, earlier_reads: u64) -> Option<SharedView<S>> {
        let (number, view) = locked(&self.last_read).clone()?;
        (number > earlier_reads).then_some(view)
    }

    /// Returns the view of what a watch has delivered. That too needs a recent reading of the store's clock.
    pub(crate) fn pushed_view(&self, object: Object<S::Version>) -> Result<Option<SharedView<S>>> {
        let Some(store_time) = self.requests.store_time() else { return Ok(None) };
        let view = View::new(&self.requests, &self.key, Some(object), store_time, self.last_view().as_deref())?;
        Ok(Some(self.remember(view)))
    }

    fn last_view(&self) -> Option<SharedView<S>> {
        locked(&self.last_view).as_ref().map(|(view, _)| view.clone())
    }

    /// Returns whether many processes may be writing: the lock had waiters, or can have several holders.
    pub(crate) fn may_have_a_crowd(&self) -> bool {
        locked(&self.last_view).as_ref().is_some_and(|(view, _)| {
            let LockRecord { holds, queue, .. } = &view.record;
            !queue.is_empty() || holds.iter().any(|hold| matches!(hold.mode, Mode::Read | Mode::Permit))
        })
    }

    /// Returns whether a change may share its requests with those of other locks, as far as the last state seen shows.
    ///
    /// If other processes use the lock, a write that waits in line after its read loses every race against them. And
    /// in a batch, one replica would take all the jobs that are due at once.
    pub(crate) fn may_share_requests(&self, kind: ChangeKind) -> bool {
        let Some(store) = self.requests.store.batches().writes else { return false };
        if self.is_job_or_election.load(Ordering::Relaxed) {
            return false;
        }
        if kind == ChangeKind::Renewal && !store.commits_by_itself() {
            return false;
        }
        let Some(view) = self.last_view() else { return true };
        let LockRecord { holds, queue, election, job, .. } = &view.record;
        let holds_of_change = if kind.is_attempt() { 0 } else { 1 };
        // A batch that stalls before its commit would keep the process's other holds from being renewed.
        let may_have_other_holds =
            store.commits_by_itself() && holds.len() <= MAX_HOLDS_IN_BATCH && self.own_attempts.owns_all(holds);
        (holds.len() <= holds_of_change || may_have_other_holds)
            && queue.is_empty()
            && election.is_none()
            && job.is_none()
    }

    /// Makes the next change begin with a read.
    pub(crate) fn forget_view(&self) {
        *locked(&self.last_view) = None;
    }

    fn remember(&self, view: View<S::Version>) -> SharedView<S> {
        self.must_read.store(false, Ordering::Relaxed);
        locked(&self.last_view).insert((Arc::new(view), self.requests.now())).0.clone()
    }

    pub(crate) async fn peek(&self, sender: &mut Sender<'_, S>) -> Result<SharedView<S>> {
        let snapshot = sender.peek(&self.key).await?;
        let view = self.view_of(snapshot, self.last_view().as_deref())?;
        Ok(self.remember(view))
    }

    /// Gets a current view. `earlier_token` is the lock's token in the change's previous one.
    pub(crate) async fn refresh(
        &self,
        sender: &mut Sender<'_, S>,
        retries: &mut Retries,
        earlier_token: Option<u64>,
    ) -> Result<SharedView<S>> {
        let number = self.reads.fetch_add(1, Ordering::SeqCst) + 1;
        let snapshot = sender.get(&self.key, retries).await?;
        let last_view = self.last_view();
        let view = self.view_of(snapshot, last_view.as_deref())?;
        if last_view.is_some_and(|last| last.record.nonce != view.record.nonce) {
            self.gaps_left.store(GAPS, Ordering::Relaxed);
        }
        self.own_attempts.report_rivals(&view.record, earlier_token, self.requests.environment());
        let view = self.remember(view);
        *locked(&self.last_read) = self.turns.has_line().then(|| (number, view.clone()));
        Ok(view)
    }

    /// Notes that the store has throttled a write over `record`. Returns whether it is the first over that version.
    pub(crate) fn is_newly_throttled(&self, record: &LockRecord) -> bool {
        locked(&self.throttled).replace(record.nonce.clone()).is_none_or(|nonce| nonce != record.nonce)
    }

    /// Prepares the write that replaces `view` with `record`.
    pub(crate) fn seal(
        &self,
        view: &View<S::Version>,
        mut record: LockRecord,
        nonce: &str,
        seat: Option<Seat<S::Version>>,
    ) -> Result<SealedWrite<S::Version>> {
        record.name = record.name.or_else(|| self.name.clone());
        let body = record.seal(nonce)?;
        if body.len() > MAX_BYTES && record.holds.len() > view.record.holds.len() {
            let error =
                Error::unsupported(format!("the lock has {} holders, and no room for more", view.record.holds.len()));
            return Err(error.with_advice("share holds within each process, or spread them over several names"));
        }
        let route = Route::choose(seat, &self.key, &body, view.version.as_ref());
        Ok(SealedWrite { record, body, route })
    }

    /// Replaces `view`, if the store still has that version.
    pub(crate) async fn write(
        &self,
        sender: &mut Sender<'_, S>,
        view: &View<S::Version>,
        SealedWrite { mut record, body, route }: SealedWrite<S::Version>,
    ) -> Result<WriteOutcome> {
        let owner_id = record.mutex_holder().and_then(|hold| hold.owner_id()).unwrap_or_default();
        let holder = record.shown(&owner_id);
        let keeps_foreign = record.has_foreign_hold();
        let put = Put { body: &body, expected: view.version.as_ref(), holder, keeps_foreign };
        *locked(&self.last_write) = self.requests.now();
        let may_wait = !self.may_be_locked.swap(true, Ordering::Relaxed);
        let outcome = match sender.put(&self.key, put, route, may_wait).await? {
            BatchOutcome::Answered(outcome) => outcome,
            BatchOutcome::Locked => return Ok(WriteOutcome::Locked),
            BatchOutcome::Unsent => return Ok(WriteOutcome::Unsent),
        };
        self.may_be_locked.store(false, Ordering::Relaxed);
        let PutOutcome::Written { version, time } = outcome else {
            self.must_read.store(true, Ordering::Relaxed);
            // A proxy may have sent the write twice, so only a later read can refuse its guests.
            *locked(&self.last_read) = None;
            return Ok(WriteOutcome::Conflict);
        };
        if let Some(round) = &mut record.round {
            round.observe(view.record.round, Duration::ZERO, self.requests.now());
        }
        let store_time = self.requests.store_time().unwrap_or(view.store_time);
        // Without a time in the reply, this process knows only a lower bound, and a job must not start early.
        record.stamp_published(time.map_or(store_time + micros(self.requests.settings.clock_resolution), stamp));
        // The next write would store the time of a proxy, by which others could end a hold too early.
        record.stamp_entries(time.map(stamp).filter(|_| self.requests.settings.has_one_clock));
        self.remember(View::watching(&self.requests, record, version, store_time));
        self.leave_gap();
        Ok(WriteOutcome::Written)
    }

    /// Makes the next change begin with a read, if this process keeps a lock busy that others share with it.
    ///
    /// From the last state seen, it could write once in every round trip. Another process needs a round trip without
    /// writes between its read and its own write, so it would lose every race until the [round](crate::traffic) ends.
    fn leave_gap(&self) {
        if !self.turns.has_line() || !self.may_have_a_crowd() {
            return;
        }
        if self.gaps_left.try_update(Ordering::Relaxed, Ordering::Relaxed, |gaps| gaps.checked_sub(1)).is_ok() {
            self.must_read.store(true, Ordering::Relaxed);
        }
    }
}
