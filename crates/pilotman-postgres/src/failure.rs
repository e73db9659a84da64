//! What an error of the server or the network means for the caller.

use std::error::Error as _;

use pilotman_core::{Error, ErrorKind};
use tokio_postgres::error::SqlState;

/// What the server is made to say then. No error of its own has this code.
pub(crate) const SHARED: &str = "PM001";

/// Whether a statement was ended by a request to cancel it.
pub(crate) fn is_cancelled(error: &tokio_postgres::Error) -> bool {
    error.code() == Some(&SqlState::QUERY_CANCELED)
}

/// An error of a statement.
pub(crate) fn of_statement(error: tokio_postgres::Error) -> Error {
    let Some(db) = error.as_db_error() else { return lost(error) };
    let (code, message) = (db.code().clone(), db.message().to_owned());
    let said = |what: &str| format!("{what}: {message} ({})", code.code());
    let error = if code.code() == SHARED {
        shared_session()
    } else if message.contains("statement pooling mode") {
        Error::misconfigured(said(
            "the pooler before the server gives it single statements, and no lock can live in one",
        ))
        .with_advice("set pool_mode=transaction or session at the pooler for this database and user")
    } else if code == SqlState::T_R_DEADLOCK_DETECTED {
        Error::new(ErrorKind::Deadlock, said("the server found a deadlock"))
            .with_advice("take locks in the same order everywhere")
    } else if code == SqlState::INSUFFICIENT_PRIVILEGE {
        Error::misconfigured(said("the role may not do this"))
            .with_advice("grant it what the page of the backend lists")
    } else if code == SqlState::QUERY_CANCELED {
        Error::unavailable(said("somebody cancelled the statement"))
    } else if code == SqlState::OUT_OF_MEMORY {
        Error::unavailable(said("the server has no room for more locks"))
            .with_advice("raise max_locks_per_transaction at the server")
    } else if code == SqlState::READ_ONLY_SQL_TRANSACTION {
        Error::misconfigured(said("the server takes no writes")).with_advice("connect to the primary")
    } else if is_transient(&code) {
        Error::unavailable(said("the server ended the session"))
    } else {
        Error::unavailable(said("the server refused the statement"))
    };
    error.no_effect(true)
}

/// A session turned out to be others' as well.
pub(crate) fn shared_session() -> Error {
    Error::misconfigured(
        "the pooler before the server gives one session to several clients, who would all get each lock",
    )
    .with_advice("hold locks in transactions (scope=transaction), or set pool_mode=session at the pooler")
}

/// Whether that is what a statement found. Then what the session holds is perhaps another client's, and not to be released.
pub(crate) fn is_shared_session(error: &tokio_postgres::Error) -> bool {
    error.code().is_some_and(|code| code.code() == SHARED)
}

/// Classes of errors that pass: connections, resources, an operator's intervention.
fn is_transient(code: &SqlState) -> bool {
    ["08", "53", "57", "40"].iter().any(|class| code.code().starts_with(class))
}

/// The connection has failed.
pub(crate) fn lost(error: tokio_postgres::Error) -> Error {
    Error::unavailable("the connection to the server has failed").with_source(error).no_effect(false)
}

/// An error of connecting to this host.
pub(crate) fn of_connecting(host: &str, user: &str, error: tokio_postgres::Error) -> Error {
    let Some(db) = error.as_db_error() else {
        // No answer of the server, but perhaps the driver's own refusal.
        let inner = error.source().map(ToString::to_string).unwrap_or_default();
        return match () {
            () if inner.contains("password missing") => {
                Error::misconfigured(format!("{host} asks for a password, and none is given"))
                    .with_advice("give one, or let the server trust this client (pg_hba.conf)")
            }
            () if inner.contains("unsupported authentication method") => {
                Error::misconfigured(format!("{host} wants another way to log in than by a password"))
                    .with_advice("let pg_hba.conf ask this client for scram-sha-256, a certificate, or nothing")
            }
            () => Error::unavailable(format!("{host} did not begin a session")).with_source(error).no_effect(true),
        };
    };
    let (code, message) = (db.code().clone(), db.message());
    let said = |what: String| format!("{what}: {message} ({})", code.code());
    // PgBouncer has this one code for all that it refuses.
    let is_poolers = |words: &str| code == SqlState::PROTOCOL_VIOLATION && message.contains(words);
    let refuses_role = ["password", "no such user", "login"].into_iter().any(is_poolers);
    let error = if code == SqlState::INVALID_PASSWORD
        || code == SqlState::INVALID_AUTHORIZATION_SPECIFICATION
        || refuses_role
    {
        Error::misconfigured(said(format!("{host} refuses the role {user:?}")))
            .with_advice("see whether role, password and pg_hba.conf are right")
    } else if code == SqlState::INVALID_CATALOG_NAME || message.starts_with("no such database") {
        // The second is how PgBouncer says it.
        Error::misconfigured(said(format!("{host} has no such database")))
            .with_advice("locks live in a database: name one that is there")
    } else if is_poolers("unsupported startup parameter") {
        Error::misconfigured(said(format!("the pooler at {host} refuses an option of the session")))
            .with_advice("leave it out, or add it to ignore_startup_parameters at the pooler")
    } else if code == SqlState::TOO_MANY_CONNECTIONS {
        Error::unavailable(said(format!("{host} has no connection left")))
            .with_advice("raise max_connections at the server, or allow fewer sessions here (max-sessions)")
    } else if is_transient(&code) || ["55", "58", "XX"].iter().any(|class| code.code().starts_with(class)) {
        // A database that is being moved, a full disk, a bug.
        Error::unavailable(said(format!("{host} takes no sessions at the moment")))
    } else {
        Error::misconfigured(said(format!("{host} refuses the session")))
    };
    error.no_effect(true)
}
