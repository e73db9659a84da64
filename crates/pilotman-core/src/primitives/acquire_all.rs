//! Acquires several mutexes within one time limit: all or none.
//!
//! Acquiring in byte order of the names prevents deadlocks, provided that each lock has only one name. On some backends
//! a lock has aliases: its physical name, its name in a different letter case, or another spelling of its path. If a
//! name may be an alias, the call never waits while holding a lock. Instead, when it finds a lock taken, it releases
//! everything, waits for that lock, and then tries the others without waiting.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use super::all::MultiGuard;
use super::guard::Guard;
use super::lock::Mutex;
use crate::clock::{Sleep, Time};
use crate::engine::select::within;
use crate::engine::{Engine, Wait};
use crate::{Error, ErrorKind, Locks, Result};

/// How far an attempt or a rollback (releasing the locks acquired so far) may overrun the timeout.
const GRACE: Duration = Duration::from_millis(20);
/// The initial and the maximum backoff before the call starts over.
const INITIAL_PAUSE: Duration = Duration::from_millis(1);
const MAX_PAUSE: Duration = Duration::from_millis(200);
/// A sequence of this many hexadecimal digits may be a numeric lock key.
const MIN_KEY_DIGITS: usize = 16;
/// A sequence of this many letters and digits may be a hash.
const MIN_HASH_LENGTH: usize = 32;

pub(crate) async fn acquire_all<I>(locks: &Locks, names: I, wait: Wait) -> Result<Option<MultiGuard>>
where
    I: IntoIterator + Send,
    I::Item: AsRef<str>,
{
    let names: BTreeSet<String> = names.into_iter().map(|name| name.as_ref().to_owned()).collect();
    let engine = locks.engine().clone();
    let started = engine.clock.now();
    let mut call =
        AcquireAll { engine, wait, started, mutexes: Vec::new(), held: MultiGuard::new(), is_contended: false };
    let may_have_aliases = call.prepare(locks, names)?;
    let acquired = match may_have_aliases {
        true => call.acquire_with_rollback().await,
        false => call.acquire_in_order().await,
    };
    // An earlier lock may have been lost during the wait for a later one.
    let acquired = acquired.and_then(|has_all| call.held.ensure_held().map(|()| has_all));
    if let Ok(true) = acquired {
        return Ok(Some(call.held));
    }
    call.roll_back().await;
    acquired.map(|_| None)
}

/// The state of one `acquire_all` call.
struct AcquireAll {
    engine: Arc<Engine>,
    wait: Wait,
    started: Time,
    mutexes: Vec<Mutex>,
    held: MultiGuard,
    /// Whether a timeout would be due to contention, as opposed to an outage.
    is_contended: bool,
}

impl AcquireAll {
    /// Creates one mutex per distinct lock, in name order. Returns whether any name may be an alias.
    fn prepare(&mut self, locks: &Locks, names: BTreeSet<String>) -> Result<bool> {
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
            let mutex = locks.mutex(&name);
            // Report invalid names before acquiring anything.
            mutex.prepare()?;
            if count > 1 {
                let physical = mutex.physical_name()?;
                may_have_aliases |= self.engine.capabilities.may_ignore_case && physical != physical.to_lowercase();
                may_have_aliases |= may_lead_through_link(&name, &physical);
                if !physical_names.insert(physical) {
                    continue;
                }
            }
            self.mutexes.push(mutex);
        }
        self.mutexes.sort_by(|one, other| one.name().cmp(other.name()));
        Ok(self.mutexes.len() > 1 && (may_have_aliases || self.mutexes.len() < count))
    }

    /// Returns the remaining time, or `None` if there is no limit.
    fn remaining(&self) -> Option<Duration> {
        self.remaining_with_grace(Duration::ZERO)
    }

    fn remaining_with_grace(&self, grace: Duration) -> Option<Duration> {
        match self.wait {
            Wait::For(limit) => {
                Some(limit.saturating_add(grace).saturating_sub(self.engine.clock.now().since(self.started)))
            }
            Wait::No | Wait::Forever => None,
        }
    }

    /// Acquires one of the mutexes. Returns `false` if someone else holds it.
    async fn acquire(&mut self, index: usize, wait: Wait) -> Result<bool> {
        // If more than half the time is left, waiting for the earlier locks is not the main cause of a later timeout.
        // So forget that they were contended.
        if matches!(self.wait, Wait::For(limit) if self.remaining() > Some(limit / 2)) {
            self.is_contended = false;
        }
        let mutex = &self.mutexes[index];
        let acquired = match (self.remaining(), wait) {
            // Try once even after the timeout, to learn whether the lock is taken. A local backend answers immediately.
            (Some(Duration::ZERO), _) | (Some(_), Wait::No) => {
                let remaining = self.remaining_with_grace(GRACE).unwrap_or_default();
                match within(&self.engine.clock, remaining, mutex.acquire_ownership(Wait::No)).await {
                    Some(acquired) => acquired,
                    None => return self.timeout_result(),
                }
            }
            (Some(remaining), _) => mutex.acquire_ownership(Wait::For(remaining)).await,
            (None, wait) => mutex.acquire_ownership(wait).await,
        };
        self.is_contended |= matches!(acquired, Ok(None)) || mutex.was_contended_since(self.started);
        match acquired {
            Ok(Some(ownership)) => {
                self.held.push(Guard(ownership));
                Ok(true)
            }
            Ok(None) => Ok(false),
            // There was no time left for a reply. If contention used up the time, don't report an outage.
            Err(error) if error.kind() == ErrorKind::Unavailable && self.remaining() == Some(Duration::ZERO) => {
                if self.is_contended && self.engine.adapter.has_outages { Ok(false) } else { Err(error) }
            }
            Err(error) => Err(error),
        }
    }

    fn timeout_result(&self) -> Result<bool> {
        if self.is_contended {
            return Ok(false);
        }
        Err(Error::unavailable("the backend did not grant all the locks before the timeout")
            .with_advice("use a longer timeout")
            .with_backend(self.engine.kind))
    }

    async fn acquire_in_order(&mut self) -> Result<bool> {
        for index in 0..self.mutexes.len() {
            if !self.acquire(index, self.wait).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn acquire_with_rollback(&mut self) -> Result<bool> {
        let (mut awaited_index, mut pause) = (0, INITIAL_PAUSE);
        'restart: loop {
            if !self.acquire(awaited_index, self.wait).await? {
                return Ok(false);
            }
            for index in (0..self.mutexes.len()).filter(|index| *index != awaited_index) {
                let acquired = self.acquire(index, Wait::No).await;
                let can_wait = self.wait != Wait::No && self.remaining() != Some(Duration::ZERO);
                match acquired {
                    Ok(true) => continue,
                    Ok(false) if can_wait => {}
                    Err(error) if can_wait && self.mutexes[index].should_retry(&error) => {}
                    // A wait outlasts a split vote or a quarantine.
                    Err(error) if can_wait && error.kind() == ErrorKind::NoQuorum => {}
                    failed => return failed,
                }
                self.roll_back().await;
                awaited_index = index;
                // Back off with jitter to avoid a livelock between two calls.
                let jitter = Duration::from_nanos(self.engine.random.next() % pause.as_nanos() as u64);
                Sleep::new(self.engine.clock.clone(), jitter.min(self.remaining().unwrap_or(jitter))).await;
                pause = (pause * 2).min(MAX_PAUSE);
                continue 'restart;
            }
            self.held.sort();
            return Ok(true);
        }
    }

    /// Releases the locks acquired so far. Waits for the releases, so that a program that then exits leaves nothing
    /// behind. The wait has a timeout, in case the server hangs.
    async fn roll_back(&mut self) {
        let limit = self.engine.operation_timeout();
        let limit = self.remaining().map_or(limit, |remaining| limit.min(remaining.max(GRACE)));
        let held = std::mem::replace(&mut self.held, MultiGuard::new());
        if let Some(Err(error)) = within(&self.engine.clock, limit, held.release()).await {
            tracing::debug!(%error, "rolling back a partial acquire failed; retrying in the background");
        }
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
