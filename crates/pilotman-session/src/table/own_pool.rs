//! The few connections that the backend opens itself.

use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use pilotman_connect::unstable::{PoolLookups, Rivals};
use pilotman_connect::{ConnectTimeout, Host};
use pilotman_core::backend::{Backend, BoxFuture, Budget, Environment, Finding};
use pilotman_core::clock::Time;
use pilotman_core::{Error, Result, Waiver};
use tokio::sync::Notify;

use super::dialect::Dialect;
use super::hosts::compare_hosts;
use super::login::TableLogin;
use super::requests::{Connections, MAX_CONNECTIONS};
use super::store::backend;
use crate::SessionOptions;
use crate::client::{Client, Failure, Request, Rows};

/// How long the pool doesn't grow after a failed connect, as on a server at its connection limit.
const GROWTH_PAUSE: Duration = Duration::from_secs(1);
/// How long acquires fail for several writable servers, before one of them compares the hosts again.
const COMPARISON_PAUSE: Duration = Duration::from_secs(1);

/// Opens the connections of one driver.
pub trait Connect: Send + Sync + 'static {
    /// The driver's connection.
    type Connection: Client;

    /// Receives the environment, before any connection is opened.
    fn start(&self, environment: &Environment);

    /// Returns the hosts, and the time limit for connecting to one.
    fn hosts(&self) -> (&[Host], Duration);

    /// Returns the time limit of [`Self::hosts`], in a form that can exclude DNS lookups.
    fn connect_timeout(&self) -> ConnectTimeout {
        self.hosts().1.into()
    }

    /// Returns the name of the database, or the empty text.
    fn database(&self) -> String;

    /// Returns the problem of the options for which locks are refused, if any.
    fn problem(&self) -> Option<Finding> {
        None
    }

    /// Returns whether to skip a primary on which the role is read-only.
    fn skips_read_only(&self) -> bool {
        false
    }

    /// Connects and logs in.
    fn open(&self, host: &Host, address: Option<SocketAddr>) -> impl Future<Output = Result<Self::Connection>> + Send;

    /// Logs out.
    fn close(connection: Self::Connection) -> impl Future<Output = ()> + Send;
}

/// Returns the backend for a table, whose name must have passed the dialect's check.
///
/// # Errors
///
/// `Misconfigured` if the session limit or the connect timeout is zero.
pub fn driver_backend<C: Connect>(
    connector: C,
    options: &SessionOptions,
    table: Option<&str>,
) -> Result<Arc<dyn Backend>> {
    let table = table.unwrap_or(ConnectionPool::<C>::DIALECT.default_table);
    Ok(Arc::new(backend(ConnectionPool::new(connector, options)?, table)))
}

/// Connections to the primary among some hosts. They are opened on demand, one at a time.
struct ConnectionPool<C: Connect> {
    inner: Arc<Inner<C>>,
    limit: usize,
    idle_timeout: Duration,
    /// Serves callers in order. Only the first one waits for a change.
    queue: tokio::sync::Mutex<()>,
    /// Lets one acquire compare the hosts for all.
    comparison: tokio::sync::Mutex<()>,
}

struct Inner<C: Connect> {
    connector: C,
    state: Mutex<State<C::Connection>>,
    changed: Notify,
    lookups: PoolLookups,
    rivals: Rivals,
}

struct State<T> {
    /// Each with the time of its last use.
    idle: Vec<(T, Time)>,
    in_use: usize,
    is_connecting: bool,
    failures: u64,
    last_failure: Option<(Error, Time)>,
}

impl<C: Connect> ConnectionPool<C> {
    fn new(connector: C, options: &SessionOptions) -> Result<Self> {
        if options.max_sessions == 0 || connector.hosts().1.is_zero() {
            return Err(Error::misconfigured("max-sessions and connect-timeout must be greater than zero"));
        }
        let state = State { idle: Vec::new(), in_use: 0, is_connecting: false, failures: 0, last_failure: None };
        Ok(Self {
            inner: Arc::new(Inner {
                connector,
                state: Mutex::new(state),
                changed: Notify::new(),
                lookups: PoolLookups::default(),
                rivals: Rivals::default(),
            }),
            limit: options.max_sessions.min(MAX_CONNECTIONS),
            // A new connection must last until its caller takes it.
            idle_timeout: options.idle.max(Duration::from_secs(1)),
            queue: tokio::sync::Mutex::default(),
            comparison: tokio::sync::Mutex::default(),
        })
    }

    fn is_refusal_outdated(&self, environment: &Environment) -> bool {
        self.inner.rivals.refusal().is_some_and(|(_, time)| environment.clock.now().since(time) >= COMPARISON_PAUSE)
    }

    async fn compare_again(&self, environment: &Environment) -> Result<()> {
        let _comparison = self.comparison.lock().await;
        if self.is_refusal_outdated(environment) {
            let connection = self.inner.connect(environment).await?;
            // The idle connections may lead to the server that has stepped down.
            self.inner.state().idle = vec![(connection, environment.clock.now())];
            self.inner.changed.notify_one();
        }
        Ok(())
    }

    async fn take_in_order(&self, environment: &Environment) -> Result<C::Connection> {
        let earlier_failures = self.inner.state().failures;
        let _first = self.queue.lock().await;
        loop {
            if let Some(taken) = self.try_take(environment, earlier_failures) {
                return taken;
            }
            self.inner.changed.notified().await;
        }
    }

    /// Returns an idle connection, or the error of a connect that has failed since the caller arrived. Otherwise sees
    /// to it that a connection is on its way.
    fn try_take(&self, environment: &Environment, earlier_failures: u64) -> Option<Result<C::Connection>> {
        let mut state = self.inner.state();
        let now = environment.clock.now();
        // A firewall may have silently dropped a connection that was idle for long.
        state.idle.retain(|(_, used)| now.since(*used) < self.idle_timeout);
        if let Some((connection, _)) = state.idle.pop() {
            state.in_use += 1;
            return Some(Ok(connection));
        }
        match &state.last_failure {
            Some((error, _)) if state.in_use == 0 && state.failures > earlier_failures => {
                return Some(Err(error.clone()));
            }
            Some((_, failed)) if state.in_use > 0 && now.since(*failed) < GROWTH_PAUSE => return None,
            _ => {}
        }
        if !std::mem::replace(&mut state.is_connecting, true) {
            // A connect can take longer than a request may, so it must outlive its caller.
            tokio::spawn(self.inner.clone().grow(environment.clone()));
        }
        None
    }
}

impl<C: Connect> Inner<C> {
    fn state(&self) -> MutexGuard<'_, State<C::Connection>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Opens a connection to the primary. If that has a rival, the connection still serves all but acquires.
    async fn connect(self: &Arc<Self>, environment: &Environment) -> Result<C::Connection> {
        let (hosts, _) = self.connector.hosts();
        let inner = self.clone();
        let allows_read_only = environment.allows(Waiver::ReadOnly);
        let open = move |host, address| {
            let inner = inner.clone();
            async move { TableLogin::open(&inner.connector, host, address, allows_read_only).await }
        };
        let connect = self.rivals.connect(&environment.clock, hosts, self.connector.connect_timeout(), open);
        let (login, _) = self.lookups.count(Box::pin(connect)).await?;
        Ok(login.connection)
    }

    async fn grow(self: Arc<Self>, environment: Environment) {
        let opened = self.connect(&environment).await;
        let mut state = self.state();
        let now = environment.clock.now();
        state.is_connecting = false;
        match opened {
            Ok(connection) => state.idle.push((connection, now)),
            Err(error) => {
                state.failures += 1;
                state.last_failure = Some((error, now));
            }
        }
        self.changed.notify_one();
    }
}

impl<C: Connect> Connections for ConnectionPool<C> {
    type Connection = C::Connection;

    const DIALECT: &'static Dialect = C::Connection::DATABASE.dialect();
    const NEEDS_RUNTIME: bool = false;
    const IS_USERS_POOL: bool = false;
    const MULTI_STATEMENT: bool = C::Connection::MULTI_STATEMENT;

    fn limit(&self) -> usize {
        self.limit
    }

    fn problem(&self) -> Option<Finding> {
        self.inner.connector.problem()
    }

    fn identity(&self) -> Option<String> {
        let mut hosts: Vec<_> = self.inner.connector.hosts().0.iter().map(Host::to_string).collect();
        hosts.sort();
        Some(format!("{}/{}", hosts.join(","), self.inner.connector.database()))
    }

    fn start(&self, environment: &Environment) {
        self.inner.connector.start(environment);
    }

    async fn compare_hosts(&self, environment: &Environment) -> Vec<Finding> {
        compare_hosts(&self.inner.connector, &environment.clock).await
    }

    fn check_rivals(&self) -> Result<()> {
        self.inner.rivals.refusal().map_or(Ok(()), |(error, _)| Err(error))
    }

    fn recheck_rivals<'a>(&'a self, environment: &'a Environment) -> Option<BoxFuture<'a, Result<()>>> {
        self.is_refusal_outdated(environment).then(|| Box::pin(self.compare_again(environment)) as _)
    }

    async fn take(&self, environment: &Environment) -> Result<C::Connection> {
        // Boxed only once it is polled, because most callers find an idle connection.
        let extend_call = async { Box::pin(self.inner.lookups.extend_call(&environment.clock)).await };
        tokio::select! {
            biased;
            taken = self.take_in_order(environment) => taken,
            // A renewal must fail in time to warn its holder. The engine repeats it.
            never = extend_call, if !Budget::current().is_urgent() => match never {},
        }
    }

    async fn run(connection: &mut C::Connection, request: Request) -> Result<Rows, Failure> {
        request.commit(connection).await
    }

    fn put_back(&self, environment: &Environment, connection: C::Connection, is_usable: bool) {
        let mut state = self.inner.state();
        state.in_use -= 1;
        if is_usable {
            state.idle.push((connection, environment.clock.now()));
        } else {
            // After a restart or a failover, the others would each fail one more request.
            state.idle.clear();
        }
        self.inner.changed.notify_one();
    }

    async fn close(&self) {
        let idle = std::mem::take(&mut self.inner.state().idle);
        for (connection, _) in idle {
            C::close(connection).await;
        }
    }
}

impl<C: Connect> fmt::Debug for ConnectionPool<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConnectionPool").field("hosts", &self.inner.connector.hosts().0).finish_non_exhaustive()
    }
}
