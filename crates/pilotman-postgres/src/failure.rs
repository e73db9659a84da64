//! Converts server and network errors into pilotman errors.

use std::error::Error as _;
use std::fmt::Display;

use pilotman_connect::{tls_cause, tls_error};
use pilotman_core::backend::{BackendError, Cause, Effect};
use pilotman_core::{Error, ErrorKind};
use pilotman_session::ConnectionLimit;
use pilotman_session::unstable::server_state::{is_stuck_commit, stuck_commit_error};
use tokio_postgres::error::SqlState;

/// The text that identifies a failure of the check in `pooler.rs`. The server quotes it in its error message.
pub(crate) const SHARED_SESSION_MESSAGE: &str = "a pooler gives this session to several clients";

/// The advice for a table whose row-level security keeps the role from writing.
pub(crate) const ROW_SECURITY_ADVICE: &str =
    "create a policy that lets this role read and write all rows of the table, or disable its row-level security";

/// The advice for a read-only primary.
pub(crate) const READ_ONLY_ADVICE: &str = "connect to the new primary; if there is none, set allow=read-only";

/// Returns whether a cancel request ended the statement.
pub(crate) fn is_cancelled(error: &tokio_postgres::Error) -> bool {
    error.code() == Some(&SqlState::QUERY_CANCELED)
}

/// Returns the error for a statement that somebody else has cancelled. `message` is the server's.
pub(crate) fn cancelled(message: &str) -> Error {
    let code = SqlState::QUERY_CANCELED;
    Error::rejected(format!("somebody cancelled the statement: {message} ({})", code.code()))
}

/// Returns whether a `create .. if not exists` lost the race against another client.
pub(crate) fn is_duplicate(error: &tokio_postgres::Error) -> bool {
    matches!(error.code(), Some(&SqlState::UNIQUE_VIOLATION | &SqlState::DUPLICATE_TABLE | &SqlState::DUPLICATE_OBJECT))
}

/// Converts the error of a statement.
pub(crate) fn statement_error(error: tokio_postgres::Error) -> Error {
    let Some(db) = error.as_db_error() else { return connection_error(error) };
    let code = db.code().clone();
    let message = db.message().to_owned();
    let with_cause = |summary: &str| format!("{summary}: {message} ({})", code.code());
    let error = if is_shared_session(&error) {
        shared_session()
    } else if is_standby(&error) {
        standby("the server behind the pooler")
    } else if is_stuck_commit(&message) {
        stuck_commit_error()
    } else if message.contains("statement pooling mode") {
        Error::misconfigured(with_cause("the pooler is in statement mode, which can't keep a lock"))
            .with_advice("set pool_mode=transaction or session at the pooler for this database and user")
    } else if code == SqlState::T_R_DEADLOCK_DETECTED {
        Error::new(ErrorKind::Deadlock, with_cause("the server found a deadlock"))
            .with_advice("take locks in the same order everywhere")
    } else if code == SqlState::INSUFFICIENT_PRIVILEGE {
        Error::misconfigured(with_cause("the role lacks a permission")).with_advice(grant_advice(&message))
    } else if code == SqlState::QUERY_CANCELED {
        cancelled(&message)
    } else if code == SqlState::OUT_OF_MEMORY {
        Error::unavailable(with_cause("the server has no room for more locks"))
            .with_advice("raise max_locks_per_transaction at the server")
    } else if code == SqlState::READ_ONLY_SQL_TRANSACTION {
        read_only("the server")
    } else if is_in_class(&code, &["08", "57"]) {
        // A pooler sends such an error when it gives up on a statement, which the server can still commit.
        return Error::unavailable(with_cause("the server ended the session")).with_effect(Effect::Unknown);
    } else if is_permanent(&code) {
        Error::misconfigured(with_cause("the server can't run the statement"))
            .with_advice("check token-sequence, record-table, and that the server is PostgreSQL 12 or newer")
    } else {
        Error::unavailable(with_cause("the server refused the statement"))
    };
    error.with_effect(Effect::None)
}

/// Converts the error of a statement, and attaches `advice` if the result is `Misconfigured`.
pub(crate) fn statement_error_with_advice(error: tokio_postgres::Error, advice: String) -> Error {
    let error = statement_error(error);
    if error.kind() == ErrorKind::Misconfigured { error.with_advice(advice) } else { error }
}

/// Returns the advice for a missing permission. The server names the object only in its message.
fn grant_advice(message: &str) -> String {
    match message.strip_prefix("permission denied for ").and_then(|object| object.split_once(' ')) {
        Some(("sequence", name)) => format!("grant usage, update on sequence {name} to this role"),
        Some(("table" | "view", name)) if name.starts_with("pg_") => format!("grant select on {name} to this role"),
        Some(("table", name)) => format!("grant select, insert, update on table {name} to this role"),
        Some(("schema", name)) => format!("grant usage on schema {name} to this role"),
        _ if message.contains("row-level security") => ROW_SECURITY_ADVICE.to_owned(),
        _ => "grant the permissions that the backend's page lists".to_owned(),
    }
}

/// Returns whether a standby refused to begin a read-write or serializable transaction. A pooler can switch to a
/// standby while its client stays connected.
pub(crate) fn is_standby(error: &tokio_postgres::Error) -> bool {
    // The message may be translated, but the routines that make these checks keep their names.
    error.as_db_error().is_some_and(|error| {
        *error.code() == SqlState::FEATURE_NOT_SUPPORTED
            && matches!(error.routine(), Some("call_bool_check_hook" | "GetSerializableTransactionSnapshot"))
    })
}

/// Returns the error for a standby.
pub(crate) fn standby(server: impl Display) -> Error {
    not_primary(format!("{server} is a standby, whose locks don't exclude clients of the primary"))
}

/// Says why a read-only primary grants no lock.
pub(crate) fn describe_read_only(server: impl Display) -> String {
    format!("{server} is read-only, so its locks may not exclude the clients of a new primary")
}

/// Returns the error for a read-only primary. It may become writable again, or the address may move.
pub(crate) fn read_only(server: impl Display) -> Error {
    Error::rejected(describe_read_only(server)).with_advice(READ_ONLY_ADVICE).with_cause(Cause::ReadOnly)
}

/// Fails if the value of [`SERVER_KIND`](pilotman_session::unstable::SERVER_KIND) names a server that can't keep locks.
pub(crate) fn check_server_kind(kind: &str, server: impl Display) -> Result<(), Error> {
    match kind {
        "standby" => Err(standby(server)),
        "cockroach" => Err(pilotman_session::unstable::cockroach_error()),
        _ => Ok(()),
    }
}

/// Returns the error for a standby or read-only server. The server may become the primary soon, so a retry can help.
pub(crate) fn not_primary(message: String) -> Error {
    Error::rejected(message).with_advice(pilotman_connect::STANDBY_ADVICE)
}

/// Returns the error for a session that other clients use too.
pub(crate) fn shared_session() -> Error {
    Error::misconfigured("the pooler gives one session to several clients, who would all get each lock")
        .with_advice("hold locks in transactions (scope=transaction), or set pool_mode=session at the pooler")
}

/// Returns whether a statement found that a pooler shares the session. The session's locks may then belong to another
/// client, so don't release them.
pub(crate) fn is_shared_session(error: &tokio_postgres::Error) -> bool {
    error.as_db_error().is_some_and(|error| error.message().contains(SHARED_SESSION_MESSAGE))
}

/// Returns whether a SQLSTATE starts with one of these classes.
fn is_in_class(code: &SqlState, classes: &[&str]) -> bool {
    classes.iter().any(|class| code.code().starts_with(class))
}

/// Returns whether a refused login could succeed later. The SQLSTATE classes cover failed connections, rollbacks,
/// exhausted resources, a database that is being moved, shutdowns, and system and internal errors.
fn is_transient(code: &SqlState) -> bool {
    *code != SqlState::CANT_CHANGE_RUNTIME_PARAM && is_in_class(code, &["08", "40", "53", "55", "57", "58", "XX"])
}

/// Returns whether repeating a statement can't help: a feature, schema, function or column is missing, a value is
/// refused, or a sequence is exhausted. A missing table or sequence is not permanent: the next attempt creates it.
pub(crate) fn is_permanent(code: &SqlState) -> bool {
    *code != SqlState::UNDEFINED_TABLE && is_in_class(code, &["0A", "22", "23", "3F", "42"])
}

/// Returns whether the server sent a TLS alert. TLS 1.3 rejects a client certificate only after the handshake.
pub(crate) fn is_tls_alert(error: &tokio_postgres::Error) -> bool {
    matches!(tls_cause(error), Some(rustls::Error::AlertReceived(_)))
}

/// Returns the error for a waiting session that is still connected but has stopped responding.
pub(crate) fn silent_wait() -> Error {
    Error::unavailable("a waiting session doesn't respond").with_effect(Effect::Unknown)
}

/// Returns the error for a failed connection.
pub(crate) fn connection_error(error: tokio_postgres::Error) -> Error {
    Error::unavailable("the connection to the server has failed").with_source(error).with_effect(Effect::Unknown)
}

/// Returns the error for a new session that waits for one of a pooler's server connections.
pub(crate) fn queued_login(host: impl Display) -> Error {
    Error::unsent(format!("the pooler at {host} has no connection left"))
        .with_source(ConnectionLimit("it answers an open session, but not a new one".to_owned()))
        .with_advice("raise the pooler's pool_size, or give the locks a user of their own")
}

/// Converts an error that occurred while connecting to this host.
pub(crate) fn connect_error(host: &str, user: &str, error: tokio_postgres::Error) -> Error {
    if let Some(cause) = tls_cause(&error) {
        return tls_error(&host, cause);
    }
    if let Some(refusal) = crate::authentication::refusal(host, &error) {
        return refusal;
    }
    let Some(db) = error.as_db_error() else {
        // The server sent no error, but the driver may have refused the login method.
        let inner = error.source().map(ToString::to_string).unwrap_or_default();
        return match () {
            () if inner.contains("password missing") => {
                Error::misconfigured(format!("{host} requires a password, but none is set"))
                    .with_advice("set one, or let the server trust this client (pg_hba.conf)")
            }
            () if inner.contains("unsupported authentication method") || inner.contains("unsupported SASL") => {
                Error::misconfigured(format!("{host} requires an unsupported login method"))
                    .with_advice("use scram-sha-256, cert or trust for this client in pg_hba.conf")
            }
            () if inner.contains("SCRAM iteration count") => {
                Error::misconfigured(format!("{host} requires too many SCRAM iterations for the role {user:?}"))
                    .with_advice("set the password again, with scram_iterations of at most 100000")
            }
            () if inner.contains("embedded null") => {
                Error::misconfigured("the user, password, database, application-name or options contain a NUL byte")
            }
            () => Error::unsent(format!("can't open a session on {host}")).with_source(error),
        };
    };
    let code = db.code().clone();
    let message = db.message();
    let with_cause = |summary: String| format!("{summary}: {message} ({})", code.code());
    // PgBouncer uses `PROTOCOL_VIOLATION` for all its refusals.
    let is_pooler_error = |words: &str| code == SqlState::PROTOCOL_VIOLATION && message.contains(words);
    // PgBouncer's errors mention one of these settings while the server is down.
    let is_outage = ["server_login_retry", "client_login_timeout"].into_iter().any(is_pooler_error);
    // Names, which can contain any of the words below, are quoted or follow a colon.
    let without_names: String = message.split('"').step_by(2).collect();
    let summary = without_names.split(':').next().unwrap_or_default();
    let pooler_refuses_role = code == SqlState::PROTOCOL_VIOLATION
        && !is_outage
        && ["password", "no such user", "login", "authentication failed", "no authentication method", "not allowed"]
            .into_iter()
            .any(|words| summary.contains(words));
    // PgBouncer passes on the server's refusals without their SQLSTATE.
    let is_missing = |object: &str| is_pooler_error(&format!("{object} \"")) && is_pooler_error("does not exist");
    let server_refuses_role = is_missing("role")
        || ["not permitted to log in", "pg_hba.conf", "permission denied for database"]
            .into_iter()
            .any(is_pooler_error);
    // Supavisor uses `INTERNAL_ERROR`, and its versions differ in their capitals.
    let is_supavisor_error = |words: &str| code == SqlState::INTERNAL_ERROR && message.to_lowercase().contains(words);
    let is_pooler_full =
        ["no more connections allowed", "client connections exceeded"].into_iter().any(is_pooler_error)
            || ["max clients reached", "max client connections reached"].into_iter().any(is_supavisor_error);
    let error = if code == SqlState::INVALID_PASSWORD
        || code == SqlState::INVALID_AUTHORIZATION_SPECIFICATION
        || pooler_refuses_role
        || server_refuses_role
    {
        Error::misconfigured(with_cause(format!("{host} refuses the role {user:?}")))
            .with_advice("check the role, the password and pg_hba.conf")
    } else if code == SqlState::INVALID_CATALOG_NAME
        || message.starts_with("no such database")
        || is_missing("database")
    {
        // PgBouncer doesn't use `INVALID_CATALOG_NAME`, so only the message identifies its error.
        Error::misconfigured(with_cause(format!("{host} has no such database"))).with_advice("set an existing database")
    } else if is_pooler_error("SSL required") {
        Error::misconfigured(with_cause(format!("the pooler at {host} requires TLS")))
            .with_advice("set sslmode=require or verify-full")
    } else if is_pooler_error("startup parameter") {
        Error::misconfigured(with_cause(format!("the pooler at {host} refuses an option of the session")))
            .with_advice("leave it out, or add it to ignore_startup_parameters at the pooler")
    } else if code == SqlState::TOO_MANY_CONNECTIONS {
        Error::unavailable(format!("{host} has no connection left"))
            .with_source(ConnectionLimit(format!("{message} ({})", code.code())))
            .with_advice("raise max_connections or the role's or database's connection limit, or lower max-sessions")
    } else if is_pooler_full {
        Error::unavailable(format!("the pooler at {host} has no connection left"))
            .with_source(ConnectionLimit(format!("{message} ({})", code.code())))
            .with_advice("raise that limit at the pooler, or lower max-sessions")
    } else if is_transient(&code) {
        Error::unavailable(with_cause(format!("{host} accepts no sessions at the moment")))
    } else {
        Error::misconfigured(with_cause(format!("{host} refuses the session")))
    };
    error.with_effect(Effect::None)
}
