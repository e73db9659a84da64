//! Control connections, which monitor waiting sessions and send `KILL QUERY` and `KILL CONNECTION`.
//!
//! A waiting session can't send heartbeats, so once per heartbeat another connection looks for it in the process list.
//! If the session is gone, its reply was lost, or the lookup fails three times in a row, the wait starts again. A
//! lookup is skipped if the server has no connection to spare. A wait ends by `KILL QUERY`, or with its session if the
//! server is full.

pub(crate) mod cancel;
pub(crate) mod shared;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};
use pilotman_core::clock::Sleep;
use pilotman_core::unstable::logs;
use pilotman_core::{Error, ErrorKind, Result};
use pilotman_session::{ConnectionLimit, Stop};

use self::shared::Purpose;
use crate::connect::{Connector, Identity, ProcessList, SET_NO_ROW_LIMIT, Server};
use crate::failure::{self, catch_panic};
use crate::login::log_out;
use crate::statements::{self, is_true, text};

/// The minimum number of attempts to end a session. Further attempts are made only until the backend is dropped.
const MIN_KILL_TRIES: u32 = 5;
/// The maximum number of attempts, about an hour's worth. By then, the server has noticed the lost connection, or never
/// will.
const MAX_KILL_TRIES: u32 = 125;
/// The longest pause between attempts.
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// How many checks in a row may fail before a waiting session counts as lost.
const MAX_FAILED_CHECKS: u32 = 3;

/// A connection that controls other sessions.
struct ControlConnection {
    conn: Conn,
}

impl ControlConnection {
    /// Connects to the server.
    async fn open(connector: &Connector, server: &Server) -> Result<Self> {
        let limit = connector.mysql.connect_timeout.limit();
        let timeout_error =
            || Error::unavailable(format!("{} accepted no second connection within {limit:?}", server.host));
        let open = async {
            let mut control = Self { conn: connector.log_in(server).await? };
            control.rows(SET_NO_ROW_LIMIT).await?;
            Ok(control)
        };
        connector.environment.within(limit, Box::pin(open), timeout_error).await
    }

    async fn rows(&mut self, sql: &str) -> Result<Vec<Row>> {
        catch_panic(self.conn.query(sql)).await.map_err(failure::statement_error)
    }

    async fn log_out(self) {
        log_out(self.conn).await;
    }

    /// Returns whether a connection that was kept can serve the session `identity` for this purpose.
    async fn suits(&mut self, identity: &Identity, purpose: Purpose) -> Result<bool> {
        // A read-only server's address may have moved to a new primary. Only a new login shows that to a check.
        if purpose == Purpose::Check && is_true(&self.rows(&statements::read_only()).await?) {
            return Ok(false);
        }
        self.exists(identity).await
    }

    /// Ends a session if it still exists, and waits until it has gone.
    async fn end_session(mut self, identity: &Identity) -> Result<()> {
        let mut statement = format!("KILL CONNECTION {}", identity.id);
        while self.exists(identity).await? {
            self.rows(&std::mem::replace(&mut statement, "DO SLEEP(0.02)".into())).await?;
        }
        self.log_out().await;
        Ok(())
    }

    /// Returns the client address and current command of each of this user's sessions, by connection id.
    async fn snapshot(&mut self) -> Result<HashMap<u64, (String, String)>> {
        const SQL: &str = "SELECT ID, HOST, COMMAND FROM information_schema.PROCESSLIST \
                           WHERE USER=(SELECT USER FROM information_schema.PROCESSLIST WHERE ID=CONNECTION_ID())";
        let rows = self.rows(SQL).await?;
        let read = |row: &Row| Some((text(row, 0)?.parse().ok()?, (text(row, 1)?, text(row, 2)?)));
        Ok(rows.iter().filter_map(read).collect())
    }

    /// Returns whether the session exists. The id alone doesn't prove that: after a restart, or on another server with
    /// the same name, the id may belong to another session.
    async fn exists(&mut self, identity: &Identity) -> Result<bool> {
        let Identity { id, client, began_seconds, server_name, .. } = identity;
        let sql = format!(
            "SELECT HOST, @@global.server_id, @@global.hostname FROM information_schema.PROCESSLIST WHERE ID={id}"
        );
        let rows = self.rows(&sql).await?;
        let Some(row) = rows.first().filter(|row| text(row, 0).as_ref() == Some(client)) else { return Ok(false) };
        if client.contains(':') {
            return Ok(true);
        }
        // Clients of a Unix socket have no port to tell them apart. So the server must be the same, without a restart.
        if [text(row, 1), text(row, 2)] != *server_name {
            return Ok(false);
        }
        let uptime_query =
            format!("SHOW GLOBAL STATUS WHERE Variable_name='Uptime' AND Value+{began_seconds}>=UNIX_TIMESTAMP()");
        Ok(!self.rows(&uptime_query).await?.is_empty())
    }
}

/// Runs `work` to its end, even if the caller stops waiting. MariaDB logs a warning for an interrupted login, and an
/// interrupted statement would cost the kept connection.
async fn to_completion<T: Send + 'static>(work: impl Future<Output = Result<T>> + Send + 'static) -> Result<T> {
    let stopped = |error| Error::unavailable("the task of a control connection has stopped").with_source(error);
    tokio::spawn(work).await.map_err(stopped)?
}

/// Completes when a waiting session no longer exists, when the reply to its `GET_LOCK` has been lost, or when the
/// server can't be checked. A waiting session sends nothing, so without these checks a broken connection would go
/// unnoticed.
pub(crate) async fn until_wait_is_broken(connector: &Arc<Connector>, server: &Server, identity: &Identity, stop: Stop) {
    let Ok(clock) = connector.environment.get().map(|environment| environment.clock.clone()) else {
        return std::future::pending().await;
    };
    let heartbeat = connector.mysql.sessions.heartbeat;
    // A check can reuse a snapshot that is younger than `max_age`.
    let mut pause = heartbeat;
    let mut max_age = heartbeat / 4;
    let mut failed_checks = 0;
    stop.still_waiting(heartbeat);
    while failed_checks < MAX_FAILED_CHECKS {
        Sleep::new(clock.clone(), pause).await;
        if !connector.control.has_connection() && shared::standing_refusal(connector, Purpose::Check).is_some() {
            continue;
        }
        let lookup = to_completion(recent_command(connector.clone(), server.clone(), identity.clone(), max_age)).await;
        let is_idle = matches!(&lookup, Ok(Some(command)) if command == "Sleep");
        match lookup {
            Ok(None) => return,
            // The previous check found the session idle, and this fresh snapshot confirms it. So the reply to its
            // `GET_LOCK` was lost.
            Ok(Some(_)) if is_idle && max_age.is_zero() => return,
            Ok(Some(_)) => {
                failed_checks = 0;
                stop.still_waiting(heartbeat);
            }
            // The password may have changed. More failed logins could make the server lock the account.
            Err(error) if is_final(connector, &error) => {
                logs::warn!(lock.backend = "mysql", %error, "a wait continues without checks of its connection");
                return std::future::pending().await;
            }
            // Neither an unreadable password nor a full server suggests that the waiting session is broken.
            Err(error) if error.kind() == ErrorKind::Misconfigured || ConnectionLimit::is_cause_of(&error) => {
                logs::debug!(%error, "skipping a check of a wait");
            }
            Err(error) => {
                logs::debug!(%error, "can't check a wait");
                failed_checks += 1;
            }
        }
        (pause, max_age) = if is_idle { (heartbeat / 4, Duration::ZERO) } else { (heartbeat, heartbeat / 4) };
    }
}

/// Returns whether a control connection must not be tried again after this error. A password that can't be read, as
/// while its file is replaced, causes no login that the server could count.
fn is_final(connector: &Connector, error: &Error) -> bool {
    error.kind() == ErrorKind::Misconfigured && !connector.is_password_unreadable.load(Ordering::Relaxed)
}

/// Returns what a session is doing, from a snapshot that is at most `max_age` old. Returns `None` if the session
/// doesn't exist.
async fn recent_command(
    connector: Arc<Connector>,
    server: Server,
    identity: Identity,
    max_age: Duration,
) -> Result<Option<String>> {
    let clock = connector.environment.get()?.clock.clone();
    let mut last = connector.snapshot.lock().await;
    let is_fresh = |snapshot: &ProcessList| snapshot.server == server && clock.now().since(snapshot.taken_at) < max_age;
    if !last.as_ref().is_some_and(is_fresh) {
        let mut control = Box::pin(shared::borrow(&connector, &server, &identity, Purpose::Check)).await?;
        let sessions = connector.environment.request(control.connection.snapshot()).await?;
        control.finish().await;
        *last = Some(ProcessList { server: server.clone(), taken_at: clock.now(), sessions });
    }
    let session = last.as_ref().and_then(|snapshot| snapshot.sessions.get(&identity.id));
    // The id may belong to another session, after a restart or on another server with the same name.
    Ok(session.filter(|(client, _)| *client == identity.client).map(|(_, command)| command.clone()))
}

/// Ends the server's side of a session whose state is unknown. Returns whether it is gone.
pub(crate) async fn end_session(connector: Arc<Connector>, server: Server, identity: Identity) -> bool {
    if identity.is_shared {
        // The session may hold the locks of other clients.
        return false;
    }
    let Ok(clock) = connector.environment.get().map(|environment| environment.clock.clone()) else { return false };
    let weak_connector = Arc::downgrade(&connector);
    let mut strong_connector = Some(connector);
    let mut pause = Duration::from_millis(250);
    for nth in 1..=MAX_KILL_TRIES {
        let Some(connector) = strong_connector.clone().or_else(|| weak_connector.upgrade()) else { return false };
        let ended = async {
            let control = ControlConnection::open(&connector, &server).await?;
            connector.environment.request(control.end_session(&identity)).await
        };
        match ended.await {
            Ok(()) => return true,
            // Retrying a refused login could make the server lock the account.
            Err(error) if is_final(&connector, &error) => {
                logs::warn!(lock.backend = "mysql", connection = identity.id, %error, "can't end a session");
                return false;
            }
            Err(error) => logs::debug!(%error, "can't end a session"),
        }
        drop(connector);
        if nth == MIN_KILL_TRIES {
            strong_connector = None;
            logs::warn!(
                lock.backend = "mysql",
                connection = identity.id,
                "can't end a session yet; its locks stay until that succeeds or the server notices that the connection \
                 is gone"
            );
        }
        Sleep::new(clock.clone(), pause).await;
        pause = (pause * 2).min(MAX_RETRY_INTERVAL);
    }
    false
}
