//! Tests that `advisory_lock_on` leaves no lock in a pool. `examples/clients` runs these tests on the other adapters.

use std::future::poll_fn;
use std::hash::{BuildHasher, RandomState};
use std::pin::pin;
use std::task::Poll;
use std::time::{Duration, Instant};

use pilotman::{ErrorKind, NameRule, Result};
use pilotman_session::sql::{AdvisoryLock, Wait};
use pilotman_testkit::proxy::{Cut, Proxy};
use pilotman_testkit::servers::shared_or_skip;

use crate::{assert_error, unique};

pub(crate) const LONG: Wait = Wait::For(Duration::from_secs(20));

/// A pool of one connection.
pub(crate) trait Adapter: Send + Sync + 'static {
    type Connection: Send;
    type Guard: Send + std::fmt::Debug + 'static;

    const BLOCKS: bool = false;

    fn open(url: &str) -> Self;
    async fn connection(&self) -> Self::Connection;
    fn lock(
        connection: Self::Connection,
        lock: AdvisoryLock<'static>,
        wait: Wait,
    ) -> impl Future<Output = Result<Option<Self::Guard>>> + Send;
    fn finish(guard: Self::Guard) -> impl Future<Output = Result<()>> + Send;
    /// Returns whether the statements succeed.
    async fn run(guard: &mut Self::Guard, sql: &'static str) -> bool;
    async fn run_unlocked(connection: &mut Self::Connection, sql: &'static str);
}

pub(crate) struct Fixture<A> {
    server: &'static str,
    proxy: Proxy,
    /// Connects through the proxy.
    pool: A,
    rival: A,
    /// An exclusive lock.
    lock: AdvisoryLock<'static>,
    name: &'static str,
}

impl<A: Adapter> Fixture<A> {
    pub(crate) fn new(server: &'static str) -> Option<Self> {
        let (shared, name) = (shared_or_skip(server)?, &*unique("Guard '\\").leak());
        let proxy = Proxy::in_front_of(shared.ports()[0]).unwrap();
        let url = shared.url().replace(&format!(":{}/", shared.ports()[0]), &format!(":{}/", proxy.port()));
        let lock = if server == "postgres" { AdvisoryLock::write } else { AdvisoryLock::mutex };
        Some(Self {
            server,
            proxy,
            pool: A::open(&url),
            rival: A::open(shared.url()),
            lock: lock(name, NameRule::DotNet),
            name,
        })
    }

    async fn take(&self, pool: &A) -> A::Guard {
        A::lock(pool.connection().await, self.lock, LONG).await.unwrap().expect("the lock was left behind")
    }

    async fn hold_briefly(&self) {
        let holder = self.take(&self.rival).await;
        tokio::spawn(async move {
            tokio::time::sleep(Duration::from_millis(80)).await;
            A::finish(holder).await.unwrap();
        });
    }

    async fn assert_free(&self) {
        // The rival is first, because some pools close a broken connection only at its next use.
        for pool in [&self.rival, &self.pool] {
            A::finish(self.take(pool).await).await.unwrap();
        }
    }

    pub(crate) async fn cancellation_at_any_point_leaves_no_lock(self) {
        // With a delay, every reply is an await point.
        self.proxy.delay(Duration::ZERO, Duration::from_millis(2));
        let read = (self.server == "postgres").then(|| (AdvisoryLock::read(self.name, NameRule::DotNet), true));
        for (lock, is_contended) in [(self.lock, false), (self.lock, true)].into_iter().chain(read) {
            for polls in 0.. {
                let connection = self.pool.connection().await;
                if is_contended {
                    self.hold_briefly().await;
                }
                let pair = async { A::finish(A::lock(connection, lock, LONG).await.unwrap().unwrap()).await.unwrap() };
                let is_complete = cancel_after(polls, pair).await;
                self.assert_free().await;
                if is_complete {
                    assert!(A::BLOCKS || polls > 1, "nothing was cancelled");
                    break;
                }
            }
        }
        if !A::BLOCKS {
            let holder = self.take(&self.rival).await;
            let wait = A::lock(self.pool.connection().await, self.lock, Wait::Forever);
            tokio::time::timeout(Duration::from_millis(200), wait).await.unwrap_err();
            A::finish(holder).await.unwrap();
            self.assert_free().await;
        }
    }

    pub(crate) async fn drop_and_panic_leave_no_lock(self) {
        drop(self.take(&self.pool).await);
        self.assert_free().await;
        let guard = self.take(&self.pool).await;
        let work = tokio::spawn(async move {
            let _guard = guard;
            std::panic::resume_unwind(Box::new("the work fails"))
        });
        assert!(work.await.is_err_and(|error| error.is_panic()));
        self.assert_free().await;
    }

    pub(crate) async fn failed_unlock_leaves_no_lock(self) {
        // After `refuse`, the unlock fails although the connection works and has the lock.
        let [refuse, unlock] = match self.server {
            "postgres" => ["BEGIN; SELECT missing", "SELECT pg_advisory_unlock_all()"],
            _ => ["SET sql_select_limit=0", "DO RELEASE_ALL_LOCKS()"],
        };
        for (sql, kind) in
            [(refuse, ErrorKind::Unavailable), ("BEGIN", ErrorKind::Unavailable), (unlock, ErrorKind::Lost)]
        {
            let mut guard = self.take(&self.pool).await;
            assert_eq!(A::run(&mut guard, sql).await, !sql.contains("missing"));
            assert_error(&A::finish(guard).await.unwrap_err(), kind, "Guard");
            self.assert_free().await;
        }
        let guard = self.take(&self.pool).await;
        self.proxy.cut(Cut::Close);
        assert_error(&A::finish(guard).await.unwrap_err(), ErrorKind::Unavailable, "Guard");
        self.assert_free().await;
    }

    pub(crate) async fn stray_transaction_and_stray_lock_are_refused(mut self) {
        let key = RandomState::new().hash_one(()) >> 1;
        self.lock = AdvisoryLock::mutex(format!("{key:016x}").leak(), NameRule::Exact);
        let lock = match self.server {
            "postgres" => format!("SELECT pg_advisory_lock({key})"),
            _ => format!("DO GET_LOCK('{key:016x}',0)"),
        };
        for (sql, kind, words) in
            [("BEGIN", ErrorKind::Unavailable, "inside a transaction"), (&*lock.leak(), ErrorKind::Deadlock, "already")]
        {
            let mut connection = self.pool.connection().await;
            A::run_unlocked(&mut connection, sql).await;
            assert_error(&A::lock(connection, self.lock, Wait::No).await.unwrap_err(), kind, words);
            self.assert_free().await;
        }
    }

    /// Cancels `work` at every point, and then lets it panic. It must lock in a transaction on the connection, and call
    /// the function before it commits.
    #[allow(clippy::future_not_send, reason = "a test runs on one thread")]
    pub(crate) async fn assert_transaction_leaves_no_lock<F: Future<Output = ()> + Send + 'static>(
        self,
        work: impl Fn(A::Connection, AdvisoryLock<'static>, fn()) -> F,
    ) {
        self.proxy.delay(Duration::ZERO, Duration::from_millis(2));
        for polls in 0.. {
            let connection = self.pool.connection().await;
            self.hold_briefly().await;
            let is_complete = cancel_after(polls, work(connection, self.lock, || ())).await;
            A::finish(self.take(&self.rival).await).await.unwrap();
            // A cancelled `begin` can leave a transaction, which has no lock. Either outcome closes its connection.
            drop(A::lock(self.pool.connection().await, self.lock, Wait::No).await);
            if is_complete {
                break;
            }
        }
        let work = work(self.pool.connection().await, self.lock, || std::panic::resume_unwind(Box::new(())));
        assert!(tokio::spawn(work).await.unwrap_err().into_panic().is::<()>());
        self.assert_free().await;
    }

    pub(crate) async fn wait_outlasts_timeouts_and_keeps_the_connection(self) {
        let mut guard = self.take(&self.pool).await;
        let timeouts = match self.server {
            "postgres" => "SET lock_timeout=10; SET statement_timeout=900",
            "mariadb" => "SET max_statement_time=0.9",
            _ => "SET max_execution_time=900",
        };
        assert!(A::run(&mut guard, timeouts).await);
        A::finish(guard).await.unwrap();
        let (holder, connections) = (self.take(&self.rival).await, self.proxy.connections());
        for limit in [0, 1200].map(Duration::from_millis) {
            let start = Instant::now();
            assert!(A::lock(self.pool.connection().await, self.lock, Wait::For(limit)).await.unwrap().is_none());
            assert!(start.elapsed() + Duration::from_millis(1) >= limit);
        }
        let waiter = tokio::spawn(A::lock(self.pool.connection().await, self.lock, Wait::Forever));
        tokio::time::sleep(Duration::from_millis(200)).await;
        A::finish(holder).await.unwrap();
        let guard = pilotman_testkit::wait::with_timeout("the grant", waiter).await.unwrap().unwrap().unwrap();
        assert!(A::lock(self.rival.connection().await, self.lock, Wait::No).await.unwrap().is_none());
        A::finish(guard).await.unwrap();
        self.assert_free().await;
        assert_eq!(self.proxy.connections(), connections);
    }
}

/// Drops the future at its wake-up after this many polls, when the server has acted. Returns whether it ended before.
async fn cancel_after(mut polls: usize, work: impl Future<Output = ()>) -> bool {
    let mut work = pin!(work);
    poll_fn(|context| {
        let Some(rest) = polls.checked_sub(1) else { return Poll::Ready(false) };
        polls = rest;
        work.as_mut().poll(context).map(|()| true)
    })
    .await
}

/// Creates a module with the tests of one pool on one server.
macro_rules! guard_tests {
    ($module:ident, $pool:ty, $server:literal) => {
        guard_tests!($module, $pool, $server:
            cancellation_at_any_point_leaves_no_lock drop_and_panic_leave_no_lock failed_unlock_leaves_no_lock
            stray_transaction_and_stray_lock_are_refused wait_outlasts_timeouts_and_keeps_the_connection);
    };
    ($module:ident, $pool:ty, $server:literal: $($test:ident)*) => {
        mod $module {
            use super::*;

            $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $test() {
                if let Some(fixture) = crate::guard::Fixture::<$pool>::new($server) {
                    fixture.$test().await;
                }
            })*
        }
    };
}

/// Implements [`Adapter`] for an async client, given the expressions that differ.
macro_rules! adapter {
    ($pool:ty, $connection:ty, $guard:ty, $open:expr, $get:ident, $lock:expr, $run:ident) => {
        impl crate::guard::Adapter for $pool {
            type Connection = $connection;
            type Guard = $guard;

            fn open(url: &str) -> Self {
                ($open)(url)
            }

            async fn connection(&self) -> $connection {
                self.$get().await.unwrap()
            }

            async fn lock(connection: $connection, lock: AdvisoryLock<'static>, wait: Wait) -> Result<Option<$guard>> {
                ($lock)(connection, lock, wait).await
            }

            async fn finish(guard: $guard) -> Result<()> {
                guard.finish().await
            }

            async fn run(guard: &mut $guard, sql: &'static str) -> bool {
                (**guard).$run(sql).await.is_ok()
            }

            async fn run_unlocked(connection: &mut $connection, sql: &'static str) {
                (**connection).$run(sql).await.unwrap();
            }
        }
    };
}

pub(crate) use {adapter, guard_tests};
