//! Finds *rivals*: writable servers in one list of hosts, each with its own locks.
//!
//! An old primary that restarts writable is one. Clients that reach it don't exclude those that reach the new primary.
//! So a client's first login goes to all hosts at once. Later logins try the hosts in turn, and compare them again only
//! if they reach another server.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, Stream, StreamExt};
use pilotman_core::backend::{BackendError, within};
use pilotman_core::clock::{Clock, Time};
use pilotman_core::{Error, Result};

use crate::host::{Host, connect_any, connect_timed_out};
use crate::resolver::ConnectTimeout;
use crate::stagger::host_list_error;

/// How long the other hosts get after the first login. A silent host must not stop the clients of a healthy one.
const SILENCE_LIMIT: Duration = Duration::from_secs(1);

/// The advice for several writable servers.
pub const RIVALS_ADVICE: &str = "make all but the primary read-only, also an old primary, or list only the primary";

/// Says that these servers are rivals.
pub fn describe_rivals(servers: &[String]) -> String {
    format!("{} accept writes, and each has its own locks", servers.join(" and "))
}

/// An open connection to a server that would grant locks.
pub trait Login: Send + 'static {
    /// Returns the host of the connection.
    fn host(&self) -> &Host;

    /// Returns a text that tells the server from others. `None` if that is unknown, or if the server is no rival.
    fn server(&self) -> Option<&str>;

    /// Like [`Self::server`], but equal on all members of a cluster. It may take a round trip.
    fn cluster(&mut self) -> impl Future<Output = Option<String>> + Send;

    /// Logs out.
    fn close(self) -> impl Future<Output = ()> + Send;
}

/// What a client has found out about its hosts.
#[derive(Debug, Default)]
pub struct Rivals(Mutex<Option<Comparison>>);

#[derive(Debug, Clone)]
struct Comparison {
    /// The server that the client has chosen.
    server: Option<String>,
    refusal: Option<Error>,
    time: Time,
}

impl Rivals {
    fn latest(&self) -> MutexGuard<'_, Option<Comparison>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the error for the rivals of the latest comparison, and its time. `None` if there were no rivals.
    pub fn refusal(&self) -> Option<(Error, Time)> {
        let Comparison { refusal, time, .. } = self.latest().clone()?;
        Some((refusal?, time))
    }

    /// Like [`connect_any`], but also returns an error if the server has a rival. The connection must then grant no
    /// lock, but can still show and break them.
    ///
    /// # Errors
    ///
    /// Those of [`connect_any`].
    pub async fn connect<L, F>(
        &self,
        clock: &Arc<dyn Clock>,
        hosts: &[Host],
        timeout: ConnectTimeout,
        open: impl Fn(Host, Option<SocketAddr>) -> F + Clone + Send + Sync + 'static,
    ) -> Result<(L, Option<Error>)>
    where
        L: Login,
        F: Future<Output = Result<L>> + Send + 'static,
    {
        if hosts.len() < 2 {
            return Ok((connect_any(clock, hosts, timeout, open).await?, None));
        }
        let latest = self.latest().clone();
        if let Some(Comparison { server, refusal: None, .. }) = &latest {
            let login = connect_any(clock, hosts, timeout, open.clone()).await?;
            if login.server() == server.as_deref() {
                return Ok((login, None));
            }
            within(clock, SILENCE_LIMIT, login.close()).await;
        }

        let mut logins = connect_all(clock, hosts, timeout, open).await?;
        let found = within(clock, timeout.limit(), find_rivals(&mut logins)).await;
        let refusal = found.ok_or_else(|| connect_timed_out(logins[0].host(), timeout.limit()))?;

        // Among rivals, the client stays with the server that has its holds.
        let previous = latest.and_then(|latest| latest.server).filter(|_| refusal.is_some());
        let position = previous.and_then(|server| logins.iter().position(|login| login.server() == Some(&server)));
        let login = logins.remove(position.unwrap_or(0));
        let server = login.server().map(str::to_owned);
        *self.latest() = Some(Comparison { server, refusal: refusal.clone(), time: clock.now() });
        within(clock, SILENCE_LIMIT, join_all(logins.into_iter().map(L::close))).await;
        Ok((login, refusal))
    }
}

/// Logs in to all hosts at once. Returns at least one login, in the order of the hosts.
async fn connect_all<L, F>(
    clock: &Arc<dyn Clock>,
    hosts: &[Host],
    timeout: ConnectTimeout,
    open: impl Fn(Host, Option<SocketAddr>) -> F + Clone + Send + Sync + 'static,
) -> Result<Vec<L>>
where
    L: Login,
    F: Future<Output = Result<L>> + Send + 'static,
{
    let mut running = FuturesUnordered::new();
    for (nth, host) in hosts.iter().enumerate() {
        let clock = clock.clone();
        let host = [host.clone()];
        let open = open.clone();
        running.push(async move { (nth, connect_any(&clock, &host, timeout, open).await) });
    }
    let mut logins = BTreeMap::new();
    let mut errors = BTreeMap::new();
    while logins.is_empty() {
        match running.next().await {
            Some((nth, Ok(login))) => drop(logins.insert(nth, login)),
            Some((nth, Err(error))) => drop(errors.insert(nth, error)),
            None => {
                let error = host_list_error(&Vec::from_iter(errors.into_values()));
                return Err(error.unwrap_or_else(|| Error::misconfigured("no host is set")));
            }
        }
    }
    let other_hosts = async {
        while let Some((nth, login)) = running.next().await {
            logins.extend(login.map(|login| (nth, login)));
        }
    };
    if within(clock, SILENCE_LIMIT, other_hosts).await.is_none() {
        tokio::spawn(close_late_logins(clock.clone(), running.map(|(_, login)| login)));
    }
    Ok(logins.into_values().collect())
}

/// Lets the logins to slow hosts finish. MySQL blocks a machine that has broken off 100 handshakes in a row.
async fn close_late_logins<L: Login>(clock: Arc<dyn Clock>, mut logins: impl Stream<Item = Result<L>> + Unpin) {
    while let Some(login) = logins.next().await {
        if let Ok(login) = login {
            within(&clock, SILENCE_LIMIT, login.close()).await;
        }
    }
}

/// Returns the error for logins that have reached rivals.
async fn find_rivals<L: Login>(logins: &mut [L]) -> Option<Error> {
    // Two addresses can be one server.
    if logins.iter().filter_map(L::server).collect::<BTreeSet<_>>().len() < 2 {
        return None;
    }
    let mut questions = Vec::new();
    for login in &mut *logins {
        questions.push(login.cluster());
    }
    let clusters = join_all(questions).await;

    let mut seen = BTreeSet::new();
    let mut rivals = Vec::new();
    for (login, cluster) in logins.iter().zip(clusters) {
        if cluster.is_some_and(|cluster| seen.insert(cluster)) {
            rivals.push(login.host().to_string());
        }
    }
    (rivals.len() > 1).then(|| Error::unsent(describe_rivals(&rivals)).with_advice(RIVALS_ADVICE))
}
