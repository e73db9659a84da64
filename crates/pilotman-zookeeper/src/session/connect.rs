//! Connects to the ensemble and opens a session.
//!
//! The workarounds here are for `zookeeper-client` 0.11.3.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, select_all};
use futures_util::stream::{FuturesUnordered, StreamExt};
use pilotman_core::backend::{BackendError, Effect, Environment};
use pilotman_core::clock::{Clock, Sleep, Time};
use pilotman_core::unstable::logs;
use pilotman_core::{Error, ErrorKind, Result};
use zookeeper_client::{Client, Connector, Error as DriverError};

use crate::connection::fallback::fallback_address;
use crate::connection::tcp::{self, RETRY_PAUSE};
use crate::connection::tls::{self, CertificateRules};
use crate::connection::tunnel::Tunnel;
use crate::connection::{four_letter, sasl, tasks};
use crate::options::ZooKeeper;
use crate::options::host::Host;
use crate::session::state::Session;
use crate::session::watch_budget::WatchBudget;

/// How long an attempt to connect runs before another one starts in parallel.
const HEAD_START: Duration = Duration::from_millis(400);
/// The maximum number of concurrent attempts. By default, a member accepts 60 connections from one address.
const MAX_ATTEMPTS: u32 = 20;
/// No operation timeout makes the driver replace a connection sooner, because the same limit applies to a login.
const MIN_SILENCE_LIMIT: Duration = Duration::from_millis(750);

/// Returns the error for a session that didn't open within the connect timeout.
pub(crate) fn timeout_error(zookeeper: &ZooKeeper) -> Error {
    let limit = zookeeper.connect_timeout;
    Error::unsent(format!("can't open a session within {limit:?} at {}", members(zookeeper))).with_advice(
        "check that the servers are reachable, a majority is running, and this host is within maxClientCnxns",
    )
}

fn members(zookeeper: &ZooKeeper) -> String {
    zookeeper.hosts.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// Opens a session. The caller must enforce the connect timeout.
pub(crate) async fn open_session(zookeeper: &ZooKeeper, environment: &Environment) -> Result<Arc<Session>> {
    let clock = &environment.clock;
    // Limit each DNS lookup to half of the timeout. If a lookup hangs, there is still time to connect to other members.
    let lookup = |host| tcp::addresses_within(clock, tcp::addresses(host), zookeeper.connect_timeout / 2);
    let known_addresses = join_all(zookeeper.hosts.iter().map(lookup)).await;
    // For what the driver can't do, use the tunnel, a TLS proxy on a loopback port.
    let mut rules = match &zookeeper.tls {
        Some(tls) if !tls::suits_driver(tls, &zookeeper.hosts)? => CertificateRules::Tunnel,
        _ => CertificateRules::Driver,
    };
    loop {
        // Choose again in each round, because no member serves clients during an election.
        let hosts = zookeeper.hosts.iter().zip(&known_addresses);
        let fallbacks = hosts.map(|(host, known)| fallback_address(clock, host, zookeeper.tls.as_ref(), known));
        let mut addresses = join_all(fallbacks).await;
        let mut tunnel = None;
        // The driver verifies certificates against the host it connects to. That fails if a fallback address replaces
        // the host name.
        if zookeeper.tls.is_some() && addresses.iter().any(Option::is_some) {
            rules = CertificateRules::Tunnel;
        }
        let mut connector = connector(zookeeper, environment.operation_timeout);
        match (&zookeeper.tls, rules) {
            (None, _) => {}
            (Some(tls), CertificateRules::Driver) => connector = connector.with_tls(tls::options(tls)?),
            (Some(tls), CertificateRules::Tunnel) => {
                let tunnel = tunnel.insert(Tunnel::open(zookeeper, tls, &addresses, clock).await?);
                connector = connector.with_tls(tunnel.driver_options.clone());
                addresses = tunnel.addresses.iter().copied().map(Some).collect();
            }
        }
        let connector_with_login = with_credentials(zookeeper, connector.clone())?;
        tasks::ensure_driver_can_start()?;
        let connection_string = connection_string(zookeeper, &addresses);
        let connect_started = clock.now();
        match tasks::on_this_runtime(connect(zookeeper, &connector_with_login, &connection_string, clock)).await {
            Ok(client) => {
                // The only way to learn whether the servers require a login is to connect again without one.
                let may_require_sasl = zookeeper.sasl.is_some()
                    && tasks::on_this_runtime(connect(zookeeper, &connector, &connection_string, clock)).await.is_err();
                let watches = WatchBudget::new(client.path(), may_require_sasl);
                return init_session(zookeeper, environment, client, tunnel, watches, connect_started);
            }
            Err(DriverError::AuthFailed) => {
                let advice = match zookeeper.sasl {
                    Some(_) => {
                        "check the credentials (white space around them counts), and use only ASCII in them; ZooKeeper \
                         3.9 may also need fips-mode=false for DIGEST-MD5"
                    }
                    None if zookeeper.auth.is_empty() => {
                        "the servers require a login; set a user and a password, and for SASL auth=sasl-digest-md5"
                    }
                    None => "check that the servers support the scheme; if they require SASL, set auth=sasl-digest-md5",
                };
                return Err(Error::misconfigured("ZooKeeper rejected the authentication").with_advice(advice));
            }
            Err(DriverError::BadArguments(why)) => {
                return Err(Error::misconfigured(format!("the connection options are invalid: {why}")));
            }
            Err(error) => {
                logs::debug!(%error, "no member of the ensemble opened a session");
                match probe(zookeeper, rules, clock).await {
                    // Retry through the tunnel, which may accept a certificate that the driver rejects.
                    Err(error)
                        if error.kind() == ErrorKind::Misconfigured
                            && zookeeper.tls.is_some()
                            && rules == CertificateRules::Driver =>
                    {
                        rules = CertificateRules::Tunnel
                    }
                    probed => probed?,
                }
            }
        }
        Sleep::new(environment.clock.clone(), RETRY_PAUSE).await;
    }
}

/// Returns the first result of staggered attempts. The driver tries the members one by one in random order, so one
/// silent member could use up the connect timeout of a single attempt.
async fn connect(
    zookeeper: &ZooKeeper,
    connector: &Connector,
    connection_string: &str,
    clock: &Arc<dyn Clock>,
) -> Result<Client, DriverError> {
    let count = if zookeeper.hosts.len() > 1 { MAX_ATTEMPTS } else { 1 };
    let attempts = (0..count).map(|index| {
        Box::pin(async move {
            Sleep::new(clock.clone(), HEAD_START * index).await;
            if zookeeper.tls.is_some() {
                connector.clone().secure_connect(connection_string).await
            } else {
                connector.clone().connect(connection_string).await
            }
        })
    });
    select_all(attempts).await.0
}

/// Returns the driver's connection string. Each `Some` in `addresses` replaces the host at the same index.
fn connection_string(zookeeper: &ZooKeeper, addresses: &[Option<SocketAddr>]) -> String {
    let members = zookeeper.hosts.iter().zip(addresses);
    let members: Vec<_> = members
        .map(|(host, address)| address.map_or_else(|| host.to_string(), |address| address.to_string()))
        .collect();
    format!("{}{}", members.join(","), zookeeper.chroot.as_deref().unwrap_or_default())
}

fn connector(zookeeper: &ZooKeeper, operation_timeout: Duration) -> Connector {
    let timeout = zookeeper.session_timeout;
    // The driver may try a silent member a second time before it moves on. Both waits must fit into half of the session
    // timeout, because a hold may have only that much time left.
    let timeout_per_member = timeout / if zookeeper.hosts.len() > 1 { 5 } else { 3 };
    // The driver replaces a connection after a silence of this length, plus at most an eighth. So a request that has
    // timed out gets a new connection when it is repeated.
    let timeout_per_member = timeout_per_member.min((operation_timeout * 3 / 2).max(MIN_SILENCE_LIMIT));
    Client::connector().with_session_timeout(timeout).with_connection_timeout(timeout_per_member).with_fail_eagerly()
}

fn with_credentials(zookeeper: &ZooKeeper, mut connector: Connector) -> Result<Connector> {
    for (scheme, secret) in &zookeeper.auth {
        connector = connector.with_auth(scheme, &secret.read()?);
    }
    if let Some((user, password)) = &zookeeper.sasl {
        connector = connector.with_sasl(sasl::options(user, password)?);
    }
    Ok(connector)
}

/// Checks whether a retry can help. Fails if every member is unreachable or fails the TLS handshake.
async fn probe(zookeeper: &ZooKeeper, rules: CertificateRules, clock: &Arc<dyn Clock>) -> Result<()> {
    let mut probes: FuturesUnordered<_> =
        zookeeper.hosts.iter().map(|host| probe_member(zookeeper, rules, host, clock)).collect();
    let mut config_error = None;
    let mut reasons = Vec::new();
    while let Some(answer) = probes.next().await {
        match answer {
            // One usable member is enough, and another one may never answer.
            Ok(None) => return Ok(()),
            Ok(error) => config_error = error,
            Err(reason) => reasons.push(reason),
        }
    }
    if let Some(config_error) = config_error {
        return Err(config_error);
    }
    Err(Error::unsent(format!("no member of the ZooKeeper ensemble can be reached ({})", reasons.join("; ")))
        .with_advice("check the hosts and ports, and that the servers are running"))
}

/// Returns the configuration error that makes a member unusable, if any. Fails if the member is unreachable.
async fn probe_member(
    zookeeper: &ZooKeeper,
    rules: CertificateRules,
    host: &Host,
    clock: &Arc<dyn Clock>,
) -> Result<Option<Error>, String> {
    let stream = tcp::connect(host).await.map_err(|error| format!("{host}: {error}"))?;
    // One port can serve both TLS and plain text, so a TLS handshake alone doesn't show that a member requires TLS.
    let plain_reply = async || four_letter::query(clock, host, "srvr").await.unwrap_or_default().to_lowercase();
    let error = match &zookeeper.tls {
        Some(options) => match tls::probe(options, rules, host, stream, clock).await {
            Err(error) if error.kind() == ErrorKind::Misconfigured => Some(error),
            Err(_) => plain_reply().await.starts_with("zookeeper version").then(|| {
                Error::misconfigured(format!("{host} doesn't use TLS")).with_advice("use the server's secureClientPort")
            }),
            Ok(()) => None,
        },
        None => (!plain_reply().await.contains("zookeeper") && tls::is_offered(host, stream, clock).await)
            .then(|| Error::misconfigured(format!("{host} requires TLS")).with_advice("use zookeeper+tls://")),
    };
    Ok(error.map(|error| error.with_effect(Effect::None)))
}

/// Checks the timeout of a new session.
fn init_session(
    zookeeper: &ZooKeeper,
    environment: &Environment,
    client: Client,
    tunnel: Option<Tunnel>,
    watches: WatchBudget,
    connect_started: Time,
) -> Result<Arc<Session>> {
    let requested = zookeeper.session_timeout;
    let granted = client.session_timeout();
    if granted < requested {
        return Err(Error::misconfigured(format!(
            "the servers keep a session for {granted:?} at most, not for {requested:?}"
        ))
        .with_advice("lower session-timeout, or raise maxSessionTimeout on the servers"));
    }
    // Rely only on the requested timeout, even if the servers granted more.
    Ok(Session::new(client, tunnel, watches, requested, environment.clone(), connect_started))
}
