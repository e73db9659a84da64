//! The table on a program's pool.
//!
//! A busy pool makes each request wait behind all of the program's queries. So a connection serves every call that was
//! waiting when it arrived, and only then goes back. That includes the calls that the engine has yet to admit.
//!
//! The callers of a batch come back together. If they all asked the pool at once, their connections would arrive together
//! too, and their next requests would wait the whole time again. So we spread our places over the pool's queue.

use std::collections::BTreeSet;
use std::fmt;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use pilotman_core::backend::{Backend, Budget, Environment};
use pilotman_core::clock::{Clock, Sleep, Time};
use pilotman_core::{Error, ErrorKind, Result};
use tokio::runtime::Handle;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot, watch};

use super::Dialect;
use super::requests::{Connections, MAX_CONNECTIONS, runtime_ended};
use super::store::backend;
use crate::client::{Client, Connection, Failure, Loan, Pool, Request, Rows};

/// The time that a pool gets at least, because it may have to connect.
const GET_TIMEOUT: Duration = Duration::from_secs(5);
/// How much sooner than the caller a pool gives up, because its own error says more.
const REPORT_TIME: Duration = Duration::from_millis(750);
/// A pool that is quicker than this has no queue that matters.
const SHORTEST_QUEUE: Duration = Duration::from_millis(4);
/// A connection waits for its next callers only for a sixteenth of the time that they would need to get another.
const HANDOVER_DIVISOR: u32 = 16;
const LONGEST_HANDOVER: Duration = Duration::from_millis(250);

/// Returns a backend that keeps leases in the table `pilotman_lock`, as `scope=lease` does. **These locks don't exclude
/// advisory locks of the same name.** On PostgreSQL, the table is in the schema `public`. On MySQL, it is in the
/// pool's database, and a request fails with `Misconfigured` on a connection that has left it. So if the program sends
/// `USE`, name the database with [`table_backend_named`].
///
/// Unless the pool blocks, call this on its runtime, where the statements then run. They use up to half of the pool's
/// connections, at most four. A hold occupies none. On a busy pool, the statements wait their turn: until the caller's
/// timeout, or for at most one lease.
pub fn table_backend<P: Pool>(pool: P) -> impl Backend + use<P> {
    backend(UserPool::new(pool), UserPool::<P>::DIALECT.default_table)
}

/// Returns a [`table_backend`] on another table: `name` or `schema.name`.
///
/// # Errors
///
/// `Misconfigured` if the name is invalid.
pub fn table_backend_named<P: Pool>(pool: P, table: &str) -> Result<impl Backend + use<P>> {
    let table = UserPool::<P>::DIALECT.names.check("table", table.to_owned())?;
    Ok(backend(UserPool::new(pool), &table))
}

struct UserPool<P: Pool>(Arc<Lender<P>>);

struct Lender<P: Pool> {
    pool: P,
    /// A connection that sqlx opens from the I/O thread would move the program's own queries to that thread.
    runtime: Option<Handle>,
    /// One for each connection that we have, or have asked the pool for.
    shares: Arc<Semaphore>,
    state: Mutex<State<P::Connection>>,
    has_kept: Notify,
    has_connected: AtomicBool,
    is_closed: watch::Sender<bool>,
}

struct State<C: Connection> {
    /// The connections that no request is using at the moment.
    kept: Vec<Borrowed<C>>,
    /// The calls that have announced requests, by their arrival.
    callers: BTreeSet<(Time, u64)>,
    next_caller: u64,
    /// When we last asked the pool for a connection.
    last_asked: Time,
    /// How long the last connection took to arrive.
    last_wait: Duration,
}

impl<C: Connection> State<C> {
    /// Returns how long a connection may wait for its next callers, unless the pool has no queue.
    fn handover_time(&self) -> Option<Duration> {
        (self.last_wait >= SHORTEST_QUEUE).then(|| (self.last_wait / HANDOVER_DIVISOR).min(LONGEST_HANDOVER))
    }
}

struct Borrowed<C: Connection> {
    /// `None` while a request has the connection, and after that request was dropped.
    loan: Option<Loan<C>>,
    arrived: Time,
    _share: OwnedSemaphorePermit,
}

/// Keeps the connections that arrive after a call from going back to the pool, until it is dropped.
struct Caller<P: Pool> {
    lender: Arc<Lender<P>>,
    key: (Time, u64),
    budget: Budget,
    clock: Arc<dyn Clock>,
}

impl<P: Pool> Drop for Caller<P> {
    fn drop(&mut self) {
        let has_line_behind = self.budget.has_line_behind();
        let mut state = self.lender.state();
        // The engine admits only some attempts at once, and a batch ends all of those together. The next ones have waited
        // just as long. So this caller stays on the list until they have had time to announce themselves.
        let handover = if has_line_behind { state.handover_time() } else { None };
        if handover.is_none() {
            state.callers.remove(&self.key);
            if state.kept.is_empty() {
                return;
            }
        }
        drop(state);

        // Even without a handover, the current task may go straight on to the next caller of the same lock.
        let returner = Returner { lender: self.lender.clone(), caller: self.key };
        let handover = handover.map(|time| Sleep::new(self.clock.clone(), time));
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(async {
                if let Some(handover) = handover {
                    handover.await;
                }
                drop(returner);
            });
        }
    }
}

/// Forgets a caller, and returns the connections that nobody needs. It does so when it is dropped, even if its task
/// never runs.
struct Returner<P: Pool> {
    lender: Arc<Lender<P>>,
    caller: (Time, u64),
}

impl<P: Pool> Drop for Returner<P> {
    fn drop(&mut self) {
        let mut state = self.lender.state();
        state.callers.remove(&self.caller);
        self.lender.return_unneeded(state);
    }
}

/// Leaves half of the pool to the program, however many renewals are due.
fn share_of(pool: &impl Pool) -> usize {
    (pool.max_size() / 2).clamp(1, MAX_CONNECTIONS)
}

impl<P: Pool> UserPool<P> {
    fn new(pool: P) -> Self {
        Self(Arc::new(Lender {
            runtime: Handle::try_current().ok().filter(|_| Self::NEEDS_RUNTIME),
            shares: Arc::new(Semaphore::new(share_of(&pool))),
            pool,
            state: Mutex::new(State {
                kept: Vec::new(),
                callers: BTreeSet::new(),
                next_caller: 0,
                last_asked: Time::ZERO,
                last_wait: Duration::ZERO,
            }),
            has_kept: Notify::new(),
            has_connected: AtomicBool::new(false),
            is_closed: watch::Sender::new(false),
        }))
    }

    /// Asks the pool for a connection, which any caller may then take. The task outlives its own caller, so that the
    /// place in the pool's queue isn't lost.
    async fn borrow(&self, clock: &Arc<dyn Clock>, patience: Duration) -> Result<()> {
        let share = self.0.shares.clone().acquire_owned().await.map_err(|_| runtime_ended())?;
        while let Some(time) = self.0.claim_place_in_queue(clock.now()) {
            Sleep::until(clock.clone(), time).await;
        }
        let lender = self.0.clone();
        let clock = clock.clone();
        let asked = clock.now();
        let limit = patience.max(GET_TIMEOUT);
        let borrowed = self.runtime().spawn(async move {
            let owner = lender.clone();
            let mut is_closed = lender.is_closed.subscribe();
            let get = call(P::BLOCKS, async move { owner.pool.get(limit - REPORT_TIME).await });
            let connection = tokio::select! {
                biased;
                connection = get => connection??,
                // A caller that is still there has its own time limit, and asks again.
                _ = is_closed.changed() => return Ok(()),
                () = Sleep::new(clock.clone(), limit) => return Ok(()),
            };
            lender.has_connected.store(true, Ordering::Relaxed);
            lender.state().last_wait = clock.now().since(asked);
            lender.keep(Borrowed { loan: Some(Loan::new(connection)), arrived: clock.now(), _share: share });
            Ok(())
        });
        borrowed.await.map_err(|error| if error.is_panic() { panicked() } else { runtime_ended() })?
    }
}

impl<P: Pool> Lender<P> {
    fn state(&self) -> MutexGuard<'_, State<P::Connection>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes that a caller asks the pool now, unless it is too soon after the last one. Then returns when it may. That
    /// last one's connection serves this caller too.
    fn claim_place_in_queue(&self, now: Time) -> Option<Time> {
        let mut state = self.state();
        let earliest = state.last_asked.after(state.last_wait / share_of(&self.pool) as u32);
        if state.last_wait >= SHORTEST_QUEUE && now < earliest {
            return Some(earliest);
        }
        state.last_asked = now;
        None
    }

    /// Returns the connections that no caller was waiting for.
    fn return_unneeded(&self, mut state: MutexGuard<'_, State<P::Connection>>) {
        let oldest = state.callers.first().map_or(Time::NEVER, |(since, _)| *since);
        let unneeded: Vec<_> = state.kept.extract_if(.., |kept| kept.arrived < oldest).collect();
        drop(state);
        // A pool may spawn a task to take its connection back.
        let _runtime = self.runtime.as_ref().filter(|_| !unneeded.is_empty()).map(Handle::enter);
        unneeded.into_iter().filter_map(|kept| kept.loan).for_each(Loan::return_to_pool);
    }

    fn keep(&self, connection: Borrowed<P::Connection>) {
        let mut state = self.state();
        state.kept.push(connection);
        self.return_unneeded(state);
        self.has_kept.notify_one();
    }

    async fn take_kept(&self) -> Borrowed<P::Connection> {
        loop {
            let mut has_kept = pin!(self.has_kept.notified());
            has_kept.as_mut().enable();
            if let Some(connection) = self.state().kept.pop() {
                return connection;
            }
            has_kept.await;
        }
    }
}

impl<P: Pool> Connections for UserPool<P> {
    type Connection = Borrowed<P::Connection>;

    const DIALECT: &'static Dialect = P::Connection::DATABASE.dialect();
    const NEEDS_RUNTIME: bool = !P::BLOCKS;
    const IS_USERS_POOL: bool = true;
    const MULTI_STATEMENT: bool = P::Connection::MULTI_STATEMENT;

    fn limit(&self) -> usize {
        share_of(&self.0.pool)
    }

    fn max_in_transaction(&self) -> usize {
        self.0.pool.max_size().max(1)
    }

    fn runtime(&self) -> Handle {
        self.0.runtime.clone().unwrap_or_else(Handle::current)
    }

    fn expect_requests(&self, clock: &Arc<dyn Clock>) -> Option<Box<dyn Send + Sync>> {
        let budget = Budget::current();
        if !self.0.has_connected.load(Ordering::Relaxed) {
            budget.allow_patience(GET_TIMEOUT);
        }
        let since = budget.waiting_since().unwrap_or_else(|| clock.now());
        let mut state = self.0.state();
        state.next_caller += 1;
        let key = (since, state.next_caller);
        state.callers.insert(key);
        Some(Box::new(Caller { lender: self.0.clone(), key, budget, clock: clock.clone() }))
    }

    fn database(&self) -> Option<String> {
        self.0.pool.configured_database()
    }

    async fn take(&self, environment: &Environment) -> Result<Self::Connection> {
        let budget = Budget::current();
        let connection = async {
            let mut kept = pin!(self.0.take_kept());
            loop {
                tokio::select! {
                    biased;
                    connection = &mut kept => return Ok(connection),
                    borrowed = self.borrow(&environment.clock, budget.patience()) => borrowed?,
                }
            }
        };
        budget.wait_for_pool(connection).await
    }

    async fn run(connection: &mut Self::Connection, request: Request) -> Result<Rows, Failure> {
        let mut loan = connection.loan.take().expect("only a usable connection is kept");
        let run = call(P::BLOCKS, async move { (request.commit(loan.get_mut()).await, loan) });
        let (answer, loan) = run.await.map_err(Failure::Broken)?;
        connection.loan = Some(loan);
        answer
    }

    fn put_back(&self, _: &Environment, connection: Self::Connection, is_usable: bool) {
        match connection.loan {
            Some(_) if is_usable => self.0.keep(connection),
            // Closing can block too. If no thread starts, this one discards the connection.
            Some(loan) if P::BLOCKS => drop(spawn(move || drop(loan))),
            _ => {}
        }
    }

    async fn close(&self) {
        self.0.is_closed.send_replace(true);
    }
}

fn panicked() -> Error {
    Error::new(ErrorKind::Internal, "the database client panicked")
}

/// Runs a call of the client. A blocking call can hang for good, so it takes no thread that others share or wait for.
/// The pool's size bounds the threads that hang.
async fn call<T: Send + 'static>(blocks: bool, work: impl Future<Output = T> + Send + 'static) -> Result<T> {
    if !blocks {
        return Ok(work.await);
    }
    let (reply, receiver) = oneshot::channel();
    // The reply follows the end of the call's thread. libpq's OpenSSL cleans up there, and that must not coincide with
    // the exit of a program that has just released its lock.
    spawn(move || {
        let thread = spawn(move || pollster::block_on(work));
        drop(reply.send(thread.and_then(|thread| thread.join().map_err(|_| panicked()))));
    })?;
    receiver.await.map_err(|_| panicked())?
}

fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<std::thread::JoinHandle<T>> {
    let thread = std::thread::Builder::new().name("pilotman-sql".to_owned()).spawn(work);
    thread.map_err(|error| Error::unavailable("can't start a thread for the database client").with_source(error))
}

impl<P: Pool> fmt::Debug for UserPool<P> {
    // A pool's own output can contain its password.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UserPool").finish_non_exhaustive()
    }
}
