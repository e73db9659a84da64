//! Opens sessions.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use pilotman_core::clock::Sleep;
use pilotman_core::{Error, ErrorKind, Result};
use pilotman_session::{EnvironmentCell, Host, Tokens, allow_inline, catch_panic, connect_any};
use tokio::sync::{Notify, watch};
use tokio::task::AbortHandle;
use tokio_postgres::config::SslMode;
use tokio_postgres::error::SqlState;
use tokio_postgres::tls::NoTlsStream;
use tokio_postgres::{AsyncMessage, Client, Config, NoTls};

use crate::failure;
use crate::options::{Postgres, Scope, TlsMode};
use crate::statements::{VERSION_17, first_row, silence_in};
use crate::wire::{self, CancelKey, Overheard, SessionKey};

/// No time-out of the server may end a session or a wait of ours, and a server whose client has vanished shall notice. What an
/// older server doesn't know is left out there.
const SETTINGS: &str = "set lock_timeout=0;set statement_timeout=0;set idle_in_transaction_session_timeout=0;\
                        set synchronous_commit=on;set default_transaction_read_only=off;set client_min_messages=notice;\
                        set tcp_keepalives_idle=10;set tcp_keepalives_interval=5;set tcp_keepalives_count=3";
const SETTINGS_14: &str = "set idle_session_timeout=0;set client_connection_check_interval=2000";
const VERSION_14: i32 = 140_000;
const SETTINGS_17: &str = "set transaction_timeout=0";

/// Another connection has this long to show that a pooler gives it a session of its own.
const PROBE: Duration = Duration::from_millis(500);

/// So many bytes the server keeps of a session's name.
pub(crate) const APPLICATION: usize = 63;

const IDENTITY: &str = "select pg_catalog.pg_backend_pid(), pg_catalog.pg_is_in_recovery(), \
                        pg_catalog.current_setting('server_version_num'), \
                        (extract(epoch from pg_catalog.clock_timestamp())*1000000)::int8, \
                        (select backend_start::text from pg_catalog.pg_stat_activity \
                        where pid=pg_catalog.pg_backend_pid())";

/// What sessions have in common.
pub(crate) struct Connector {
    pub(crate) postgres: Postgres,
    pub(crate) environment: EnvironmentCell,
    pub(crate) sequence: Sequence,
    /// The pooler before the server was seen to give two connections two sessions.
    pub(crate) is_pooler_checked: AtomicBool,
}

/// What all sessions know of the sequence.
#[derive(Debug, Default)]
pub(crate) struct Sequence {
    pub(crate) tokens: Tokens,
    /// It was seen, and it can give tokens.
    pub(crate) is_known: AtomicBool,
    /// It can't be raised: the role may only use it, or its numbers end too early.
    pub(crate) is_fixed: AtomicBool,
}

/// A connection that is open.
pub(crate) struct Connection {
    pub(crate) client: Client,
    pub(crate) driving: Driving,
    /// It has ended.
    pub(crate) closed: watch::Receiver<bool>,
    /// Something was told on a channel.
    pub(crate) notified: Arc<Notify>,
    /// For how long a wait has last said that it will say nothing.
    pub(crate) silence: watch::Receiver<Duration>,
}

/// The task that moves a connection's bytes. Dropping this closes the connection, whatever stands in it unanswered.
pub(crate) struct Driving(AbortHandle);

impl Drop for Driving {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Who serves a session.
pub(crate) struct Identity {
    pub(crate) process: i32,
    /// When that process began: their numbers come again.
    pub(crate) started: String,
    /// When the session began, in the server's microseconds.
    pub(crate) began: u64,
    pub(crate) version: i32,
    /// What the session is cancelled by.
    pub(crate) key: Option<SessionKey>,
    /// Where that is asked for: the host's name may stand for several servers.
    pub(crate) address: Option<SocketAddr>,
}

impl Identity {
    /// Whether the server that answered is not the one that was spoken to at first.
    pub(crate) fn is_pooled(&self) -> bool {
        self.key.map(SessionKey::process) != Some(self.process)
    }
}

impl Connector {
    /// Connects to the first host that accepts a session.
    pub(crate) async fn any_host(self: &Arc<Self>) -> Result<(Host, Connection, Identity)> {
        let connector = self.clone();
        let open = move |host, address| connector.clone().open(host, address);
        connect_any(&self.environment.get()?.clock, &self.postgres.hosts, self.postgres.connect_timeout, open).await
    }

    async fn open(self: Arc<Self>, host: Host, address: Option<SocketAddr>) -> Result<(Host, Connection, Identity)> {
        let (connection, key, address) = self.dial(&host, address).await?;
        self.begin(&host, connection, key, address).await
    }

    /// Connects and logs in.
    async fn dial(
        &self,
        host: &Host,
        address: Option<SocketAddr>,
    ) -> Result<(Connection, Option<SessionKey>, Option<SocketAddr>)> {
        let connected = wire::connect(&self.postgres, host, address).await?;
        let (encrypted, mut address) = (connected.encrypted, connected.address);
        let (client, mut connection, told) = match self.log_in(host, connected).await {
            // Rules that refuse encrypted connections may take others, as other clients find out by themselves.
            Err((_, true)) if encrypted && self.postgres.tls == TlsMode::Prefer => {
                let connected = wire::connect_with(&self.postgres, TlsMode::Disable, host, address).await?;
                address = connected.address;
                self.log_in(host, connected).await
            }
            logged_in => logged_in,
        }
        .map_err(|(error, _)| error)?;
        let (closer, closed) = watch::channel(false);
        let (speaker, silence) = watch::channel(Duration::ZERO);
        let notified = Arc::new(Notify::new());
        let notify = notified.clone();
        // It lives as long as the session; its end is what tells that the connection has ended.
        let driving = tokio::spawn(allow_inline(async move {
            loop {
                match poll_fn(|cx| connection.poll_message(cx)).await {
                    Some(Ok(AsyncMessage::Notification(_))) => notify.notify_one(),
                    Some(Ok(AsyncMessage::Notice(notice))) => {
                        if let Some(silence) = silence_in(notice.message()) {
                            speaker.send_replace(silence);
                        }
                    }
                    Some(Ok(_)) => {}
                    Some(Err(error)) => {
                        tracing::debug!(%error, "a session's connection has failed");
                        break;
                    }
                    None => break,
                }
            }
            let _ = closer.send(true);
        }));
        let connection = Connection { client, driving: Driving(driving.abort_handle()), closed, notified, silence };
        Ok((connection, told.key(), address))
    }

    /// Logs in; with an error comes whether the server's rules have no line for such a connection.
    async fn log_in(
        &self,
        host: &Host,
        connected: wire::Connected,
    ) -> Result<(Client, tokio_postgres::Connection<Overheard, NoTlsStream>, CancelKey), (Error, bool)> {
        let (stream, told) = Overheard::new(connected.stream);
        let config = self.config().map_err(|error| (error, false))?;
        let user = config.get_user().unwrap_or_default().to_owned();
        let work = async {
            config.connect_raw(stream, NoTls).await.map_err(|error| {
                let is_refused = error.code() == Some(&SqlState::INVALID_AUTHORIZATION_SPECIFICATION);
                (failure::of_connecting(&host.to_string(), &user, error), is_refused)
            })
        };
        let broken = |what| (Error::unavailable(format!("{host} did not begin a session: {what}")), false);
        let (client, connection) = catch_panic(work, broken).await?;
        Ok((client, connection, told))
    }

    /// Whether another connection is served by the same process, while this one is open.
    async fn is_shared(&self, host: &Host, address: Option<SocketAddr>, process: i32) -> Result<bool> {
        let other = async {
            let (other, ..) = self.dial(host, address).await.ok()?;
            let messages = other.client.simple_query("select pg_catalog.pg_backend_pid()").await.ok()?;
            first_row(&messages)?.get(0)?.parse::<i32>().ok()
        };
        // A pooler whose sessions are all in use has the other one wait.
        let late = Sleep::new(self.environment.get()?.clock.clone(), PROBE);
        tokio::select! {
            biased;
            other = other => Ok(other == Some(process)),
            () = late => Ok(false),
        }
    }

    fn config(&self) -> Result<Config> {
        let postgres = &self.postgres;
        let mut config = Config::new();
        // Encryption is a matter of the stream.
        let name = self.environment.get()?.labelled(&postgres.application_name, APPLICATION);
        config.ssl_mode(SslMode::Disable).application_name(name);
        let user =
            postgres.user.clone().or_else(|| std::env::var("USER").ok()).unwrap_or_else(|| "postgres".to_owned());
        config.dbname(postgres.database.as_deref().unwrap_or(&user)).user(user);
        if let Some(password) = &postgres.password {
            config.password(password.read()?);
        }
        if let Some(options) = &postgres.startup_options {
            config.options(options);
        }
        Ok(config)
    }

    /// Looks who serves, and sets what a session needs.
    async fn begin(
        self: &Arc<Self>,
        host: &Host,
        connection: Connection,
        key: Option<SessionKey>,
        address: Option<SocketAddr>,
    ) -> Result<(Host, Connection, Identity)> {
        let client = &connection.client;
        let failed = |error| failure::of_connecting(&host.to_string(), "", error);
        let messages = client.simple_query(IDENTITY).await.map_err(failed)?;
        let row = first_row(&messages);
        let column = |at: usize| row.and_then(|row| row.get(at)).unwrap_or_default();
        let number = |at: usize| column(at).parse::<i32>();
        let (Ok(process), Ok(version)) = (number(0), number(2)) else {
            return Err(Error::new(ErrorKind::Internal, format!("{host} does not say who it is")));
        };
        if column(1) == "t" {
            // It may be about to be promoted.
            return Err(Error::unavailable(format!("{host} is a standby, whose locks nobody else sees"))
                .with_advice("connect to the primary; with several hosts the standbys are passed over")
                .no_effect(true));
        }
        let scope = self.postgres.scope;
        if scope == Scope::Session && !self.postgres.trusts_pooler && key.map(SessionKey::process) != Some(process) {
            return Err(Error::misconfigured(format!(
                "a pooler stands before {host}: it may give a session's locks to others"
            ))
            .with_advice(
                "connect to the server itself, or hold locks in transactions (scope=transaction); if the pooler gives each \
                 connection a server session of its own (pool_mode=session), say so (pooler=session)",
            ));
        }
        if scope == Scope::Session && key.map(SessionKey::process) != Some(process) {
            if !self.is_pooler_checked.load(Ordering::Acquire) && self.is_shared(host, address, process).await? {
                return Err(failure::shared_session());
            }
            self.is_pooler_checked.store(true, Ordering::Release);
        }
        // Through a pooler, the settings of a session would be others' as well, and those of a transaction end with it.
        let is_ours = scope == Scope::Session || key.map(SessionKey::process) == Some(process);
        if is_ours {
            client.batch_execute(SETTINGS).await.map_err(failed)?;
            if version >= VERSION_14
                && let Err(error) = client.batch_execute(SETTINGS_14).await
            {
                // Not all systems can look after their clients.
                tracing::debug!(%error, "a setting is not to be had");
                client.batch_execute("set idle_session_timeout=0").await.map_err(failed)?;
            }
        }
        if is_ours && version >= VERSION_17 {
            client.batch_execute(SETTINGS_17).await.map_err(failed)?;
        }
        let identity = Identity {
            process,
            started: column(4).to_owned(),
            began: column(3).parse().unwrap_or(0),
            version,
            key,
            address,
        };
        Ok((host.clone(), connection, identity))
    }
}
