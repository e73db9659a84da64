//! Detects a nested `pilotman` call that would wait forever for a lock held by an enclosing job (an *outer job*).

use std::cell::LazyCell;
use std::env;
use std::time::Duration;

use pilotman::{ErrorKind, Locks, Primitive, Result};

use super::lock_request::LockRequest;
use crate::backend::Backend;
use crate::exit::Failure;
use crate::platform;

mod hashes;

use hashes::Hashes;

/// The environment variable that lists the locks of outer jobs, each as `guardian:kind:lock:namespace`. `guardian` is a
/// pid, and `kind` is `m`, `r`, `w` or `p` (mutex, read, write or permit). `lock` is a hash of the server and the name,
/// so that the variable reveals neither. `namespace` is a hash of the URL options that select a server, database or
/// account.
pub(crate) const VARIABLE: &str = "PILOTMAN_HELD";

/// Linux refuses to start a program if `NAME=value` and its NUL terminator exceed this size.
const MAX_VARIABLE_BYTES: usize = 128 * 1024;

/// The maximum length of the value of [`VARIABLE`].
const MAX_VALUE_BYTES: usize = MAX_VARIABLE_BYTES - VARIABLE.len() - 2;

/// How long a nested call waits for a read lock that an outer job also holds for reading. A writer that queues between
/// them causes a deadlock, but a short delay may just be a slow server.
const NESTED_READ_TIMEOUT: Duration = Duration::from_secs(2);

/// The message for a refused nested call.
const DEADLOCK_WARNING: &str = "an outer job holds the lock, so waiting for it would deadlock";

/// The message for a refused call from a process that a finished job left behind.
const INHERITED_WARNING: &str = "this process inherited the lock from a job that has ended, so waiting for it would \
                                 deadlock; start that job with --close";

/// A cap on the wait of a nested call.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NestedLimit {
    pub(crate) wait: Duration,
    /// The message to print if the wait times out.
    pub(crate) warning: &'static str,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct OuterHold {
    guardian: u32,
    kind: char,
    lock: u64,
    /// `None` matches any namespace.
    namespace: Option<u64>,
    /// Whether the job has ended. If so, only inherited descriptors still hold the lock.
    has_ended: bool,
}

impl OuterHold {
    fn is_of(&self, lock: u64, namespace: u64) -> bool {
        self.lock == lock && self.namespace.is_none_or(|outer| outer == namespace)
    }
}

/// The locks that outer jobs hold.
#[derive(Debug)]
pub(crate) struct OuterHolds(Vec<OuterHold>);

impl OuterHolds {
    pub(crate) fn from_env() -> Self {
        let variable = env::var(VARIABLE).unwrap_or_default();
        // A process that outlives its job keeps the variable, but no longer descends from the guardian. Ignore such a
        // job's holds, unless this process still has the lock through an inherited descriptor (file backend only).
        let inherited = LazyCell::new(hashes::inherited);
        let mut all: Vec<OuterHold> = variable.split(' ').filter_map(parse).collect();
        all.retain_mut(|held| {
            held.has_ended = !platform::is_descendant_of(held.guardian);
            !held.has_ended || inherited.contains(&held.lock)
        });
        Self(all)
    }

    /// Returns whether this process is a part of the job `name` on this backend.
    pub(crate) fn has_job(&self, name: &str, locks: &Locks, backend: &Backend) -> Result<bool> {
        self.has_lock(name, Primitive::Mutex, locks, backend)
    }

    /// Returns whether a running outer job holds this lock. A read and a write are holds of the same lock.
    pub(crate) fn has_lock(&self, name: &str, primitive: Primitive, locks: &Locks, backend: &Backend) -> Result<bool> {
        if self.0.is_empty() {
            return Ok(false);
        }
        let hashes = Hashes::new(locks, backend)?;
        let spellings = match hashes.of_lock(name, primitive) {
            // Another client may have recorded a name that this one can't lock.
            Err(error) if error.kind() == ErrorKind::InvalidName => return Ok(false),
            spellings => spellings?,
        };
        let lock_kind = |letter: char| if letter == 'r' { 'w' } else { letter };
        let is_same_kind = |held: &&OuterHold| lock_kind(held.kind) == lock_kind(letter(primitive));
        let mut holds = self.0.iter().filter(is_same_kind).filter(|held| !held.has_ended);
        Ok(holds.any(|held| spellings.iter().any(|lock| held.is_of(*lock, hashes.namespace()))))
    }

    /// Returns a cap on the wait if an outer job could block the request.
    pub(crate) fn wait_limit(
        &self,
        request: &LockRequest,
        locks: &Locks,
        backend: &Backend,
    ) -> Result<Option<NestedLimit>> {
        let mut limits = Vec::new();
        if !self.0.is_empty() {
            let hashes = Hashes::new(locks, backend)?;
            let mutex_is_writer = locks.capabilities().mutex_is_writer;
            let normalize = |held: &OuterHold| match held.kind {
                'm' if mutex_is_writer => OuterHold { kind: 'w', ..*held },
                _ => *held,
            };
            let outer = Self(self.0.iter().map(normalize).collect());

            for (name, primitive) in request.locks() {
                let all = hashes.of_lock(name, primitive)?;
                let primitive =
                    if mutex_is_writer && primitive == Primitive::Mutex { Primitive::Write } else { primitive };
                limits.extend(all.into_iter().filter_map(|lock| {
                    let wait = outer.limit_for(lock, hashes.namespace(), primitive)?;
                    let is_inherited = self.0.iter().any(|held| held.lock == lock && held.has_ended);
                    Some(NestedLimit { wait, warning: if is_inherited { INHERITED_WARNING } else { DEADLOCK_WARNING } })
                }));
            }
        }
        Ok(limits.into_iter().min_by_key(|limit| limit.wait))
    }

    fn limit_for(&self, lock: u64, namespace: u64, primitive: Primitive) -> Option<Duration> {
        let count_holds =
            |kinds: &str| self.0.iter().filter(|held| held.is_of(lock, namespace) && kinds.contains(held.kind)).count();
        let is_excluded = match primitive {
            Primitive::Mutex => count_holds("m") > 0,
            // Only a queued writer can block this read. That writer waits for the outer job, which waits for this
            // process, so a long wait means a deadlock.
            Primitive::Read | Primitive::UpgradeableRead if count_holds("r") > 0 => return Some(NESTED_READ_TIMEOUT),
            Primitive::Read | Primitive::UpgradeableRead => count_holds("w") > 0,
            Primitive::Write => count_holds("rw") > 0,
            Primitive::Permit(permits) => count_holds("p") >= permits.get() as usize,
        };
        is_excluded.then_some(Duration::ZERO)
    }

    /// Returns the value of [`VARIABLE`] for the new job: the outer holds plus the requested locks, as many as fit.
    pub(crate) fn variable_for_job(
        mut self,
        request: &LockRequest,
        locks: &Locks,
        backend: &Backend,
    ) -> Result<String> {
        let hashes = Hashes::new(locks, backend)?;
        let guardian = std::process::id();
        let namespace = Some(hashes.namespace());
        for (name, primitive) in request.locks() {
            let held = |lock| OuterHold { guardian, kind: letter(primitive), lock, namespace, has_ended: false };
            self.0.extend(hashes.of_lock(name, primitive)?.into_iter().map(held));
        }

        let entry = |OuterHold { guardian, kind, lock, namespace, .. }| match namespace {
            Some(namespace) => format!("{guardian}:{kind}:{lock:016x}:{namespace:016x}"),
            None => format!("{guardian}:{kind}:{lock:016x}"),
        };
        let mut value = self.0.into_iter().map(entry).collect::<Vec<_>>().join(" ");
        if let Some(start) = value.get(..=MAX_VALUE_BYTES) {
            value.truncate(start.rfind(' ').unwrap_or(0));
        }
        Ok(value)
    }
}

/// Fails if the locks' names or owner ids wouldn't fit into the job's variables, so that the job couldn't start.
pub(crate) fn check_size(request: &LockRequest) -> Result<(), Failure> {
    // Each owner id has 12 digits, and each item is followed by a comma or the terminator.
    const MAX_LOCKS: usize = (MAX_VARIABLE_BYTES - "PILOTMAN_OWNER=".len()) / 13;
    const MAX_NAME_BYTES: usize = MAX_VARIABLE_BYTES - "PILOTMAN_NAME=".len() - 1;
    let locks = request.locks();
    let count = locks.iter().map(|(name, _)| name).collect::<std::collections::BTreeSet<_>>().len();
    let bytes = locks.iter().map(|(name, _)| name.len() + 1).sum::<usize>().saturating_sub(1);
    let (amount, limit, variable) = if count > MAX_LOCKS {
        (format!("{count} names"), MAX_LOCKS, "PILOTMAN_OWNER")
    } else if bytes > MAX_NAME_BYTES && count > 1 {
        (format!("{bytes} bytes of names"), MAX_NAME_BYTES, "PILOTMAN_NAME")
    } else {
        return Ok(());
    };
    Err(Failure::usage(format!(
        "--all has {amount}, but the limit is {limit}, because the job's variable {variable} can't hold more; split \
         the names among nested calls"
    )))
}

fn parse(entry: &str) -> Option<OuterHold> {
    let mut parts = entry.split(':');
    let guardian = parts.next()?;
    let kind = parts.next()?;
    let lock = parts.next()?;
    Some(OuterHold {
        guardian: guardian.parse().ok()?,
        kind: kind.chars().next()?,
        lock: u64::from_str_radix(lock, 16).ok()?,
        namespace: parts.next().and_then(|namespace| u64::from_str_radix(namespace, 16).ok()),
        has_ended: false,
    })
}

const fn letter(primitive: Primitive) -> char {
    match primitive {
        Primitive::Mutex => 'm',
        Primitive::Read | Primitive::UpgradeableRead => 'r',
        Primitive::Write => 'w',
        Primitive::Permit(_) => 'p',
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU32;

    use super::*;

    #[test]
    fn only_conflicting_outer_holds_limit_wait() {
        let held = |entries: &str| OuterHolds(entries.split(' ').filter_map(parse).collect());
        let permits = |count| Primitive::Permit(NonZeroU32::new(count).unwrap());
        let no_wait = Some(Duration::ZERO);
        for (entries, primitive, limit) in [
            ("7:m:2a", Primitive::Mutex, no_wait),
            ("7:m:2a:1", Primitive::Mutex, no_wait),
            ("7:m:2a:2", Primitive::Mutex, None),
            ("7:m:2b", Primitive::Mutex, None),
            ("7:m:2a", Primitive::Read, None),
            ("7:r:2a", Primitive::Read, Some(NESTED_READ_TIMEOUT)),
            ("7:r:2a", Primitive::Write, no_wait),
            ("7:w:2a", Primitive::Read, no_wait),
            ("7:p:2a", permits(2), None),
            ("7:p:2a 9:p:2a", permits(2), no_wait),
            ("nonsense 7:m :: 7:m:x", Primitive::Mutex, None),
        ] {
            assert_eq!(held(entries).limit_for(0x2a, 1, primitive), limit, "{entries} {primitive:?}");
        }
    }
}
