//! Acquires several mutexes within one time limit: all or none.
//!
//! They are acquired in the order of their names' bytes, so that two calls never wait for each other. That holds as long
//! as each lock has one name. Some backends give a lock several: the hash or the number that others have it under, or a
//! path with other slashes. A call with such a name never waits while it holds anything: it releases what it has, waits
//! for the lock that was taken, and begins anew with that one.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use super::all::MultiGuard;
use super::guard::Guard;
use super::lock::Mutex;
use crate::backend::operation_limit;
use crate::clock::{Sleep, Time};
use crate::engine::select::within;
use crate::engine::{Engine, Wait};
use crate::{Error, ErrorKind, Locks, Result};

/// An attempt, or the release of what was acquired in vain, may end this much after the time limit.
const GRACE: Duration = Duration::from_millis(20);
/// The longest pause after the first attempt in vain, and after many.
const FIRST_PAUSE: Duration = Duration::from_millis(1);
const LONGEST_PAUSE: Duration = Duration::from_millis(200);
/// A name with as many hexadecimal digits in a row may be the number of a lock.
const HEX_DIGITS: usize = 16;
/// A name with as many letters and digits in a row may end with a hash.
const HASH_CHARS: usize = 32;

pub(crate) async fn acquire_all<I>(locks: &Locks, names: I, wait: Wait) -> Result<Option<MultiGuard>>
where
    I: IntoIterator + Send,
    I::Item: AsRef<str>,
{
    let names: BTreeSet<String> = names.into_iter().map(|name| name.as_ref().to_owned()).collect();
    let engine = locks.engine().clone();
    let since = engine.clock.now();
    let mut call = Call { engine, wait, since, mutexes: Vec::new(), held: MultiGuard::new(), is_contended: false };
    let has_aliases = call.prepare(locks, names)?;
    let acquired = match has_aliases {
        true => call.acquire_without_waiting_while_holding().await,
        false => call.acquire_in_order().await,
    };
    // While one was waited for, another one may have been lost.
    let acquired = acquired.and_then(|all| call.held.ensure_held().map(|()| all));
    if let Ok(true) = acquired {
        return Ok(Some(call.held));
    }
    call.release().await;
    acquired.map(|_| None)
}

/// One call, and what it has acquired so far.
struct Call {
    engine: Arc<Engine>,
    wait: Wait,
    since: Time,
    mutexes: Vec<Mutex>,
    held: MultiGuard,
    /// Others were known to have one of the locks.
    is_contended: bool,
}

impl Call {
    /// Makes one mutex of each lock, in the order of the names. Returns whether a lock may have other names, too.
    fn prepare(&mut self, from: &Locks, names: BTreeSet<String>) -> Result<bool> {
        if names.is_empty() {
            return Err(Error::misconfigured("no names were given, so there is nothing to acquire")
                .with_backend(self.engine.kind));
        }
        let (count, has_alias) = (names.len(), names.iter().any(|name| may_be_alias(name)));
        let mut locks = HashSet::new();
        for name in names {
            let mutex = from.mutex(&name);
            // A name that can't be locked is told before the first one is.
            mutex.prepare()?;
            if count == 1 || locks.insert(mutex.physical_name()?) {
                self.mutexes.push(mutex);
            }
        }
        Ok(self.mutexes.len() > 1 && (has_alias || self.mutexes.len() < count))
    }

    /// The time that is left of the limit; `None` if there is no limit.
    fn rest(&self) -> Option<Duration> {
        self.rest_with(Duration::ZERO)
    }

    fn rest_with(&self, grace: Duration) -> Option<Duration> {
        match self.wait {
            Wait::For(limit) => Some((limit + grace).saturating_sub(self.engine.clock.now().since(self.since))),
            Wait::No | Wait::Forever => None,
        }
    }

    /// Acquires one of the mutexes. `false`: others have it.
    async fn acquire(&mut self, at: usize, wait: Wait) -> Result<bool> {
        let mutex = &self.mutexes[at];
        let acquired = match (self.rest(), wait) {
            // Also when the time is over: whether others have the lock is to be heard, and a local backend tells at once.
            (Some(Duration::ZERO), _) | (Some(_), Wait::No) => {
                let rest = self.rest_with(GRACE).unwrap_or_default();
                match within(&self.engine.clock, rest, mutex.ownership(Wait::No)).await {
                    Some(acquired) => acquired,
                    None => return self.time_is_over(),
                }
            }
            (Some(rest), _) => mutex.ownership(Wait::For(rest)).await,
            (None, wait) => mutex.ownership(wait).await,
        };
        self.is_contended |= matches!(acquired, Ok(None)) || mutex.was_contended_since(self.since);
        match acquired {
            Ok(Some(ownership)) => {
                self.held.push(Guard(ownership));
                Ok(true)
            }
            Ok(None) => Ok(false),
            // Too little time was left to hear of this one. The call has heard of others.
            Err(error) if error.kind() == ErrorKind::Unavailable && self.rest() == Some(Duration::ZERO) => {
                if self.is_contended { Ok(false) } else { Err(error) }
            }
            Err(error) => Err(error),
        }
    }

    fn time_is_over(&self) -> Result<bool> {
        if self.is_contended {
            return Ok(false);
        }
        Err(Error::unavailable("the backend took longer to grant the locks than the time limit allows")
            .with_advice("wait longer")
            .with_backend(self.engine.kind))
    }

    async fn acquire_in_order(&mut self) -> Result<bool> {
        for at in 0..self.mutexes.len() {
            if !self.acquire(at, self.wait).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn acquire_without_waiting_while_holding(&mut self) -> Result<bool> {
        let (mut first, mut pause) = (0, FIRST_PAUSE);
        'anew: loop {
            if !self.acquire(first, self.wait).await? {
                return Ok(false);
            }
            for at in (0..self.mutexes.len()).filter(|at| *at != first) {
                if self.acquire(at, Wait::No).await? {
                    continue;
                }
                if self.wait == Wait::No || self.rest() == Some(Duration::ZERO) {
                    return Ok(false);
                }
                self.release().await;
                first = at;
                // Two calls that want the same locks must not take them from each other again and again.
                let jitter = self.engine.random.next() % pause.as_nanos() as u64;
                Sleep::new(self.engine.clock.clone(), Duration::from_nanos(jitter)).await;
                pause = (pause * 2).min(LONGEST_PAUSE);
                continue 'anew;
            }
            self.held.sort();
            return Ok(true);
        }
    }

    /// Releases what was acquired, before the caller hears that it can't have all: who then ends the process leaves nothing
    /// behind. A server that hangs holds up nobody.
    async fn release(&mut self) {
        let limit = operation_limit(None);
        let limit = self.rest().map_or(limit, |rest| limit.min(rest.max(GRACE)));
        let held = std::mem::replace(&mut self.held, MultiGuard::new());
        if let Some(Err(error)) = within(&self.engine.clock, limit, held.release()).await {
            tracing::debug!(%error, "locks that were acquired in vain are released in the background");
        }
    }
}

/// Whether a lock may have this name beside another one: the name looks like what backends make of names, or has slashes
/// that some of them read in another way.
fn may_be_alias(name: &str) -> bool {
    let is_number = |part: &str| part.len() >= HEX_DIGITS;
    let is_hash = |part: &str| part.len() >= HASH_CHARS && part.contains(|c: char| c.is_ascii_digit());
    name.contains('\\')
        || name.starts_with('/')
        || name.ends_with("==")
        || name.split(|c: char| !c.is_ascii_hexdigit() && c != ',').any(is_number)
        || name.split(|c: char| !c.is_ascii_alphanumeric()).any(is_hash)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_that_backends_make_may_be_aliases() {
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
