//! Mutexes, semaphores, and what they have in common.

use std::fmt;
use std::future::Future;
use std::num::NonZeroU32;
use std::ops::Deref;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use super::fenced::Fenced;
use super::guard::{Guard, Held};
use crate::backend::BackendError;
use crate::clock::Time;
use crate::engine::{Arrival, Engine, LockQueue, Ownership, Wait};
use crate::{Error, ErrorKind, Fencing, LockOptions, Name, Primitive, Result, Target};

/// A named lock of any primitive. Clones are cheap and refer to the same lock.
///
/// Locks are **not re-entrant**: a task that acquires a mutex twice waits for itself. Waiters of one process that use
/// equal options get the lock in arrival order.
///
/// ```
/// # use pilotman_core as pilotman;
/// # async fn example() -> pilotman::Result<()> {
/// # let locks = pilotman::Locks::memory();
/// let mutex = locks.mutex("invoice:42");
/// let guard = mutex.acquire().await?;
///
/// // A single attempt returns `None` while the lock is taken.
/// assert!(mutex.try_acquire().await?.is_none());
/// drop(guard); // releases the lock
/// # Ok(())
/// # }
/// # pollster::block_on(example()).unwrap();
/// ```
#[derive(Clone)]
pub struct Lock {
    engine: Arc<Engine>,
    /// `Err` if the name or the number of permits is invalid. Each acquire then returns that error.
    target: Result<Target>,
    options: LockOptions,
    lock_queue: OnceLock<Result<Arc<LockQueue>>>,
}

impl Lock {
    pub(crate) fn new(
        engine: &Arc<Engine>,
        options: &LockOptions,
        name: Result<Name>,
        primitive: Result<Primitive>,
    ) -> Self {
        let target = name.and_then(|name| match primitive {
            Ok(primitive) => Ok(Target { name, primitive }),
            Err(error) => Err(error.with_lock(name.as_str()).with_backend(engine.kind)),
        });
        Self { engine: engine.clone(), target, options: options.clone(), lock_queue: OnceLock::new() }
    }

    /// The name.
    pub fn name(&self) -> &str {
        match &self.target {
            Ok(target) => target.name.as_str(),
            Err(error) => error.lock().unwrap_or_default(),
        }
    }

    /// Returns a copy with modified options.
    pub(crate) fn with_options(&self, change: impl FnOnce(&mut LockOptions)) -> Self {
        let mut options = self.options.clone();
        change(&mut options);
        Self { engine: self.engine.clone(), target: self.target.clone(), options, lock_queue: OnceLock::new() }
    }

    /// Sets how long a hold lasts unless it is renewed. Renewal is automatic while the guard lives. A short lease frees
    /// a dead process's locks sooner, but a brief outage can then cause the lock to be lost. The default depends on the
    /// backend, and is usually 30 s. On backends without leases, setting a lease makes the acquire fail.
    ///
    /// A hold survives only an outage that is much shorter than its lease: see "Choose the lease" in the manual
    /// (`docs/leases.md`).
    #[must_use]
    pub fn lease(self, lease: Duration) -> Self {
        self.with_options(|options| options.lease = Some(lease))
    }

    /// Sets the longest pause between attempts on backends that poll. The default depends on the backend.
    #[must_use]
    pub fn retry(self, pause: Duration) -> Self {
        self.with_options(|options| options.retry = Some(pause))
    }

    /// Limits how long a holder may keep the lock. After that time the hold is lost for the reason
    /// [`HoldLimit`](crate::LossReason::HoldLimit), and the lock is released. There is no limit by default.
    #[must_use]
    pub fn hold_at_most(self, limit: Duration) -> Self {
        self.with_options(|options| options.hold_at_most = Some(limit))
    }

    /// Retries an unreachable backend until the acquire times out, instead of failing with `Unavailable`. Use this in
    /// programs that may start before their server does. On MySQL, it also outlasts a primary that has become
    /// read-only, as in a failover.
    #[must_use]
    pub fn retry_unreachable(self) -> Self {
        self.with_options(|options| options.retry_unreachable = true)
    }

    /// Acquires without a fencing token, so that [`Guard::token`] returns `None`. This saves work on the Redis and
    /// Redlock backends, which create a token for every hold by default. [`Self::fenced`] overrides this setting.
    #[must_use]
    pub fn without_token(self) -> Self {
        self.with_options(|options| options.without_token = true)
    }

    /// Returns the time limit for reading or writing a record of this lock. It doesn't depend on the lease.
    pub(crate) fn record_timeout(&self) -> Duration {
        let setting = self.options.operation_timeout.unwrap_or_else(|| self.engine.operation_timeout());
        crate::backend::operation_timeout(Some(setting), None)
    }

    /// Returns how long a call without a deadline waits for the program's pool.
    pub(crate) fn patience(&self) -> Duration {
        self.engine.patience(self.options.lease)
    }

    /// Returns the time limit for one request about this lock.
    pub(super) fn operation_timeout(&self) -> Duration {
        self.lock_queue().map_or_else(|_| self.engine.operation_timeout(), |queue| queue.spec.operation_timeout())
    }

    pub(crate) fn engine(&self) -> &Arc<Engine> {
        &self.engine
    }

    pub(crate) fn target(&self) -> Result<&Target> {
        self.target.as_ref().map_err(Error::clone)
    }

    /// Fails if `guard` belongs to a different lock.
    pub(crate) fn check_guard(&self, guard: &Guard) -> Result<()> {
        let lock_queue = guard.0.hold().lock_queue();
        if Arc::ptr_eq(guard.0.hold().engine(), &self.engine) && lock_queue.spec.target == *self.target()? {
            Ok(())
        } else {
            Err(Error::misconfigured(format!(
                "the guard belongs to another lock, '{}'",
                crate::error::printable_name(guard.name())
            ))
            .with_advice("pass a guard for the mutex with this name, acquired through the same Locks")
            .with_lock(self.name()))
        }
    }

    pub(crate) fn lock_queue(&self) -> Result<&Arc<LockQueue>> {
        let lock_queue = self.lock_queue.get_or_init(|| {
            let target = self.target.clone()?;
            self.engine.lock_queue(target, self.options.clone())
        });
        lock_queue.as_ref().map_err(Error::clone)
    }

    /// Checks the name and the options. Sends nothing.
    pub(crate) fn prepare(&self) -> Result<()> {
        self.lock_queue().map(drop)
    }

    /// Returns the physical name.
    pub(crate) fn physical_name(&self) -> Result<String> {
        let name = self.engine.backend.physical_name(self.target()?);
        name.map_err(|error| error.with_lock(self.name()).with_backend(self.engine.kind))
    }

    /// Returns whether the lock was found to be taken at any time from `since` on.
    pub(crate) fn was_contended_since(&self, since: Time) -> bool {
        self.lock_queue().is_ok_and(|lock_queue| lock_queue.contention().was_contended_since(since))
    }

    /// Returns whether the options ask a waiting caller to retry after this error.
    pub(crate) fn should_retry(&self, error: &Error) -> bool {
        self.lock_queue().is_ok_and(|lock_queue| lock_queue.should_retry(error))
    }

    /// Implements all acquire methods. Returns `None` if the lock is taken.
    pub(crate) async fn acquire_ownership(&self, wait: Wait) -> Result<Option<Ownership>> {
        // A single attempt needs its lock queue at once, because that may show a holder without any request.
        let early = if wait != Wait::No && self.lock_queue.get().is_none() && self.engine.has_line() {
            let target = self.target()?;
            Some(Box::pin(self.engine.admit_early(target, &self.options, wait)).await?)
        } else {
            None
        };
        let arrival = Arrival { is_brief: wait == Wait::No, follows_another_lock: false };
        self.lock_queue()?.acquire(wait, arrival, early).await
    }

    /// Makes one attempt. Unlike [`Self::try_acquire`], it waits its turn behind the other work of this process.
    pub(crate) async fn attempt_in_turn(&self) -> Result<Option<Guard>> {
        let arrival = Arrival { is_brief: false, follows_another_lock: false };
        Ok(self.lock_queue()?.acquire(Wait::No, arrival, None).await?.map(Guard))
    }

    pub(crate) fn timed_out(&self, limit: Option<Duration>) -> Error {
        let message = match limit {
            Some(limit) => format!("others held it for {}", crate::error::spell_duration(limit)),
            None => "not acquired".into(),
        };
        self.timeout_error(message)
    }

    pub(crate) fn timeout_error(&self, message: String) -> Error {
        let error = Error::new(ErrorKind::TimedOut, message).with_lock(self.name()).with_backend(self.engine.kind);
        match self.lock_queue().ok().and_then(|lock_queue| self.engine.refusal(&lock_queue.spec)) {
            Some(votes) => error.with_votes(votes),
            None => error,
        }
    }

    /// Tries once to acquire the lock. Returns `None` if it is taken.
    ///
    /// Always unpack the result. A variable that holds the `Option` looks like a guard, but may hold no lock.
    ///
    /// # Errors
    ///
    /// `InvalidName`, `Misconfigured`, `Unsupported`, `Unavailable`, `NoQuorum` or `Closed`. A lock that others hold is
    /// not an error.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future leaves nothing behind. Any grant is released in the background.
    ///
    /// # Cost
    ///
    /// One round trip, which times out after 2 s or a sixth of the lease, whichever is shorter. On backends that create
    /// fencing tokens only on request, asking for a token adds one durable write. Local backends make a few system
    /// calls on this thread. A quorum repeats the round trip while its votes are split, within the same time limit.
    ///
    /// On a program's own pool, that limit includes the wait for a connection. If the pool can be busy, prefer
    /// [`Self::try_acquire_for`].
    pub async fn try_acquire(&self) -> Result<Option<Guard>> {
        Ok(self.acquire_ownership(Wait::No).await?.map(Guard))
    }

    /// Waits up to `limit` for the lock. Returns `None` if it stays taken. With a limit of zero, makes one
    /// attempt. [`Duration::MAX`] means no limit.
    ///
    /// Check the result, and keep the guard: `try_acquire_for(limit).await?; work();` works without the lock.
    ///
    /// # Errors
    ///
    /// Any error of [`Self::try_acquire`], or `Deadlock` if the server detects one. `Unavailable` if no server has
    /// answered.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future removes the waiter from the queue. Any grant is released in the background.
    ///
    /// # Cost
    ///
    /// The same as [`Self::acquire`]. The call returns at most 50 ms after `limit`, even if the server hangs.
    pub async fn try_acquire_for(&self, limit: Duration) -> Result<Option<Guard>> {
        let wait = Wait::from(limit);
        let acquired = if wait.limit().is_some() && self.engine.adapter.has_outages {
            Box::pin(self.engine.naming_late_polls(limit, self.acquire_ownership(wait))).await
        } else {
            self.acquire_ownership(wait).await
        };
        Ok(acquired?.map(Guard))
    }

    /// Waits for the lock, without a limit.
    ///
    /// # Errors
    ///
    /// Any error of [`Self::try_acquire_for`]. If the server can't be reached, the call fails, unless
    /// [`Self::retry_unreachable`] is set. Once the call is waiting behind a holder, it goes on for 5 s after it has
    /// noticed an outage.
    ///
    /// # Cost
    ///
    /// One round trip if the lock is free. Otherwise, one waiter per process waits at the backend. The other waiters
    /// queue inside their process and send no requests.
    pub async fn acquire(&self) -> Result<Guard> {
        self.acquire_ownership(Wait::Forever).await?.map(Guard).ok_or_else(|| self.timed_out(None))
    }

    /// Waits up to `limit` for the lock.
    ///
    /// # Errors
    ///
    /// Any error of [`Self::try_acquire_for`], or `TimedOut` if the lock stays taken.
    pub async fn acquire_timeout(&self, limit: Duration) -> Result<Guard> {
        self.try_acquire_for(limit).await?.ok_or_else(|| self.timed_out(Some(limit)))
    }

    /// Returns a version of this lock whose guards always have a fencing token.
    ///
    /// # Errors
    ///
    /// `Unsupported` if the backend gives no fencing tokens.
    pub fn fenced(&self) -> Result<Fenced> {
        if self.engine.capabilities.fencing == Fencing::None {
            return Err(Error::unsupported("this backend doesn't support fencing tokens")
                .with_lock(self.name())
                .with_backend(self.engine.kind));
        }
        Ok(Fenced(self.with_options(|options| options.token = true)))
    }

    /// Waits for the lock without a limit, runs `work`, and releases the lock. This is [`Self::acquire`] followed by
    /// [`Guard::run`]. To limit the wait, call `run` on the guard from [`Self::acquire_timeout`].
    ///
    /// # Errors
    ///
    /// Any error of [`Self::acquire`], or `Lost` if the lock is lost before the work completes. The work's own errors
    /// are part of `T`.
    ///
    /// # Cost
    ///
    /// One [`Self::acquire`] and one [`Guard::release`].
    pub async fn run<F, Fut, T>(&self, work: F) -> Result<T>
    where
        F: FnOnce(Held) -> Fut,
        Fut: Future<Output = T>,
    {
        self.acquire().await?.run(work).await
    }
}

impl fmt::Debug for Lock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut shown = f.debug_struct("Lock");
        match &self.target {
            Ok(target) => shown.field("name", &target.name).field("primitive", &target.primitive),
            Err(error) => shown.field("error", error),
        };
        shown.field("backend", &self.engine.kind).field("options", &self.options).finish()
    }
}

/// A lock with one holder at a time. Dereferences to [`Lock`].
///
/// ```
/// # use pilotman_core as pilotman;
/// # async fn example() -> pilotman::Result<()> {
/// # let locks = pilotman::Locks::memory();
/// use std::time::Duration;
///
/// let mutex = locks.mutex("invoice:42").hold_at_most(Duration::from_secs(60));
/// match mutex.try_acquire_for(Duration::from_secs(10)).await? {
///     Some(guard) => guard.run(async |_| println!("sending invoice 42")).await?,
///     None => println!("invoice 42 is in use"),
/// }
/// # Ok(())
/// # }
/// # pollster::block_on(example()).unwrap();
/// ```
#[derive(Debug, Clone)]
pub struct Mutex(Lock);

/// A lock with a fixed number of permits. Each guard holds one permit. Dereferences to [`Lock`].
///
/// All users of a name must give the same number of permits. Each backend's documentation says what happens if the
/// numbers differ.
///
/// ```
/// # use pilotman_core as pilotman;
/// # async fn example() -> pilotman::Result<()> {
/// # let locks = pilotman::Locks::memory();
/// let connections = locks.semaphore("smtp", 2);
/// let first = connections.acquire().await?;
/// let second = connections.acquire().await?;
/// assert!(connections.try_acquire().await?.is_none());
///
/// first.release().await?;
/// assert!(connections.try_acquire().await?.is_some());
/// # Ok(())
/// # }
/// # pollster::block_on(example()).unwrap();
/// ```
#[derive(Debug, Clone)]
pub struct Semaphore {
    lock: Lock,
    permits: u32,
}

impl Mutex {
    pub(crate) fn new(engine: &Arc<Engine>, options: &LockOptions, name: Result<Name>) -> Self {
        Self(Lock::new(engine, options, name, Ok(Primitive::Mutex)))
    }

    /// See [`Lock::lease`].
    #[must_use]
    pub fn lease(self, lease: Duration) -> Self {
        Self(self.0.lease(lease))
    }

    /// See [`Lock::retry`].
    #[must_use]
    pub fn retry(self, pause: Duration) -> Self {
        Self(self.0.retry(pause))
    }

    /// See [`Lock::hold_at_most`].
    #[must_use]
    pub fn hold_at_most(self, limit: Duration) -> Self {
        Self(self.0.hold_at_most(limit))
    }

    /// See [`Lock::retry_unreachable`].
    #[must_use]
    pub fn retry_unreachable(self) -> Self {
        Self(self.0.retry_unreachable())
    }

    /// See [`Lock::without_token`].
    #[must_use]
    pub fn without_token(self) -> Self {
        Self(self.0.without_token())
    }
}

impl Semaphore {
    pub(crate) fn new(engine: &Arc<Engine>, options: &LockOptions, name: Result<Name>, permits: u32) -> Self {
        let primitive = NonZeroU32::new(permits)
            .map(Primitive::Permit)
            .ok_or_else(|| Error::misconfigured("a semaphore needs at least one permit"));
        Self { lock: Lock::new(engine, options, name, primitive), permits }
    }

    /// Returns the number of permits.
    pub fn permits(&self) -> u32 {
        self.permits
    }

    /// See [`Lock::lease`].
    #[must_use]
    pub fn lease(self, lease: Duration) -> Self {
        Self { lock: self.lock.lease(lease), ..self }
    }

    /// See [`Lock::retry`].
    #[must_use]
    pub fn retry(self, pause: Duration) -> Self {
        Self { lock: self.lock.retry(pause), ..self }
    }

    /// See [`Lock::hold_at_most`].
    #[must_use]
    pub fn hold_at_most(self, limit: Duration) -> Self {
        Self { lock: self.lock.hold_at_most(limit), ..self }
    }

    /// See [`Lock::retry_unreachable`].
    #[must_use]
    pub fn retry_unreachable(self) -> Self {
        Self { lock: self.lock.retry_unreachable(), ..self }
    }

    /// See [`Lock::without_token`].
    #[must_use]
    pub fn without_token(self) -> Self {
        Self { lock: self.lock.without_token(), ..self }
    }
}

impl Deref for Mutex {
    type Target = Lock;

    fn deref(&self) -> &Lock {
        &self.0
    }
}

impl Deref for Semaphore {
    type Target = Lock;

    fn deref(&self) -> &Lock {
        &self.lock
    }
}
