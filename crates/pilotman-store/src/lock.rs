//! Changes the record of one lock: read it, decide, and write it if it is unchanged.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pilotman_core::backend::{AttemptId, Budget, Spec, within};
use pilotman_core::clock::{Sleep, Time};
use pilotman_core::unstable::retry::Backoff;
use pilotman_core::{Error, Result};
use tokio::sync::{MutexGuard, Notify};

use crate::clock::{micros, stamp};
use crate::lock_record::{LONG_LEASE, LockRecord, MAX_BYTES, Mode, Stamp};
use crate::queue::Claim;
use crate::requests::{Requests, Slot};
use crate::traffic::Traffic;
use crate::{Object, Put, PutOutcome, Snapshot, Store, locked};

/// How many conflicts one change accepts although the record is unchanged.
const MAX_FALSE_CONFLICTS: u32 = 64;
/// For how many operation timeouts a call may lose races or stand back, unless it is a wait. The engine ends it after 16.
pub(crate) const CONFLICT_TIMEOUTS: u32 = 12;
/// How much longer than two writes a renewal waits for another change of its process.
const RENEWAL_PATIENCE: Duration = Duration::from_millis(50);

/// What this process knows about one lock.
pub(crate) struct Lock<S: Store> {
    pub(crate) requests: Arc<Requests<S>>,
    pub(crate) key: String,
    pub(crate) name: Option<String>,
    /// The last state seen, and when.
    last_view: Mutex<Option<(SharedView<S>, Time)>>,
    /// Keeps this process's changes from racing with each other. Exclusion doesn't depend on it.
    turn: tokio::sync::Mutex<()>,
    /// When this process last sent a write.
    last_write: Mutex<Time>,
    /// The attempts that have sent a write, and that the engine may still abandon, and whether each was granted.
    pub(crate) writers: Mutex<BTreeMap<AttemptId, bool>>,
    /// The holds whose release has no answer yet.
    pub(crate) releasing: Mutex<BTreeSet<AttemptId>>,
    /// The last token that a read has shown on a hold of those two sets, or that a failed write may have issued.
    own_token: AtomicU64,
    /// The attempts that are running.
    pub(crate) claims: Mutex<BTreeMap<AttemptId, (Arc<Spec>, Claim)>>,
    /// The lease of the latest attempt.
    pub(crate) lease: Mutex<Duration>,
    pub(crate) attempt_began: Notify,
    pub(crate) has_asked_for_stamp: AtomicBool,
    /// The nonce of the last version that the store wouldn't replace yet.
    throttled: Mutex<Option<String>>,
}

type SharedView<S> = Arc<View<<S as Store>::Version>>;

/// How a change shares the record with the others of its process.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Change {
    /// Waits only briefly for the others, whose write may be lost.
    Renewal,
    /// Lets the others go first after a lost race.
    Attempt,
    /// An attempt that may lose any number of races.
    Wait,
    Other,
}

/// What a change starts from.
pub(crate) enum Start<V> {
    /// The last state seen, and then a get.
    LastSeen,
    /// The same, with a peek before the first get.
    Peek,
    /// What a watch has just delivered.
    Pushed(Object<V>),
}

/// One version of a record.
pub(crate) struct View<V> {
    pub(crate) record: LockRecord,
    /// `None` if the key doesn't exist.
    pub(crate) version: Option<V>,
    /// A time that the store's clock has reached.
    pub(crate) store_time: Stamp,
}

/// A copy of the record for a change to work on.
pub(crate) struct Draft<'a, V> {
    pub(crate) record: LockRecord,
    pub(crate) version: Option<&'a V>,
    /// The nonce that the write will have.
    pub(crate) nonce: &'a str,
    /// Whether an earlier write of this change has failed, and may have been applied.
    pub(crate) follows_failure: bool,
    /// Whether the record has just come from a get or a watch. Otherwise it is the last state seen, or from a peek.
    pub(crate) is_current: bool,
    /// Whether the write only keeps entries alive.
    pub(crate) is_renewal: bool,
    pub(crate) traffic: Traffic,
    pub(crate) now: Time,
    pub(crate) store_time: Stamp,
}

/// What a change has decided, with its result.
pub(crate) enum Decision<T> {
    Write(T),
    /// There is nothing to write.
    Keep(T),
    /// It is too early to write, even if the record has changed.
    Defer(T),
}

impl<V> View<V> {
    /// Parses what `key` holds. An entry expires when it has gone unrenewed for its lease, so one that `earlier` has too
    /// keeps its time.
    pub(crate) fn new<S: Store<Version = V>>(
        requests: &Requests<S>,
        key: &str,
        object: Option<Object<V>>,
        store_time: Stamp,
        earlier: Option<&Self>,
    ) -> Result<Self> {
        let Some(object) = object else { return Ok(Self { record: LockRecord::default(), version: None, store_time }) };
        let mut record = LockRecord::parse(key, &object.body, object.foreign.as_ref())?;
        let written = object.written.map(stamp);
        let latest = requests.store_clock.latest_write(store_time);
        record.stamp_published(written.unwrap_or(store_time).min(latest));
        if let Some(round) = &mut record.round {
            let age = Duration::from_micros(written.map_or(0, |written| store_time.saturating_sub(written)));
            let earlier = earlier.and_then(|view| view.record.round);
            round.observe(earlier, age.saturating_sub(S::CLOCK_RESOLUTION), requests.now());
        }
        let earlier = earlier.into_iter().flat_map(|view| view.record.holds.iter().chain(&view.record.queue));
        let known: BTreeMap<_, _> = earlier.map(|entry| ((&*entry.id, &*entry.renewal), entry)).collect();
        for entry in record.entries() {
            if let Some(known) = known.get(&(&*entry.id, &*entry.renewal)) {
                entry.expires = known.expires;
                entry.outlasted = known.outlasted;
                // The text can't keep the time of a foreign hold over a write of this process.
                entry.renewed = entry.renewed.or(known.renewed.filter(|_| entry.is_foreign));
            }
        }
        record.stamp_entries(written);
        Ok(Self::watching(requests, record, object.version, store_time))
    }

    /// Starts the time of each entry that is seen for the first time. A long lease is judged anew at each read, so that
    /// a waiter is not hours behind a newcomer.
    fn watching<S: Store>(requests: &Requests<S>, mut record: LockRecord, version: V, store_time: Stamp) -> Self {
        let now = requests.now();
        let judged_at = if requests.store_clock.is_distrusted(now) { 0 } else { store_time };
        for entry in record.entries().filter(|entry| entry.expires == Time::NEVER || entry.lease() > LONG_LEASE) {
            entry.expires = entry.expires.min(now.after(entry.lasts(judged_at, S::CLOCK_RESOLUTION)));
            entry.outlasted = entry.outlasted.min(now.after(entry.lasts(0, S::CLOCK_RESOLUTION)));
        }
        Self { record, version: Some(version), store_time }
    }
}

impl<S: Store> Lock<S> {
    pub(crate) fn new(requests: Arc<Requests<S>>, key: String, name: Option<String>) -> Self {
        Self {
            requests,
            key,
            name,
            last_view: Mutex::default(),
            turn: tokio::sync::Mutex::default(),
            last_write: Mutex::new(Time::ZERO),
            writers: Mutex::default(),
            releasing: Mutex::default(),
            own_token: AtomicU64::new(0),
            claims: Mutex::default(),
            lease: Mutex::new(S::DEFAULT_LEASE),
            attempt_began: Notify::new(),
            has_asked_for_stamp: AtomicBool::new(false),
            throttled: Mutex::default(),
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

    /// Applies `change` to the record, and returns its result.
    ///
    /// The first write relies on the last state seen, and an attempt may base one write on a peek. The condition makes
    /// that safe. Any other decision needs a current state.
    ///
    /// After a conflict or an error, a write may still have been applied, and others may have written since. So `change`
    /// can be called with a record that already has its effect.
    pub(crate) async fn update<T: Send>(
        &self,
        change: impl FnMut(&mut Draft<'_, S::Version>) -> Decision<T> + Send,
    ) -> Result<T> {
        self.apply(Change::Other, Start::LastSeen, change).await
    }

    /// Like [`Self::update`], for any kind of change and any start.
    pub(crate) async fn apply<T: Send>(
        &self,
        kind: Change,
        start: Start<S::Version>,
        mut change: impl FnMut(&mut Draft<'_, S::Version>) -> Decision<T> + Send,
    ) -> Result<T> {
        let requests = &*self.requests;
        let mut slot = requests.slot();
        slot.announce();
        let mut turn = self.take_turn(kind).await?;
        // A lease counts from the decision to write, so that must come after the wait for a slot.
        slot.enter().await?;
        let gives_up = requests.now().after(requests.environment().operation_timeout() * CONFLICT_TIMEOUTS);
        let mut may_peek = matches!(start, Start::Peek);
        let mut first_view = self.first_view(start)?;
        // The results of the writes that may have been applied, by nonce.
        let mut unsettled: Vec<(String, T)> = Vec::new();
        let mut failure = None::<Error>;
        let mut backoff = Backoff::default();
        let mut raced = None::<SharedView<S>>;
        let mut follows_failure = false;
        let mut has_retried = false;
        let mut races = 0;
        let mut false_conflicts = 0;
        let outcome = loop {
            if let Some(error) = failure.take() {
                // Other changes need not wait for this pause.
                slot = requests.slot();
                drop(turn);
                let resumed = async {
                    backoff.pause(requests.environment(), error).await?;
                    self.take_turn(kind).await
                };
                match resumed.await {
                    Ok(next_turn) => turn = next_turn,
                    Err(error) => break error,
                }
            }
            let next_view = match first_view.take() {
                Some(first_view) => Ok(first_view),
                // Only a get can settle a write that has failed.
                None if may_peek && !follows_failure => {
                    may_peek = false;
                    self.peek(&mut slot).await.map(|view| (view, false))
                }
                None => {
                    self.refresh(&mut slot, raced.as_ref().map(|view| view.record.token)).await.map(|view| (view, true))
                }
            };
            let (view, is_current) = match next_view {
                Ok(next_view) => next_view,
                Err(error) => {
                    failure = Some(error);
                    continue;
                }
            };
            if is_current && let Some(index) = unsettled.iter().position(|(nonce, _)| *nonce == view.record.nonce) {
                return Ok(unsettled.swap_remove(index).1);
            }
            let is_unchanged = raced.is_some_and(|raced| raced.record.nonce == view.record.nonce);
            raced = is_current.then(|| view.clone());
            let nonce = requests.nonce();
            let now = requests.now();
            let store_time = requests.store_time().filter(|_| !is_current).unwrap_or(view.store_time);
            let traffic = Traffic::new::<S>(&view.record, *locked(&self.lease), requests.round_trip(), now, store_time);
            let is_renewal = kind == Change::Renewal;
            let record = view.record.clone();
            let version = view.version.as_ref();
            let mut draft = Draft {
                record,
                version,
                nonce: &nonce,
                follows_failure,
                is_current,
                is_renewal,
                traffic,
                now,
                store_time,
            };
            let result = match change(&mut draft) {
                Decision::Keep(_) if !is_current => continue,
                Decision::Keep(result) | Decision::Defer(result) => return Ok(result),
                Decision::Write(result) => result,
            };
            draft.record.round = Some(traffic.after_write(draft.is_renewal && races == 0));
            let token = draft.record.token;
            match self.write(&mut slot, &view, draft.record, &nonce).await {
                Ok(true) => return Ok(result),
                Ok(false) if false_conflicts == MAX_FALSE_CONFLICTS => break always_conflicts(),
                Ok(false) if now > gives_up && races > 0 && kind != Change::Wait => break Error::crowded(),
                Ok(false) if is_current => {
                    races += 1;
                    slot = requests.slot();
                    backoff = Backoff::default();
                    false_conflicts = if is_unchanged { false_conflicts + 1 } else { 0 };
                    let has_yielded = turn.take_if(|_| matches!(kind, Change::Attempt | Change::Wait)).is_some();
                    self.back_off(races, traffic.pause_of_others).await;
                    if has_yielded {
                        turn = self.take_turn(kind).await.map_err(Error::may_have_taken_effect)?;
                    }
                }
                Ok(false) => Budget::current().allow_pause(Duration::ZERO),
                Err(error) => {
                    follows_failure |= !error.has_no_effect();
                    // If this grant is removed before a read shows it, its token must not look like a rival's.
                    if token > view.record.token && !error.has_no_effect() {
                        self.own_token.store(token, Ordering::Relaxed);
                    }
                    if error.retry_after().is_some() && self.is_newly_throttled(&view.record) {
                        backoff = Backoff::default();
                        Budget::current().allow_pause(Duration::ZERO);
                    }
                    match error.retry_after() {
                        Some(_) => failure = Some(error),
                        None if error.is_retryable() && !has_retried => has_retried = true,
                        None => break error,
                    }
                }
            }
            unsettled.push((nonce, result));
        };
        Err(if unsettled.is_empty() { outcome } else { outcome.may_have_taken_effect() })
    }

    /// Returns `None` if a renewal goes out of turn.
    async fn take_turn(&self, kind: Change) -> Result<Option<MutexGuard<'_, ()>>> {
        let requests = &self.requests;
        let budget = Budget::current();
        let turn = budget.wait_in_line(self.turn.lock());
        if kind != Change::Renewal {
            return turn.await.map(Some);
        }
        let overdue = locked(&self.last_write).after(requests.write_time() * 2).max(requests.now());
        within(&requests.environment().clock, overdue.since(requests.now()) + RENEWAL_PATIENCE, turn).await.transpose()
    }

    /// Returns the state that a change can start from without a read, and whether it is current.
    fn first_view(&self, start: Start<S::Version>) -> Result<Option<(SharedView<S>, bool)>> {
        let requests = &self.requests;
        let last = locked(&self.last_view).clone();
        let Some(store_time) = requests.store_time() else { return Ok(None) };
        if let Start::Pushed(object) = start {
            let view =
                View::new(requests, &self.key, Some(object), store_time, last.as_ref().map(|(view, _)| &**view))?;
            return Ok(Some((self.remember(view), true)));
        }
        // A read costs less than a write that is bound to fail.
        let is_stale =
            |view: &View<_>, seen| view.record.is_shared() && requests.now().since(seen) > requests.round_trip();
        Ok(last.filter(|(view, seen)| !is_stale(view, *seen)).map(|(view, _)| (view, false)))
    }

    /// Returns whether many processes may be writing: the lock had waiters, or can have several holders.
    pub(crate) fn may_have_a_crowd(&self) -> bool {
        locked(&self.last_view).as_ref().is_some_and(|(view, _)| {
            let LockRecord { holds, queue, .. } = &view.record;
            !queue.is_empty() || holds.iter().any(|hold| matches!(hold.mode, Mode::Read | Mode::Permit))
        })
    }

    /// Makes the next change begin with a read.
    pub(crate) fn forget_view(&self) {
        *locked(&self.last_view) = None;
    }

    fn remember(&self, view: View<S::Version>) -> SharedView<S> {
        locked(&self.last_view).insert((Arc::new(view), self.requests.now())).0.clone()
    }

    async fn peek(&self, slot: &mut Slot<'_, S>) -> Result<SharedView<S>> {
        let snapshot = slot.peek(&self.key).await?;
        let last = locked(&self.last_view).clone();
        let view = self.view_of(snapshot, last.as_ref().map(|(view, _)| &**view))?;
        Ok(self.remember(view))
    }

    async fn refresh(&self, slot: &mut Slot<'_, S>, raced_token: Option<u64>) -> Result<SharedView<S>> {
        let snapshot = slot.get(&self.key).await?;
        let last = locked(&self.last_view).clone();
        let view = self.view_of(snapshot, last.as_ref().map(|(view, _)| &**view))?;
        self.report_rivals(&view.record, raced_token);
        Ok(self.remember(view))
    }

    /// Some stores allow one write a second to a key. That is no outage while the record keeps changing.
    fn is_newly_throttled(&self, record: &LockRecord) -> bool {
        locked(&self.throttled).replace(record.nonce.clone()).is_none_or(|nonce| nonce != record.nonce)
    }

    /// Reports the attempts that `record` keeps out, or that were overtaken since the token was `raced_token`. Any read
    /// counts, because a waiter can spend all its time behind another change of this process that keeps losing races.
    fn report_rivals(&self, record: &LockRecord, raced_token: Option<u64>) {
        let claims = locked(&self.claims).clone();
        if claims.is_empty() {
            return;
        }
        let mut rivals = record.clone();
        // Both copies must be of the same moment.
        let locked_writers = locked(&self.writers);
        let writers = locked_writers.clone();
        let releasing = locked(&self.releasing).clone();
        drop(locked_writers);
        for id in writers.keys().chain(&releasing) {
            rivals.remove(&id.to_string());
        }
        let has_last_token = |record: &LockRecord| record.holds.iter().any(|hold| hold.token == record.token);
        if has_last_token(record) && !has_last_token(&rivals) {
            self.own_token.store(record.token, Ordering::Relaxed);
        }
        // A late write is no rival even after its hold has been removed.
        let was_own_turn = self.own_token.load(Ordering::Relaxed) == record.token;
        let was_overtaken = raced_token.is_some_and(|token| token < record.token) && !was_own_turn;
        // Permits can be used up by another process and the callers of this one together.
        if rivals.holds.iter().any(|hold| hold.mode == Mode::Permit && self.requests.now() < hold.expires) {
            let is_in_use = |id| writers.get(&id) == Some(&true) && !releasing.contains(&id);
            rivals.holds.extend(record.holds.iter().filter(|hold| hold.attempt().is_some_and(is_in_use)).cloned());
        }
        rivals.remove_expired(self.requests.now());
        for (id, (spec, claim)) in claims {
            if was_overtaken && claim.limit == 1 || !rivals.admits(&claim) {
                self.requests.environment().events.contended_by_rival(&spec.target.name, id);
            }
        }
    }

    /// Replaces `view` with `record`. Returns `false` after a conflict.
    async fn write(
        &self,
        slot: &mut Slot<'_, S>,
        view: &View<S::Version>,
        mut record: LockRecord,
        nonce: &str,
    ) -> Result<bool> {
        record.name = record.name.or_else(|| self.name.clone());
        record.call_waiters(&view.record, nonce, self.requests.now());
        let body = record.seal(nonce)?;
        if body.len() > MAX_BYTES && record.holds.len() > view.record.holds.len() {
            let error =
                Error::unsupported(format!("the lock has {} holders, and no room for more", view.record.holds.len()));
            return Err(error.with_advice("share holds within each process, or spread them over several names"));
        }
        let owner_id = record.mutex_holder().and_then(|hold| hold.owner_id()).unwrap_or_default();
        let holder = record.shown(&owner_id);
        let keeps_foreign = record.has_foreign_hold();
        let put = Put { body: &body, expected: view.version.as_ref(), holder, keeps_foreign };
        *locked(&self.last_write) = self.requests.now();
        let PutOutcome::Written { version, time } = slot.put(&self.key, put).await? else {
            return Ok(false);
        };
        if let Some(round) = &mut record.round {
            round.observe(view.record.round, Duration::ZERO, self.requests.now());
        }
        let store_time = self.requests.store_time().unwrap_or(view.store_time);
        // Without a time in the reply, this process knows only a lower bound, and a job must not start early.
        record.stamp_published(time.map_or(store_time + micros(S::CLOCK_RESOLUTION), stamp));
        // The next write would store the time of a proxy, by which others could end a hold too early.
        record.stamp_entries(time.map(stamp).filter(|_| S::HAS_ONE_CLOCK));
        self.remember(View::watching(&self.requests, record, version, store_time));
        Ok(true)
    }

    /// Waits for a random number of round trips, to spare the store. It ends in time to use the others' pause.
    async fn back_off(&self, races: u32, pause_of_others: Duration) {
        let environment = self.requests.environment();
        // The pause must also cover the write that has lost its race, a read and another write.
        let request_time = self.requests.round_trip() * 3;
        let spare_time = pause_of_others.saturating_sub(request_time).min(pause_of_others / 2);
        let longest = (self.requests.write_time() * races).min(spare_time);
        let time = longest * (environment.random.next() % 64) as u32 / 64;
        let waiting: Vec<_> = locked(&self.claims).keys().copied().collect();
        for id in waiting {
            environment.events.crowded(id);
        }
        Budget::current().allow_pause(time);
        Sleep::new(environment.clock.clone(), time).await;
    }
}

fn always_conflicts() -> Error {
    Error::unavailable(format!("the store refused {MAX_FALSE_CONFLICTS} writes in a row, but the lock didn't change"))
        .with_advice("check its conditional writes with `pilotman doctor`")
}
