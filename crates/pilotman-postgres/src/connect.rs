//! Opens connections and logs in.

use std::future::{pending, poll_fn};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use pilotman_connect::unstable::Rivals;
use pilotman_connect::{Host, catch_panic, connect_any};
use pilotman_core::backend::within;
use pilotman_core::unstable::{explain_refusal, logs};
use pilotman_core::{Error, Result};
use pilotman_session::unstable::PrimarySearch;
use pilotman_session::unstable::server_state::Sight;
use pilotman_session::unstable::table::TableCheck;
use pilotman_session::{EnvironmentCell, QueueTimer, Tokens};
use tokio::sync::{Notify, watch};
use tokio::task::AbortHandle;
use tokio_postgres::error::SqlState;
use tokio_postgres::{AsyncMessage, Client, Config};

use crate::authentication::{self, SettledTls};
use crate::failure;
use crate::options::{Postgres, TlsMode};
use crate::session::server_check::ServerState;
use crate::statements::parse_notice_interval;
use crate::wire::{self, KeyRecorder, SessionKey, SessionKeySlot};

pub(crate) mod client_name;
mod failover;
pub(crate) mod setup;
use client_name::SoleLock;

/// The maximum number of bytes that the server keeps of `application_name`.
pub(crate) const MAX_APPLICATION_NAME: usize = 63;

/// How long a refused login may take to log out.
const LOGOUT_TIMEOUT: Duration = Duration::from_millis(100);

/// The state that sessions share.
pub(crate) struct Connector {
    pub(crate) postgres: Postgres,
    pub(crate) environment: EnvironmentCell,
    pub(crate) sequence: Sequence,
    pub(crate) sole_lock: SoleLock,
    pub(crate) table_check: Arc<TableCheck>,
    rivals: Rivals,
    pub(crate) primary_search: Arc<PrimarySearch>,
    /// Whether a test has shown that the pooler doesn't share sessions. The test then isn't repeated.
    pub(crate) is_pooler_checked: AtomicBool,
    pub(crate) has_warned_of_lost_cancels: AtomicBool,
    pub(crate) is_record_table_checked: AtomicBool,
}

/// The state of the fencing token sequence, shared by all sessions.
#[derive(Debug, Default)]
pub(crate) struct Sequence {
    pub(crate) tokens: Tokens,
    /// Whether the client has a lock that needs tokens.
    pub(crate) is_wanted: AtomicBool,
    /// Whether the sequence exists and is valid.
    pub(crate) is_validated: AtomicBool,
}

/// What a new session is for.
pub(crate) enum Purpose {
    Locks,
    /// To end a broken session on this host, which may be an old primary.
    Cleanup(Host),
}

/// A connection whose session is set up.
pub(crate) struct Login {
    pub(crate) host: Host,
    pub(crate) connection: Connection,
    pub(crate) identity: Identity,
}

/// An open connection.
pub(crate) struct Connection {
    pub(crate) client: Client,
    task: ConnectionTask,
    /// Becomes `true` when the connection ends.
    pub(crate) closed: watch::Receiver<bool>,
    /// Signals a notification on any channel.
    pub(crate) notified: Arc<Notify>,
    /// The time until the server's next `NOTICE`. During a wait, the server sends notices as a sign of life, and each
    /// one announces this interval.
    pub(crate) notice_interval: watch::Receiver<Duration>,
    /// The major version that the server announced at login, in the form of `server_version_num`.
    announced_version: Option<i32>,
}

impl Connection {
    /// Logs out and closes the connection.
    pub(crate) async fn close(self) {
        let Self { client, task, mut closed, .. } = self;
        // The driver logs out when its client is dropped.
        drop(client);
        let _ = closed.wait_for(|closed| *closed).await;
        drop(task);
    }
}

/// The task that drives a connection. Dropping it closes the connection, even with unanswered statements.
struct ConnectionTask(AbortHandle);

impl Drop for ConnectionTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The server process of a session.
pub(crate) struct Identity {
    /// The process id.
    pub(crate) process: i32,
    /// The process start time, needed because the server reuses process ids.
    pub(crate) started: String,
    /// The start of the session, in microseconds of the server's clock.
    pub(crate) began_micros: u64,
    /// The server's state at the login. `None` if the role can't read it.
    pub(crate) server: Option<ServerState>,
    /// Where the role may look for a read-only setting.
    pub(crate) sight: Sight,
    pub(crate) version: i32,
    /// The key that cancels a statement of the session.
    pub(crate) key: Option<SessionKey>,
    /// The address for cancel requests. The host name isn't enough, because it may resolve to several servers.
    pub(crate) address: Option<SocketAddr>,
}

impl Identity {
    /// Returns whether the session is behind a pooler. The sign is that statements run in a different process from the
    /// one announced at login.
    pub(crate) fn is_pooled(&self) -> bool {
        self.key.map(SessionKey::process) != Some(self.process)
    }
}

impl Connector {
    pub(crate) fn new(postgres: Postgres) -> Self {
        Self {
            table_check: TableCheck::new(postgres.has_chosen_scope),
            postgres: postgres.with_implied_tls(),
            environment: EnvironmentCell::default(),
            sequence: Sequence::default(),
            sole_lock: SoleLock::default(),
            rivals: Rivals::default(),
            primary_search: Arc::default(),
            is_pooler_checked: AtomicBool::new(false),
            has_warned_of_lost_cancels: AtomicBool::new(false),
            is_record_table_checked: AtomicBool::new(false),
        }
    }

    /// Connects to the first host that suits the purpose. Also returns an error if the session must grant no lock.
    pub(crate) async fn connect_to_any_host(
        self: &Arc<Self>,
        purpose: Purpose,
        timer: Option<QueueTimer>,
    ) -> Result<(Login, Option<Error>)> {
        let Purpose::Cleanup(first) = purpose else { return Box::pin(self.connect_to_primary(timer)).await };
        let mut hosts = self.postgres.hosts.clone();
        hosts.sort_by_key(|host| *host != first);
        let connector = self.clone();
        let open = move |host, address| connector.clone().open(host, address, timer.clone());
        Ok((connect_any(&self.environment.get()?.clock, &hosts, self.postgres.connect_timeout, open).await?, None))
    }

    async fn open(
        self: Arc<Self>,
        host: Host,
        address: Option<SocketAddr>,
        timer: Option<QueueTimer>,
    ) -> Result<Login> {
        let (connection, key, address) = self.dial(&host, address).await?;
        // A full PgBouncer accepts the login, and then queues the first statement for two minutes.
        let queued = timer.map_or_else(|| Box::pin(pending()) as _, |start| start());
        let identity = tokio::select! {
            biased;
            identity = self.set_up_session(&host, &connection, key, address) => identity,
            () = queued => return Err(failure::queued_login(&host)),
        };
        match identity {
            Ok(identity) => Ok(Login { host, connection, identity }),
            Err(error) => {
                // A standby would log a fatal error for the statements that it is still answering.
                within(&self.environment.get()?.clock, LOGOUT_TIMEOUT, connection.close()).await;
                Err(error)
            }
        }
    }

    /// Connects and logs in.
    pub(crate) async fn dial(
        &self,
        host: &Host,
        address: Option<SocketAddr>,
    ) -> Result<(Connection, Option<SessionKey>, Option<SocketAddr>)> {
        let mut connected = wire::connect(&self.postgres, host, address).await?;
        let encrypted = connected.encrypted;
        let mut address = connected.address;
        let handshake_error = connected.tls_error.take();
        let (client, mut connection, key_slot) = match self.log_in(host, connected).await {
            // `pg_hba.conf` may accept only unencrypted connections. Retry without TLS, as libpq does.
            Err((tls_error, true)) if encrypted && self.postgres.tls == TlsMode::Prefer => {
                let connected = wire::connect_with(&self.postgres, TlsMode::Disable, host, address).await?;
                address = connected.address;
                match self.log_in(host, connected).await {
                    // Report the TLS error, because only that one can mention a missing client certificate.
                    Err((plaintext_error, true)) => Err((tls_error.with_source(plaintext_error), true)),
                    logged_in => logged_in,
                }
            }
            logged_in => logged_in,
        }
        .map_err(|(error, is_refused)| match handshake_error {
            // The server may have refused the connection only because it is unencrypted.
            Some(handshake_error) if is_refused => error.with_source(handshake_error),
            _ => error,
        })?;
        let announced_version = connection.parameter("server_version").and_then(setup::parse_major_version);
        let (closed_sender, closed) = watch::channel(false);
        let (notices, notice_interval) = watch::channel(Duration::ZERO);
        let notified = Arc::new(Notify::new());
        let notify = notified.clone();
        // This task lives as long as the connection, and reports its end.
        let task = tokio::spawn(async move {
            let error = loop {
                match poll_fn(|cx| connection.poll_message(cx)).await {
                    Some(Ok(AsyncMessage::Notification(_))) => notify.notify_one(),
                    Some(Ok(AsyncMessage::Notice(notice))) => {
                        if let Some(notice_interval) = parse_notice_interval(notice.message()) {
                            notices.send_replace(notice_interval);
                        }
                    }
                    Some(Ok(_)) => {}
                    Some(Err(error)) => break Some(error),
                    None => break None,
                }
            };
            // The session's holders don't know yet.
            let _held_back = logs::hold_back();
            if let Some(error) = error {
                logs::debug!(%error, "a session's connection has failed");
            }
            let _ = closed_sender.send(true);
        });
        let task = ConnectionTask(task.abort_handle());
        let connection = Connection { client, task, closed, notified, notice_interval, announced_version };
        Ok((connection, key_slot.key(), address))
    }

    /// Logs in. On failure, the `bool` says whether the server rejected the connection itself, for example because of
    /// `pg_hba.conf` or with a TLS alert.
    async fn log_in(
        &self,
        host: &Host,
        connected: wire::Connected,
    ) -> Result<(Client, tokio_postgres::Connection<KeyRecorder, KeyRecorder>, SessionKeySlot), (Error, bool)> {
        let (stream, key_slot) = KeyRecorder::new(&self.postgres, connected);
        let config = self.config().map_err(|error| (error, false))?;
        let user = config.get_user().unwrap_or_default().to_owned();
        let work = async {
            config.connect_raw(stream, SettledTls).await.map_err(|error| {
                let is_refused = error.code() == Some(&SqlState::INVALID_AUTHORIZATION_SPECIFICATION)
                    || failure::is_tls_alert(&error)
                    || authentication::is_clear_text_request(&error);
                let is_wrong_password = error.code() == Some(&SqlState::INVALID_PASSWORD);
                let password = config.get_password().filter(|_| is_wrong_password).unwrap_or_default();
                let error = failure::connect_error(&host.to_string(), &user, error);
                (explain_refusal(error, &String::from_utf8_lossy(password)), is_refused)
            })
        };
        let panic_error = |cause| (Error::unavailable(format!("can't open a session on {host}: {cause}")), false);
        let (client, connection) = catch_panic(work, panic_error).await?;
        Ok((client, connection, key_slot))
    }

    fn config(&self) -> Result<Config> {
        let postgres = &self.postgres;
        let mut config = Config::new();
        let mut name = self.environment.get()?.labelled(&postgres.application_name, MAX_APPLICATION_NAME);
        if postgres.application_name == client_name::DEFAULT {
            let host = pilotman_core::backend::host_name();
            name = client_name::describe(&name, std::process::id(), &host, self.sole_lock.name());
        }
        // TLS is handled below the driver, in `wire`.
        SettledTls::configure(&mut config, postgres);
        config.application_name(name);
        let user = postgres.user_name();
        config.dbname(postgres.database.as_deref().unwrap_or(&user)).user(user);
        if let Some(password) = &postgres.password {
            config.password(password.read()?);
        }
        if let Some(options) = &postgres.startup_options {
            config.options(options);
        }
        Ok(config)
    }
}
