//! Finds the locks of a name: its mutex, its reader-writer lock and its semaphore.

use std::num::NonZeroU32;

use pilotman::backend::Inspection;
use pilotman::blocking::Locks;
use pilotman::pilotman_core::backend::Inspect;
use pilotman::unstable::LocksExt;
use pilotman::{Error, ErrorKind, Primitive, Result};

use crate::args::Kind;

/// Selects a semaphore whose size is unknown. Backends show and break its holders whatever the size.
pub(crate) const ANY_PERMIT: Primitive = Primitive::Permit(NonZeroU32::MIN);

/// The locks of one name. Each holder is in only one of them.
pub(crate) struct Kinds {
    /// The lock that the options select, which is the mutex by default. Some backends add the other kinds' holders.
    pub(crate) selected: Inspection,
    /// The other kinds that have a holder or a waiter.
    pub(crate) others: Vec<(Primitive, Inspection)>,
    /// Why a kind is unknown. That is no failure of the command: an account may have rights only for mutexes.
    pub(crate) errors: Vec<(Primitive, Error)>,
}

impl Kinds {
    /// Inspects the lock that `kind` selects. Without an option, also inspects the other kinds.
    pub(crate) fn inspect(locks: &Locks, name: &str, kind: Kind) -> Result<Self> {
        let selected = locks.inspect(name, kind.primitive());
        let shows_all_kinds = locks.as_async().backend().extensions().inspect.is_some_and(Inspect::shows_all_kinds);
        // As another kind, a physical name can cover unrelated locks.
        if kind.primitive() != Primitive::Mutex || kind.physical || shows_all_kinds {
            return Ok(Self::only(selected?));
        }

        // A kind without a physical name can't exist under this name.
        let physical = |primitive| locks.physical_name(name, primitive).ok();
        let (sharing, separate): (Vec<_>, Vec<_>) = [Primitive::Write, ANY_PERMIT]
            .into_iter()
            .filter(|other| locks.capabilities().supports(*other) && physical(*other).is_some())
            .partition(|other| physical(*other) == physical(Primitive::Mutex));

        // The mutex's inspection has shown all holders of its physical name, unless the backend has refused it.
        let mut kinds = match selected {
            Ok(mutex) => Self::only(mutex),
            Err(error) if error.kind() == ErrorKind::Misconfigured => {
                Self::in_place_of_mutex(locks, name, &sharing).ok_or(error)?
            }
            Err(error) => return Err(error),
        };

        // One at a time, so that one connection is enough.
        for other in separate {
            match locks.inspect(name, other) {
                Ok(lock) => kinds.others.extend(is_in_use(&lock).then_some((other, lock))),
                Err(error) => kinds.errors.push((other, error)),
            }
        }
        Ok(kinds)
    }

    fn only(selected: Inspection) -> Self {
        Self { selected, others: Vec::new(), errors: Vec::new() }
    }

    /// Looks for a lock that occupies the mutex's key, as a semaphore in the layout of .NET does on Redis.
    fn in_place_of_mutex(locks: &Locks, name: &str, sharing: &[Primitive]) -> Option<Self> {
        // The caller reports the mutex's error instead of these.
        let in_use = |other: &Primitive| Some((*other, locks.inspect(name, *other).ok().filter(is_in_use)?));
        let (other, lock) = sharing.iter().find_map(in_use)?;
        let mut mutex = Inspection::default();
        mutex.physical.clone_from(&lock.physical);
        Some(Self { others: vec![(other, lock)], ..Self::only(mutex) })
    }
}

pub(crate) fn is_in_use(lock: &Inspection) -> bool {
    !lock.holders.is_empty() || lock.waiters.is_some_and(|count| count > 0)
}

/// Returns the kind of lock that `primitive` belongs to.
pub(crate) fn kind_name(primitive: Primitive) -> &'static str {
    match primitive {
        Primitive::Mutex => "mutex",
        Primitive::Read | Primitive::UpgradeableRead | Primitive::Write => "reader-writer lock",
        Primitive::Permit(_) => "semaphore",
    }
}
