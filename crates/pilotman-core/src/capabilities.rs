//! What a backend can do. The conformance suite has cases for each capability that a backend claims.

use std::time::Duration;

use crate::backend::Tuning;
use crate::{Primitive, Target};

/// When a backend issues fencing tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
#[non_exhaustive]
pub enum Fencing {
    /// Never.
    #[default]
    None,
    /// On request, because a token costs an additional request or write.
    OnRequest,
    /// With every hold, because a token costs nothing extra.
    Always,
}

/// How a backend waits for a lock that others hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
#[non_exhaustive]
pub enum Waiting {
    /// Waiters join a queue of the backend.
    Queue,
    /// The backend reports when another attempt is worthwhile.
    Watch,
    /// The engine repeats attempts, with back-off and jitter.
    #[default]
    Poll,
}

/// The bounds of a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct LeaseBounds {
    /// The shortest lease.
    pub min: Duration,
    /// The longest lease.
    pub max: Duration,
    /// The lease used when a lock's options don't set one. `None` means that such holds don't expire.
    pub default: Option<Duration>,
}

impl LeaseBounds {
    /// Leases from `min` to `max`, with this default.
    pub const fn new(min: Duration, max: Duration, default: Option<Duration>) -> Self {
        Self { min, max, default }
    }
}

/// What a backend can do, as it is configured. [`Locks::capabilities`](crate::Locks::capabilities) returns it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Capabilities {
    /// [`Primitive::Mutex`].
    pub mutex: bool,
    /// [`Primitive::Read`] and [`Primitive::Write`].
    pub rw_lock: bool,
    /// [`Primitive::UpgradeableRead`].
    pub upgradeable: bool,
    /// [`Primitive::Permit`].
    pub semaphore: bool,
    /// A waiting writer keeps new readers out.
    pub writer_preference: bool,
    /// Waiters in different processes get the lock in arrival order. On database sessions, that holds while a process
    /// waits for at most `max-waiting` names, and keeps few locks that it has waited for.
    pub fifo: bool,
    /// When the backend issues fencing tokens.
    pub fencing: Fencing,
    /// A sentence for the docs that says when tokens keep increasing, for example across a restart.
    pub fencing_scope: &'static str,
    /// How the backend waits for a lock.
    pub waiting: Waiting,
    /// Waiters keep their place in the backend's queue, but get no notification, so they poll for their turn.
    pub polls_queue: bool,
    /// Renewals and releases need the program's runtime, because the backend uses the program's connections. A hold is
    /// lost if that runtime is blocked until the deadline. Close the locks before the runtime ends.
    pub needs_runtime: bool,
    /// The allowed lease durations, or `None` if holds don't expire.
    pub lease: Option<LeaseBounds>,
    /// A hold can be lost while its process is running, and the guard reports the loss.
    pub loss: bool,
    /// Locks work across processes.
    pub cross_process: bool,
    /// The maximum delay before a dead holder's lock is freed. It is measured from lease expiry, or from the process's
    /// death if there is no lease.
    pub frees_dead_holder_within: Duration,
    /// [`Locks::inspect`](crate::Locks::inspect) returns holders.
    pub inspect: bool,
    /// [`Locks::list`](crate::Locks::list) lists locks. This is false if that depends on the server's
    /// settings, as on MySQL. The call then works where it can, and otherwise fails with `Unsupported`.
    pub list: bool,
    /// [`Locks::force_release`](crate::Locks::force_release) breaks a hold.
    pub force_release: bool,
    /// A force release ends the holder's database session, and with it all other holds of that session.
    pub force_release_ends_session: bool,
    /// The backend can store records, which elections and scheduled jobs need.
    pub records: bool,
    /// [`Locks::prune`](crate::Locks::prune) removes what unused locks leave behind.
    pub prune: bool,
    /// A mutex can stay held without a process: see [`Guard::detach`](crate::Guard::detach).
    pub detach: bool,
    /// Locks can be named by their [physical names](crate::Name::physical).
    pub physical_names: bool,
    /// Physical names that differ only in case might refer to the same lock, so acquiring locks in sorted order doesn't
    /// rule out a deadlock. [`Locks::acquire_all`](crate::Locks::acquire_all) therefore holds no lock while it waits if
    /// any of the physical names has upper-case letters.
    pub may_ignore_case: bool,
    /// The locks are on this machine, and need no server.
    pub local: bool,
    /// A mutex is the write side of the reader-writer lock with the same physical name.
    pub mutex_is_writer: bool,
    /// One sentence on anything that has not been verified against a real server.
    pub unverified: Option<&'static str>,
}

impl Capabilities {
    /// Backends start from their extensions, so that the two agree.
    pub(crate) const NONE: Self = Self {
        mutex: false,
        rw_lock: false,
        upgradeable: false,
        semaphore: false,
        writer_preference: false,
        fifo: false,
        fencing: Fencing::None,
        fencing_scope: "",
        waiting: Waiting::Poll,
        polls_queue: false,
        needs_runtime: false,
        lease: None,
        loss: false,
        cross_process: false,
        frees_dead_holder_within: Duration::ZERO,
        inspect: false,
        list: false,
        force_release: false,
        force_release_ends_session: false,
        records: false,
        prune: false,
        detach: false,
        physical_names: false,
        may_ignore_case: false,
        local: false,
        mutex_is_writer: false,
        unverified: None,
    };

    /// Returns whether the backend has this primitive.
    pub fn supports(&self, primitive: Primitive) -> bool {
        match primitive {
            Primitive::Mutex => self.mutex,
            Primitive::Read | Primitive::Write => self.rw_lock,
            Primitive::UpgradeableRead => self.upgradeable,
            Primitive::Permit(_) => self.semaphore,
        }
    }

    /// Returns each capability with its name, and whether the backend claims it. The conformance suite uses this list.
    pub fn claims(&self) -> Vec<(&'static str, bool)> {
        vec![
            ("mutex", self.mutex),
            ("rw_lock", self.rw_lock),
            ("upgradeable", self.upgradeable),
            ("semaphore", self.semaphore),
            ("writer_preference", self.writer_preference),
            ("fifo", self.fifo),
            ("fencing", self.fencing != Fencing::None),
            ("lease", self.lease.is_some()),
            ("loss", self.loss),
            ("cross_process", self.cross_process),
            ("inspect", self.inspect),
            ("list", self.list),
            ("force_release", self.force_release),
            ("records", self.records),
            ("physical_names", self.physical_names),
            ("prune", self.prune),
        ]
    }

    /// Fails if `name` is a physical name and the backend doesn't support physical names.
    pub(crate) fn check_name(&self, name: &crate::Name) -> crate::Result<()> {
        if name.is_physical() && !self.physical_names {
            Err(crate::Error::unsupported("this backend doesn't support physical names")
                .with_advice("use the lock's logical name"))
        } else {
            Ok(())
        }
    }

    /// Fails if the backend has leases, and `lease` is outside their bounds.
    pub(crate) fn check_lease_bounds(&self, tuning: &Tuning, lease: Option<Duration>) -> crate::Result<()> {
        let Some((lease, bounds)) = lease.zip(self.lease) else { return Ok(()) };
        if (bounds.min..=bounds.max).contains(&lease) {
            return Ok(());
        }

        let [wanted, min, max] = [lease, bounds.min, bounds.max].map(crate::error::spell_duration);
        let message = format!("a lease of {wanted} is outside the allowed range of {min} to {max}");
        let error = crate::Error::misconfigured(message);
        Err(match tuning.long_lease_advice {
            Some(advice) if lease > bounds.max => error.with_advice(advice),
            _ => error,
        })
    }

    /// Checks a target and its options before anything is sent.
    pub(crate) fn check(&self, tuning: &Tuning, target: &Target, options: &crate::LockOptions) -> crate::Result<()> {
        use crate::Error;
        self.check_name(&target.name)?;
        if !self.supports(target.primitive) {
            let error = Error::unsupported(format!("this backend doesn't support {} locks", target.primitive));
            return Err(match target.primitive {
                Primitive::UpgradeableRead => error.with_advice("take the write lock instead"),
                _ => error.with_advice(tuning.way_out.unwrap_or("use a mutex, or another backend")),
            });
        }
        if options.token && self.fencing == Fencing::None {
            return Err(Error::unsupported("this backend doesn't support fencing tokens"));
        }
        self.check_lease_bounds(tuning, options.lease)?;
        match (self.lease, options.lease) {
            (None, Some(_)) => Err(Error::unsupported("this backend's locks don't expire, so a lease can't be set")
                .with_advice("remove the lease, or limit the hold time with hold_at_most")),
            _ if options.hold_at_most.is_some_and(|limit| limit.is_zero()) => {
                Err(Error::misconfigured("hold-at-most is zero, so the lock could never be held"))
            }
            _ if options.operation_timeout.is_some_and(|timeout| timeout.is_zero()) => {
                Err(Error::misconfigured("the operation timeout must be greater than zero"))
            }
            _ if options.retry.is_some_and(|retry| retry.is_zero()) => {
                Err(Error::misconfigured("the retry interval must be greater than zero"))
            }
            _ => Ok(()),
        }
    }
}
