//! A client's errors, and what they mean on the user's connection.

use pilotman_core::backend::{BackendError, printable};
use pilotman_core::{Error, ErrorKind};

/// MySQL's error for a deadlock between `GET_LOCK`s, which has no SQLSTATE of its own.
const USER_LOCK_DEADLOCK: u16 = 3058;

/// Why a call of a [`Client`](crate::sql::Client) failed.
#[derive(Debug)]
#[non_exhaustive]
pub enum Failure {
    /// The server sent an error.
    Refused {
        /// The five characters of the SQLSTATE.
        sqlstate: String,
        /// MySQL's error number, if the client reveals it. It makes some errors more precise.
        number: Option<u16>,
        /// The server's message. It is shown, but never interpreted.
        message: String,
    },
    /// There is no answer, so the statements may have taken effect.
    Broken(Error),
}

impl Failure {
    /// Returns [`Broken`](Self::Broken) for a client's error that has no SQLSTATE.
    pub fn broken(source: impl std::error::Error + Send + Sync + 'static) -> Self {
        Self::Broken(Error::unavailable("the connection to the server has failed").with_source(source))
    }

    pub(crate) fn sqlstate(&self) -> Option<&str> {
        match self {
            Self::Refused { sqlstate, .. } => Some(sqlstate),
            Self::Broken(_) => None,
        }
    }

    /// Returns the most precise code, or the empty text.
    pub(crate) fn code(&self) -> String {
        match self {
            Self::Refused { number: Some(number), .. } => number.to_string(),
            _ => self.sqlstate().unwrap_or_default().to_owned(),
        }
    }

    /// Converts the failure of a statement in the user's transaction, or on the user's connection.
    pub(crate) fn into_error(self) -> Error {
        let (sqlstate, number, message) = match self {
            Self::Refused { sqlstate, number, message } => (sqlstate, number, message),
            Self::Broken(error) => return error,
        };
        let with_cause = |summary: &str| format!("{summary}: {} ({sqlstate})", printable(&message, 200));
        match (sqlstate.as_str(), sqlstate.get(..2), number) {
            ("40P01" | "40001", ..) | (.., Some(USER_LOCK_DEADLOCK)) => {
                Error::new(ErrorKind::Deadlock, with_cause("the server found a deadlock"))
                    .with_advice("run the transaction again, and take locks in the same order everywhere")
            }
            ("25P01", ..) => no_transaction(),
            ("25001", ..) => Error::unsent("the connection was inside a transaction; closing it has rolled that back")
                .with_advice("begin each transaction after you lock its connection, and end it before finish"),
            ("25P02", ..) => Error::rejected("the transaction is aborted")
                .with_advice("roll it back and begin a new one")
                .retryable(false),
            ("25006", ..) => Error::misconfigured(with_cause("the transaction is read-only"))
                .with_advice("use a read-write transaction on the primary"),
            // A feature, database, schema, column or permission is missing.
            (_, Some("0A" | "28" | "3D" | "3F" | "42"), _) => {
                Error::misconfigured(with_cause("the server can't run the statement"))
                    .with_advice("check the pool's database, and the permissions of its user")
            }
            _ => Error::unavailable(with_cause("the server ended the statement"))
                .with_advice("roll back, and run the transaction again"),
        }
    }
}

pub(crate) fn no_transaction() -> Error {
    Error::misconfigured("the connection is not inside a transaction, so nothing would protect its writes")
        .with_advice("begin a transaction first")
}

pub(crate) fn unexpected_reply() -> Error {
    Error::unavailable("the server's reply is not the expected row")
        .with_advice("check that the client returns every row and column as text")
}
