//! Changes the record of one lock: read it, decide, and write it if it is unchanged.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pilotman_core::backend::AttemptId;
use pilotman_core::clock::{Sleep, Time};
use pilotman_core::retry::Backoff;
use pilotman_core::{Error, Primitive, Result};

use crate::record::{LONG_LEASE, MAX_BYTES, Record, Stamp};
use crate::requests::{Requests, Slot, micros, stamp};
use crate::{Object, Put, PutOutcome, Snapshot, Store, locked};

/// How many races in a row one change may lose.
const MAX_RACES: u32 = 64;

/// What this process knows about one lock.
pub(crate) struct Lock<S: Store> {
    pub(crate) requests: Arc<Requests<S>>,
    pub(crate) key: String,
    pub(crate) name: Option<String>,
    /// The last state seen. It stays locked during a change, which puts this process's writes in order. A change
    /// unlocks it during the pause after an error, and an attempt also after a lost race.
    view: tokio::sync::Mutex<Option<View<S::Version>>>,
    /// The attempts that have sent a write, and that the engine may still abandon.
    pub(crate) writers: Mutex<BTreeSet<AttemptId>>,
    /// The holds whose release has no answer yet.
    pub(crate) releasing: Mutex<BTreeSet<AttemptId>>,
    /// The last token that a read has shown on a hold of those two sets.
    own_token: AtomicU64,
    /// The attempts that are running.
    pub(crate) waiters: Mutex<BTreeMap<AttemptId, Primitive>>,
    busy: Mutex<Run>,
}

/// This process's current run of writes without a pause.
struct Run {
    began: Time,
    ended: Time,
    /// How long a pause must be for a process at the same distance to get a write in.
    turn: Duration,
}

/// One version of a record.
pub(crate) struct View<V> {
    pub(crate) record: Record,
    /// `None` if the key doesn't exist.
    pub(crate) version: Option<V>,
    /// A time that the store's clock has reached.
    pub(crate) store_time: Stamp,
}

/// A copy of the record for a change to work on.
pub(crate) struct Draft<'a, V> {
    pub(crate) record: Record,
    pub(crate) version: Option<&'a V>,
    /// The nonce that the write will have.
    pub(crate) nonce: &'a str,
    /// Whether an earlier write of this change has failed, and may have been applied.
    pub(crate) follows_failure: bool,
    /// Whether the record has just come from the store. Otherwise it is the last state seen.
    pub(crate) is_current: bool,
    pub(crate) now: Time,
    pub(crate) store_time: Stamp,
}

/// What a change has decided, with its result.
pub(crate) enum Decision<T> {
    Write(T),
    /// There is nothing to write.
    Keep(T),
}

impl<V> View<V> {
    /// Parses what `key` holds. An entry expires when it has gone unrenewed for its lease, so one that `earlier` has too
    /// keeps its time.
    pub(crate) fn new<S: Store<Version = V>>(
        requests: &Requests<S>,
        key: &str,
        object: Option<Object<V>>,
        store_time: Stamp,
        earlier: Option<&mut Self>,
    ) -> Result<Self> {
        let Some(object) = object else { return Ok(Self { record: Record::default(), version: None, store_time }) };
        let mut record = Record::parse(key, &object.body, object.foreign.as_ref())?;
        record.stamp(object.written.map(stamp), store_time);
        let earlier = earlier.into_iter().flat_map(|view| view.record.entries());
        let known: BTreeMap<_, _> = earlier.map(|entry| ((&*entry.id, &*entry.renewal), entry.expires)).collect();
        for entry in record.entries() {
            entry.expires = known.get(&(&*entry.id, &*entry.renewal)).copied().unwrap_or(Time::NEVER);
        }
        Ok(Self::watching(requests, record, object.version, store_time))
    }

    /// Starts the time of each entry that is seen for the first time. A long lease is judged anew at each read, so that
    /// a waiter is not hours behind a newcomer.
    fn watching<S: Store>(requests: &Requests<S>, mut record: Record, version: V, store_time: Stamp) -> Self {
        let now = requests.now();
        for entry in record.entries().filter(|entry| entry.expires == Time::NEVER || entry.lease() > LONG_LEASE) {
            entry.expires = entry.expires.min(now.after(entry.lasts(store_time, S::CLOCK_RESOLUTION)));
        }
        Self { record, version: Some(version), store_time }
    }
}

impl<S: Store> Lock<S> {
    pub(crate) fn new(requests: Arc<Requests<S>>, key: String, name: Option<String>) -> Self {
        let busy = Mutex::new(Run { began: Time::ZERO, ended: Time::ZERO, turn: S::TURN });
        let view = tokio::sync::Mutex::new(None);
        Self {
            requests,
            key,
            name,
            view,
            writers: Mutex::default(),
            releasing: Mutex::default(),
            own_token: AtomicU64::new(0),
            waiters: Mutex::default(),
            busy,
        }
    }

    /// Reads the record without waiting for this process's writes.
    pub(crate) async fn read(&self) -> Result<View<S::Version>> {
        let snapshot = self.requests.get(&self.key).await?;
        self.view_of(snapshot, None)
    }

    fn view_of(
        &self,
        snapshot: Snapshot<S::Version>,
        earlier: Option<&mut View<S::Version>>,
    ) -> Result<View<S::Version>> {
        let store_time = stamp(snapshot.now).max(self.requests.store_time().unwrap_or_default());
        View::new(&self.requests, &self.key, snapshot.object, store_time, earlier)
    }

    /// Applies `change` to the record, and returns its result.
    ///
    /// The first write relies on the last state seen. The condition makes that safe. Any other decision needs a current
    /// state.
    ///
    /// After a conflict or an error, a write may still have been applied, and others may have written since. So `change`
    /// can be called with a record that already has its effect.
    pub(crate) async fn update<T: Send>(
        &self,
        change: impl FnMut(&mut Draft<'_, S::Version>) -> Decision<T> + Send,
    ) -> Result<T> {
        self.apply(None, false, change).await
    }

    /// Like [`Self::update`], for an attempt. It starts from `pushed` if a watch has just delivered that. After a lost
    /// race, it lets this process's other changes go first.
    pub(crate) async fn contend<T: Send>(
        &self,
        pushed: Option<Object<S::Version>>,
        change: impl FnMut(&mut Draft<'_, S::Version>) -> Decision<T> + Send,
    ) -> Result<T> {
        self.apply(pushed, true, change).await
    }

    async fn apply<T: Send>(
        &self,
        pushed: Option<Object<S::Version>>,
        yields: bool,
        mut change: impl FnMut(&mut Draft<'_, S::Version>) -> Decision<T> + Send,
    ) -> Result<T> {
        let requests = &*self.requests;
        let mut last = requests.in_turn(self.view.lock()).await?;
        let (mut slot, mut is_current, mut needs_read) = (requests.slot(), false, false);
        match (requests.store_time(), pushed) {
            (Some(store_time), Some(object)) => {
                *last = Some(View::new(requests, &self.key, Some(object), store_time, last.as_mut())?);
                is_current = true;
            }
            (Some(store_time), None) if last.is_some() => last.iter_mut().for_each(|view| view.store_time = store_time),
            _ => needs_read = true,
        }
        // The results of the writes that may have been applied, by nonce.
        let mut unsettled: Vec<(String, T)> = Vec::new();
        let (mut failure, mut backoff) = (None::<Error>, Backoff::default());
        let (mut follows_failure, mut has_retried, mut races, mut raced_token) = (false, false, 0, None);
        let outcome = loop {
            if let Some(error) = failure.take() {
                // A renewal must not wait for the pause of another change.
                slot = requests.slot();
                drop(last);
                let resumed = async {
                    backoff.pause(requests.environment(), error).await?;
                    requests.in_turn(self.view.lock()).await
                };
                match resumed.await {
                    Ok(view) => last = view,
                    Err(error) => break error,
                }
            }
            if std::mem::replace(&mut needs_read, true) {
                failure = self.refresh(&mut slot, &mut last, raced_token).await.err();
                if failure.is_some() {
                    continue;
                }
                is_current = true;
            }
            let Some(view) = last.as_ref() else { unreachable!("the record has been read") };
            if let Some(index) = unsettled.iter().position(|(nonce, _)| *nonce == view.record.nonce) {
                return Ok(unsettled.swap_remove(index).1);
            }
            let (nonce, sent) = (requests.nonce(), requests.now());
            let (record, version, store_time) = (view.record.clone(), view.version.as_ref(), view.store_time);
            raced_token = is_current.then_some(record.token);
            let mut draft =
                Draft { record, version, nonce: &nonce, follows_failure, is_current, now: sent, store_time };
            let result = match change(&mut draft) {
                Decision::Keep(result) if is_current => return Ok(result),
                Decision::Keep(_) => continue,
                Decision::Write(result) => result,
            };
            match self.write(&mut slot, view, draft.record, &nonce).await {
                Ok(Some(written)) => {
                    *last = Some(written);
                    return Ok(result);
                }
                Ok(None) if races == MAX_RACES => break too_busy(),
                Ok(None) if is_current => {
                    (races, slot, backoff) = (races + 1, requests.slot(), Backoff::default());
                    let kept = (!yields).then_some(last);
                    self.back_off(sent, races).await;
                    last = match kept {
                        Some(kept) => kept,
                        None => requests.in_turn(self.view.lock()).await.map_err(Error::may_have_taken_effect)?,
                    };
                }
                Ok(None) => {}
                Err(error) => {
                    follows_failure |= !error.has_no_effect();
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

    async fn refresh(
        &self,
        slot: &mut Slot<'_, S>,
        last: &mut Option<View<S::Version>>,
        raced_token: Option<u64>,
    ) -> Result<()> {
        let snapshot = slot.get(&self.key).await?;
        let view = self.view_of(snapshot, last.as_mut())?;
        self.report_rivals(&last.insert(view).record, raced_token);
        Ok(())
    }

    /// Reports the attempts that `record` keeps out, or that were overtaken since the token was `raced_token`. Any read
    /// counts, because a waiter can spend all its time behind another change of this process that keeps losing races.
    fn report_rivals(&self, record: &Record, raced_token: Option<u64>) {
        let waiters = locked(&self.waiters).clone();
        if waiters.is_empty() {
            return;
        }
        let mut rivals = record.clone();
        for id in locked(&self.writers).union(&locked(&self.releasing)) {
            rivals.remove(&id.to_string());
        }
        let has_last_token = |record: &Record| record.holds.iter().any(|hold| hold.token == record.token);
        if has_last_token(record) && !has_last_token(&rivals) {
            self.own_token.store(record.token, Ordering::Relaxed);
        }
        // A late write is no rival even after its hold has been removed.
        let was_own_turn = self.own_token.load(Ordering::Relaxed) == record.token;
        let was_overtaken = raced_token.is_some_and(|token| token < record.token) && !was_own_turn;
        rivals.remove_expired(self.requests.now());
        for (id, primitive) in waiters {
            if was_overtaken || !rivals.admits(&id.to_string(), primitive) {
                self.requests.environment().events.contended_by_rival(id);
            }
        }
    }

    /// Replaces `view` with `record`. Returns `None` after a conflict.
    async fn write(
        &self,
        slot: &mut Slot<'_, S>,
        view: &View<S::Version>,
        mut record: Record,
        nonce: &str,
    ) -> Result<Option<View<S::Version>>> {
        record.name = record.name.or_else(|| self.name.clone());
        record.next.take_if(|claim| claim.expires <= self.requests.now());
        let body = record.seal(nonce)?;
        if body.len() > MAX_BYTES && record.holds.len() > view.record.holds.len() {
            let error =
                Error::unsupported(format!("the lock has {} holders, and no room for more", view.record.holds.len()));
            return Err(error.with_advice("share holds within each process, or spread them over several names"));
        }
        let owner_id = record.mutex_holder().and_then(|hold| hold.owner_id()).unwrap_or_default();
        let (holder, keeps_foreign) = (record.shown(&owner_id), record.has_foreign_hold());
        let put = Put { body: &body, expected: view.version.as_ref(), holder, keeps_foreign };
        let sent = self.requests.now();
        let PutOutcome::Written { version, time } = slot.put(&self.key, put).await? else {
            return Ok(None);
        };
        self.note_write(sent);
        let store_time = self.requests.store_time().unwrap_or(view.store_time);
        // Without a time in the reply, this process knows only a lower bound, and a job must not start early.
        record.stamp(time.map(stamp), store_time + micros(S::CLOCK_RESOLUTION));
        Ok(Some(View::watching(&self.requests, record, version, store_time)))
    }

    fn note_write(&self, sent: Time) {
        let (mut run, ended) = (locked(&self.busy), self.requests.now());
        let began = if sent.since(run.ended) < run.turn { run.began } else { sent };
        // The pause counts against the timeout of an attempt.
        let turn = (ended.since(sent) * 3).min(self.requests.environment().operation_timeout() / 2).max(S::TURN);
        *run = Run { began, ended, turn };
    }

    /// Pauses for a random number of round trips, so that rivals stop colliding.
    async fn back_off(&self, sent: Time, races: u32) {
        let environment = self.requests.environment();
        let longest = (self.requests.now().since(sent) * races.min(8)).min(S::TURN);
        Sleep::new(environment.clock.clone(), longest * (environment.random.next() % 64) as u32 / 64).await;
    }

    /// Leaves the lock alone for a moment if this process has kept it busy. While it writes back to back, every other
    /// process loses the race, and can't even claim a turn.
    pub(crate) async fn let_others_write(&self) {
        let until = {
            let mut run = locked(&self.busy);
            if run.ended.since(run.began) < run.turn * 16 {
                return;
            }
            run.began = run.ended;
            run.ended.after(run.turn)
        };
        Sleep::until(self.requests.environment().clock.clone(), until).await;
    }
}

fn too_busy() -> Error {
    Error::unavailable(format!("other processes wrote first, {MAX_RACES} times in a row"))
        .with_advice("spread the work over more names, or use a backend with a queue")
}
