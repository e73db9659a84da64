//! Parses host addresses, and connects to the first one that accepts a session.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use pilotman_core::backend::{BackendError, within};
use pilotman_core::clock::{Clock, Sleep};
use pilotman_core::{Error, Result};

use crate::panics::catch_connect_panic;
use crate::resolver::{ConnectTimeout, Resolver, unresolved};
use crate::stagger::{ADDRESS_HEAD_START, first_success, host_list_error, race};

/// How long to wait for a host before the next host is tried as well.
const HOST_HEAD_START: Duration = Duration::from_millis(1000);

/// The address of a server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Host {
    /// A host name or IP address, and a port.
    Tcp(String, u16),
    /// The path of a Unix socket.
    Unix(String),
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(host, port) if host.contains(':') => write!(f, "[{host}]:{port}"),
            Self::Tcp(host, port) => write!(f, "{host}:{port}"),
            Self::Unix(path) => f.write_str(path),
        }
    }
}

/// Calls `open` for the addresses of these hosts, and returns the first session that opens. `timeout` is the time
/// that each host gets for all its addresses, and a `Duration` includes the lookup. For a Unix socket, the address is
/// `None`.
///
/// # Errors
///
/// If all hosts fail, returns the error that [`first_success`] selects. That error is wrapped in `Unavailable` if a
/// host earlier in the list is down, or if there are several hosts and all are standbys.
pub async fn connect_any<S, F>(
    clock: &Arc<dyn Clock>,
    hosts: &[Host],
    timeout: impl Into<ConnectTimeout>,
    open: impl Fn(Host, Option<SocketAddr>) -> F + Clone + Send + Sync + 'static,
) -> Result<S>
where
    S: Send + 'static,
    F: Future<Output = Result<S>> + Send + 'static,
{
    let timeout = timeout.into();
    let try_host = |host: Host| {
        let clock = clock.clone();
        let open = open.clone();
        async move {
            let resolver = Resolver::new(clock.clone(), timeout);
            let deadline = resolver.now().after(timeout.limit());
            let timeout_error = connect_timed_out(&host, timeout.limit());
            let addresses = match &host {
                Host::Tcp(name, port) => resolver.resolve(name, *port).await?.into_iter().map(Some).collect(),
                Host::Unix(_) => vec![None],
            };
            // Time out each address separately. One timeout around all of them would let an unresponsive address hide
            // the error of another.
            let try_address = |address| {
                let clock = clock.clone();
                let timeout_error = timeout_error.clone();
                let time_left = deadline.since(resolver.now());
                let opening = Box::pin(open(host.clone(), address));
                async move { within(&clock, time_left, opening).await.unwrap_or(Err(timeout_error)) }
            };
            let opened = first_success(&clock, addresses, ADDRESS_HEAD_START, try_address).await;
            opened.unwrap_or_else(|| Err(unresolved(&host)))
        }
    };
    let pause = || Sleep::new(clock.clone(), HOST_HEAD_START);
    let opened = race(Vec::from(hosts), pause, |host| catch_connect_panic(try_host(host))).await;
    opened.map_err(|errors| host_list_error(&errors).unwrap_or_else(|| Error::misconfigured("no host is set")))
}

/// Returns the error for a host that opened no session within the connect timeout.
pub fn connect_timed_out(host: &impl fmt::Display, limit: Duration) -> Error {
    Error::unsent(format!("can't open a session on {host} within {limit:?}"))
        .with_advice("check that the host is reachable and its server responds")
}

/// Splits `db.example`, `db.example:5432`, `[::1]:5432` or `::1` into a host and a port.
///
/// # Errors
///
/// Returns a phrase such as "has an invalid port", which the caller appends to "the host". The phrase never quotes the
/// input, which may contain a misplaced password.
///
/// ```
/// use pilotman_connect::host_and_port;
///
/// assert_eq!(host_and_port("[::1]:7", 5432), Ok(("::1", 7)));
/// assert_eq!(host_and_port("db.example", 5432), Ok(("db.example", 5432)));
/// assert_eq!(host_and_port("db.example:x", 5432), Err("has an invalid port"));
/// ```
pub fn host_and_port(text: &str, default_port: u16) -> Result<(&str, u16), &'static str> {
    let port = |text: &str| text.parse().ok().filter(|port| *port > 0).ok_or("has an invalid port");
    let (host, number) = match text.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((host, "")) => (host, default_port),
        Some((host, rest)) => (host, port(rest.strip_prefix(':').ok_or("has text after its closing bracket")?)?),
        None if text.matches(':').count() > 1 => (text, default_port),
        None => match text.split_once(':') {
            Some((host, number)) => (host, port(number)?),
            None => (text, default_port),
        },
    };
    if host.is_empty() || host.contains(|c: char| c.is_whitespace() || c.is_control() || "/@?#".contains(c)) {
        Err("is not a valid host name")
    } else {
        Ok((host, number))
    }
}
