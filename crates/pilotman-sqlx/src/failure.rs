//! Converts sqlx's errors into pilotman errors. Both databases classify their errors by SQLSTATE.

use pilotman_core::backend::printable;
use pilotman_core::{Error, ErrorKind};

/// Returns the SQLSTATE of an error that the server has sent.
pub(crate) fn sqlstate(error: &sqlx::Error) -> Option<String> {
    Some(error.as_database_error()?.code()?.into_owned())
}

/// Converts the error of a statement on the caller's connection.
pub(crate) fn convert(error: sqlx::Error) -> Error {
    let Some(refusal) = error.as_database_error() else {
        return Error::unavailable("the connection to the server has failed").with_source(error);
    };
    let code = sqlstate(&error).unwrap_or_default();
    let with_cause = |summary: &str| format!("{summary}: {} ({code})", printable(refusal.message(), 200));
    match (code.as_str(), code.get(..2)) {
        ("40P01" | "40001", _) => Error::new(ErrorKind::Deadlock, with_cause("the server found a deadlock"))
            .with_advice("run the transaction again, and take locks in the same order everywhere"),
        ("25P02", _) => Error::unavailable("the transaction is aborted")
            .with_advice("roll it back and begin a new one")
            .retryable(false)
            .no_effect(true),
        ("25006", _) => Error::misconfigured(with_cause("the transaction is read-only"))
            .with_advice("use a read-write transaction on the primary"),
        // A feature, database, schema, column or permission is missing.
        (_, Some("0A" | "28" | "3D" | "3F" | "42")) => {
            Error::misconfigured(with_cause("the server can't run the statement"))
                .with_advice("check the pool's database, and the permissions that the page of pilotman-sqlx lists")
        }
        _ => Error::unavailable(with_cause("the server ended the statement"))
            .with_advice("roll back, and run the transaction again"),
    }
}

/// Points the error for a missing table to this crate's function. `known` is the shared meaning of an error.
pub(crate) fn with_own_advice(known: Error, module: &str) -> Error {
    match known.kind() {
        ErrorKind::Misconfigured => {
            known.with_advice(format!("create it once, with pilotman_sqlx::{module}::create_table or its SQL"))
        }
        _ => known,
    }
}
