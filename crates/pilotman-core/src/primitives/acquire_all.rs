//! Acquires several locks within one time limit: all or none.
//!
//! The call acquires the first lock alone, which decides between two callers with the same names. It tries the others
//! in concurrent groups, and waits for one lock at a time.
//!
//! A waiting call holds only locks whose names come earlier in byte order. That prevents deadlocks, provided that each
//! lock has only one name. On some backends a lock has aliases: its physical name, its name in a different letter case,
//! or another spelling of its path. If a name may be an alias, the call holds no lock while it waits.

use std::collections::{BTreeSet, HashSet};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use super::all::MultiGuard;
use super::guard::Guard;
use super::lock::Lock;
use crate::backend::{BackendError, Effect};
use crate::clock::{Sleep, Time};
use crate::engine::{Arrival, Engine, Ownership, Wait};
use crate::select::{until, within};
use crate::{Error, ErrorKind, Locks, Primitive, Release, Result, logs};

/// How far an attempt or a rollback (releasing the locks acquired so far) may overrun the timeout.
const GRACE: Duration = Duration::from_millis(20);
/// The initial and the maximum backoff before the call starts over.
const INITIAL_PAUSE: Duration = Duration::from_millis(1);
const MAX_PAUSE: Duration = Duration::from_millis(200);
/// How often to check whether the background retries have released a lock.
const CONFIRMATION_INTERVAL: Duration = Duration::from_millis(20);
/// The most concurrent attempts on a backend that pipelines them, and on any other backend.
const MAX_PIPELINED_ATTEMPTS: usize = 128;
const MAX_SEPARATE_ATTEMPTS: usize = 16;
/// The round trips that one attempt may take on a backend that doesn't pipeline, with a margin.
const ROUND_TRIPS_PER_ATTEMPT: u128 = 8;
/// A sequence of this many hexadecimal digits may be a numeric lock key.
const MIN_KEY_DIGITS: usize = 16;
/// A sequence of this many letters and digits may be a hash.
const MIN_HASH_LENGTH: usize = 32;

/// The result of a call that no error has ended.
pub(crate) enum Group {
    Held(MultiGuard),
    /// Others hold this lock, which the call was the last to miss. The call holds no lock.
    Missed(Lock),
}

pub(crate) async fn acquire_all<I>(locks: &Locks, names: I, primitive: Primitive, wait: Wait) -> Result<Group>
where
    I: IntoIterator + Send,
    I::Item: AsRef<str>,
{
    let names: BTreeSet<String> = names.into_iter().map(|name| name.as_ref().to_owned()).collect();
    let acquire = acquire_names(locks, names, primitive, wait);
    match wait.limit() {
        Some(limit) => Box::pin(locks.engine().naming_late_polls(limit, acquire)).await,
        None => acquire.await,
    }
}

async fn acquire_names(locks: &Locks, names: BTreeSet<String>, primitive: Primitive, wait: Wait) -> Result<Group> {
    let engine = locks.engine().clone();
    let started = engine.clock.now();
    let mut call =
        AcquireAll { engine, wait, started, locks: Vec::new(), guards: Vec::new(), contended_at: None, awaited: 0 };
    let may_have_aliases = call.prepare(locks, names, primitive)?;
    let acquired = if may_have_aliases { call.acquire_with_rollback().await } else { call.acquire_in_order().await };
    let held = call.take_guards(0);
    // An earlier lock may have been lost during the wait for a later one.
    let acquired = acquired.and_then(|has_all| held.ensure_held().map(|()| has_all));
    if let Ok(true) = acquired {
        return Ok(Group::Held(held));
    }
    call.roll_back(held).await;
    acquired.map(|_| Group::Missed(call.locks[call.awaited].clone()))
}

/// The state of one `acquire_all` call.
struct AcquireAll {
    engine: Arc<Engine>,
    wait: Wait,
    started: Time,
    /// In name order.
    locks: Vec<Lock>,
    /// One for each lock.
    guards: Vec<Option<Guard>>,
    /// When a rival has last held the call up, unless that has cost it little time.
    contended_at: Option<Time>,
    /// The index of the lock that the call needs next.
    awaited: usize,
}

/// The first lock of a group that was not granted.
struct Miss {
    index: usize,
    /// `None` if others hold the lock.
    error: Option<Error>,
    /// Whether any attempt of the group has failed, and so may have left a grant behind.
    has_failures: bool,
}

impl Miss {
    fn into_result(self) -> Result<bool> {
        self.error.map_or(Ok(false), Err)
    }
}

impl AcquireAll {
    /// Creates one handle per distinct lock, in name order. Returns whether any name may be an alias.
    fn prepare(&mut self, locks: &Locks, names: BTreeSet<String>, primitive: Primitive) -> Result<bool> {
        if names.is_empty() {
            return Err(Error::misconfigured("no names were given, so there is nothing to acquire")
                .with_backend(self.engine.kind));
        }
        let count = names.len();
        // Physical names count as aliases, because they may sort differently from the same locks' logical names.
        let mut may_have_aliases = locks.are_names_physical || names.iter().any(|name| may_be_alias(name));
        let mut physical_names = HashSet::new();
        // Of two names for one lock, the first is kept. Absolute paths come last, because the file backend locks only
        // relative ones in its fallback directory too.
        let (absolute, others): (Vec<_>, Vec<_>) = names.into_iter().partition(|name| name.starts_with('/'));
        for name in others.into_iter().chain(absolute) {
            let lock = locks.lock(&name, primitive);
            // Report invalid names before acquiring anything.
            lock.prepare()?;
            if count > 1 {
                let physical = lock.physical_name()?;
                may_have_aliases |= self.engine.capabilities.may_ignore_case && physical != physical.to_lowercase();
                may_have_aliases |= may_lead_through_link(&name, &physical);
                if !physical_names.insert(physical) {
                    continue;
                }
            }
            self.locks.push(lock);
        }
        self.locks.sort_by(|one, other| one.name().cmp(other.name()));
        self.guards.resize_with(self.locks.len(), || None);
        Ok(self.locks.len() > 1 && (may_have_aliases || self.locks.len() < count))
    }

    /// Returns the remaining time, or `None` if there is no limit.
    fn remaining(&self) -> Option<Duration> {
        match self.wait {
            Wait::For(limit) => Some(limit.saturating_sub(self.engine.clock.now().since(self.started))),
            Wait::No | Wait::Forever => None,
        }
    }

    async fn acquire_in_order(&mut self) -> Result<bool> {
        let count = self.locks.len();
        let mut next = 0;
        let mut size = MAX_PIPELINED_ATTEMPTS;
        while next < count {
            if !self.acquire(next).await? {
                return Ok(false);
            }
            next += 1;
            loop {
                let group: Vec<_> = (next..count).take(size.min(self.max_group_size())).collect();
                if group.len() < 2 {
                    break;
                }
                let Some(miss) = self.try_together(&group).await else {
                    next += group.len();
                    size = group.len() * 2;
                    continue;
                };
                // A caller with overlapping names may have got this lock, but missed an earlier one of the group and
                // given up. So even a call that doesn't wait tries again, or both could fail.
                let may_be_split = self.wait == Wait::No && miss.error.is_none() && miss.index > next;
                if !may_be_split && !self.can_wait_after(&miss) {
                    return miss.into_result();
                }
                if !self.release_before_wait(miss.index + 1, &miss).await? {
                    return Ok(false);
                }
                // If many locks are taken, large groups would acquire and release the same locks again and again.
                size = ((miss.index - next) * 2).max(2);
                next = miss.index;
                break;
            }
        }
        Ok(true)
    }

    async fn acquire_with_rollback(&mut self) -> Result<bool> {
        let mut awaited_index = 0;
        let mut pause = INITIAL_PAUSE;
        loop {
            if !self.acquire(awaited_index).await? {
                return Ok(false);
            }
            let others: Vec<_> = (0..self.locks.len()).filter(|index| *index != awaited_index).collect();
            let mut groups = others.chunks(self.max_group_size());
            let miss = loop {
                let Some(group) = groups.next() else { return Ok(true) };
                if let Some(miss) = self.try_together(group).await {
                    break miss;
                }
            };
            if !self.can_wait_after(&miss) {
                return miss.into_result();
            }
            if !self.release_before_wait(0, &miss).await? {
                return Ok(false);
            }
            awaited_index = miss.index;
            // Back off with jitter to avoid a livelock between two calls.
            let jitter = Duration::from_nanos(self.engine.random.next() % pause.as_nanos() as u64);
            Sleep::new(self.engine.clock.clone(), jitter.min(self.remaining().unwrap_or(jitter))).await;
            pause = (pause * 2).min(MAX_PAUSE);
        }
    }

    /// Returns how many attempts can run at once, so that the last of them still ends within the operation timeout.
    fn max_group_size(&self) -> usize {
        let Engine { tuning, adapter, pace, .. } = &*self.engine;
        let size = if !adapter.has_outages {
            // A local backend has no round trips to save.
            1
        } else if tuning.pipelines_attempts {
            MAX_PIPELINED_ATTEMPTS
        } else {
            // The backend may send the attempts one after the other.
            let attempt = (pace.round_trip().as_nanos() * ROUND_TRIPS_PER_ATTEMPT).max(1);
            let fitting = self.locks[0].operation_timeout().as_nanos() / attempt;
            usize::try_from(fitting).unwrap_or(usize::MAX).min(MAX_SEPARATE_ATTEMPTS)
        };
        size.min(tuning.batch_size.unwrap_or(size)).max(1)
    }

    /// Acquires one of the locks, and waits for it if the call may. Returns `false` if someone else holds it.
    async fn acquire(&mut self, index: usize) -> Result<bool> {
        self.awaited = index;
        let wait = match self.remaining() {
            // Try once even after the timeout, to learn whether the lock is taken. A local backend answers immediately.
            Some(Duration::ZERO) => return self.try_together(&[index]).await.map_or(Ok(true), Miss::into_result),
            Some(remaining) => Wait::For(remaining),
            None => self.wait,
        };
        self.forget_early_contention();
        let answer = self.locks[index].acquire_ownership(wait).await;
        self.note_contention(index, Some(&answer));
        self.store(index, Some(answer))
    }

    /// Makes one attempt on each of these locks, concurrently, and keeps all grants.
    async fn try_together(&mut self, group: &[usize]) -> Option<Miss> {
        self.forget_early_contention();
        let mut answers: Vec<_> = group.iter().map(|_| None).collect();
        {
            let arrival = Arrival { is_brief: self.wait == Wait::No, follows_another_lock: true };
            let attempt = async |lock: &Lock| lock.lock_queue()?.acquire(Wait::No, arrival, None).await;
            let mut attempts: Vec<_> = group.iter().map(|index| Box::pin(attempt(&self.locks[*index]))).collect();
            let all = poll_fn(|cx| {
                for (attempt, answer) in attempts.iter_mut().zip(&mut answers).filter(|(_, answer)| answer.is_none()) {
                    if let Poll::Ready(result) = attempt.as_mut().poll(cx) {
                        *answer = Some(result);
                    }
                }
                if answers.iter().all(Option::is_some) { Poll::Ready(()) } else { Poll::Pending }
            });
            let deadline = self.wait.limit().map_or(Time::NEVER, |limit| self.started.after(limit).after(GRACE));
            until(&self.engine.clock, || deadline, all).await;
        }
        let has_failures = answers.iter().any(|answer| !matches!(answer, Some(Ok(_))));
        for (index, answer) in group.iter().zip(&answers) {
            self.note_contention(*index, answer.as_ref());
        }
        let mut first_miss = None;
        for (&index, answer) in group.iter().zip(answers) {
            let stored = self.store(index, answer);
            if !matches!(stored, Ok(true)) {
                first_miss.get_or_insert(Miss { index, error: stored.err(), has_failures });
            }
        }
        if let Some(miss) = &first_miss {
            self.awaited = miss.index;
        }
        first_miss
    }

    /// Runs `work` until the call's timeout, if it has one.
    async fn until_timeout<F: Future>(&self, work: F) -> Option<F::Output> {
        match self.remaining() {
            Some(remaining) => within(&self.engine.clock, remaining, work).await,
            None => Some(work.await),
        }
    }

    /// If more than half the time is left, waiting for the earlier locks is not the main cause of a later timeout.
    fn forget_early_contention(&mut self) {
        if matches!(self.wait, Wait::For(limit) if self.remaining() > Some(limit / 2)) {
            self.contended_at = None;
        }
    }

    fn note_contention(&mut self, index: usize, answer: Option<&Result<Option<Ownership>>>) {
        let lock = &self.locks[index];
        let now = self.engine.clock.now();
        let has_met_rival = match answer {
            Some(Ok(None)) => true,
            Some(Ok(Some(_))) => lock.was_contended_since(self.started),
            Some(Err(_)) | None => lock.lock_queue().is_ok_and(|queue| queue.has_recent_rival(self.started, now)),
        };
        if has_met_rival {
            self.contended_at = Some(now);
        }
    }

    /// Returns whether a timeout would be due to contention, as opposed to an outage.
    fn is_contended(&self) -> bool {
        let lifetime = self.locks[0].lock_queue().map_or(Duration::ZERO, |queue| queue.evidence_lifetime());
        self.contended_at.is_some_and(|time| self.engine.clock.now().since(time) <= lifetime)
    }

    /// Keeps a grant, and returns whether there is one. `None` means that the timeout came before the answer.
    fn store(&mut self, index: usize, answer: Option<Result<Option<Ownership>>>) -> Result<bool> {
        match answer {
            Some(Ok(ownership)) => {
                self.guards[index] = ownership.map(Guard);
                Ok(self.guards[index].is_some())
            }
            // There was no time left for a reply. If contention used up the time, don't report an outage.
            Some(Err(error)) if error.kind() == ErrorKind::Unavailable && self.remaining() == Some(Duration::ZERO) => {
                if self.is_contended() && self.engine.adapter.has_outages {
                    Ok(false)
                } else {
                    Err(error)
                }
            }
            Some(Err(error)) => Err(error),
            None => self.timeout_result(),
        }
    }

    fn timeout_result(&self) -> Result<bool> {
        if self.is_contended() {
            return Ok(false);
        }
        Err(Error::unanswered("the backend did not grant all the locks before the timeout")
            .with_advice("use a longer timeout")
            .with_backend(self.engine.kind))
    }

    /// Returns whether to wait for the lock that was missed. That wait decides how long to tolerate an outage.
    fn can_wait_after(&self, miss: &Miss) -> bool {
        let may_pass = |error: &Error| {
            self.locks[miss.index].should_retry(error)
                || error.is_outage() && self.engine.adapter.has_outages
                // A wait outlasts a split vote or a quarantine.
                || error.kind() == ErrorKind::NoQuorum
        };
        self.wait != Wait::No && self.remaining() != Some(Duration::ZERO) && miss.error.as_ref().is_none_or(may_pass)
    }

    fn take_guards(&mut self, start: usize) -> MultiGuard {
        MultiGuard::new(self.guards[start..].iter_mut().filter_map(Option::take).collect())
    }

    /// Releases the locks from `start` on, and waits for the backend's confirmation: a wait that still held one of them
    /// could deadlock. Returns `false` if the call must end because others hold a lock.
    async fn release_before_wait(&mut self, start: usize, miss: &Miss) -> Result<bool> {
        let later = self.take_guards(start);
        let confirmed = async {
            // `AlreadyLost` hides the errors of the other releases.
            match later.release().await {
                Ok(Release::Released) if !miss.has_failures => Ok(true),
                _ if self.wait == Wait::No => Ok(false),
                _ => self.await_background_releases(start).await.map(|()| true),
            }
        };
        self.until_timeout(confirmed).await.unwrap_or_else(|| match &miss.error {
            Some(error) if !self.is_contended() => Err(error.clone()),
            _ => self.timeout_result(),
        })
    }

    /// Waits until no lock from `start` on has a failed release or attempt that may still hold it.
    async fn await_background_releases(&self, start: usize) -> Result<()> {
        let clock = &self.engine.clock;
        let began = clock.now();
        loop {
            let is_unconfirmed =
                |lock: &&Lock| lock.lock_queue().is_ok_and(|lock_queue| lock_queue.contention().is_unconfirmed());
            let Some(lock) = self.locks[start..].iter().find(is_unconfirmed) else { return Ok(()) };
            let error = Error::unavailable("the backend did not confirm the release that must precede a wait")
                .with_advice("check that it is running and reachable")
                .with_lock(lock.name())
                .with_backend(self.engine.kind)
                .with_effect(Effect::Unknown);
            if !lock.should_retry(&error) && !self.engine.is_passing_outage(&error, began).await {
                return Err(error);
            }
            Sleep::new(clock.clone(), CONFIRMATION_INTERVAL).await;
        }
    }

    /// Releases the locks of a failed call. Waits for the releases, so that a program that then exits leaves nothing
    /// behind. The wait has a timeout, in case the server hangs.
    async fn roll_back(&self, held: MultiGuard) {
        let limit = self.engine.operation_timeout();
        let limit = self.remaining().map_or(limit, |remaining| limit.min(remaining.max(GRACE)));
        if let Some(Err(error)) = within(&self.engine.clock, limit, held.release()).await {
            logs::debug!(%error, "rolling back a partial acquire failed; retrying in the background");
        }
    }
}

impl Drop for AcquireAll {
    /// Releases the locks of a cancelled call together.
    fn drop(&mut self) {
        drop(self.take_guards(0));
    }
}

/// Returns whether `name` may be an alias: it looks like a physical name, or like a path that some backends normalize.
fn may_be_alias(name: &str) -> bool {
    let is_number = |part: &str| part.len() >= MIN_KEY_DIGITS;
    let is_hash = |part: &str| part.len() >= MIN_HASH_LENGTH && part.contains(|c: char| c.is_ascii_digit());
    name.contains('\\')
        || name.split('/').any(|part| matches!(part, "" | "."))
        || name.ends_with("==")
        || name.split(|c: char| !c.is_ascii_hexdigit() && c != ',').any(is_number)
        || name.split(|c: char| !c.is_ascii_alphanumeric()).any(is_hash)
}

/// Returns whether the backend uses `name` as a path with a directory, which may be a symbolic link.
fn may_lead_through_link(name: &str, physical: &str) -> bool {
    physical.starts_with('/') && name.rfind('/').is_some_and(|slash| physical.ends_with(&name[slash..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn physical_names_may_be_aliases() {
        let hash = "56lltqosbt6ulghitls4kqeirremo53j";
        let base64 = "a__H_H9kmjf3WHGaL30_9h_RNn+GipsxwkovtbOR9nXFUa9lT++YHfmM7FomA2RoilE23u5yCsImr8ImvgukZ3lQ==";
        for alias in ["ABCDEF0123456789", "00000000,0000002a", "x\\y", "/x", hash, &format!("Job{hash}"), base64] {
            assert!(may_be_alias(alias), "{alias}");
        }
        let long = "the_nightly_report_of_all_customers_2";
        for usual in ["invoice:42", "account/1", long, "550e8400-e29b-41d4-a716-446655440000"] {
            assert!(!may_be_alias(usual), "{usual}");
        }
    }
}
