//! Converts server and network errors into pilotman errors.

use std::fmt;

use pilotman_connect::tls_error;
use pilotman_core::backend::{BackendError, Cause, Effect};
use pilotman_core::{Error, ErrorKind};
use pilotman_session::ConnectionLimit;
use tiberius::error::Error as DriverError;

/// Errors of this class (severity) or above end the connection.
const FATAL_CLASS: u8 = 20;
/// The transaction was chosen as the victim of a deadlock.
pub(crate) const DEADLOCK: u32 = 1205;
/// The session doesn't hold the application lock that it tried to release.
pub(crate) const NOT_HELD: u32 = 1223;
const OBJECT_EXISTS: u32 = 2714;
const NO_OBJECT: u32 = 208;

/// A server or connection error.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The server reported an error. The connection usually stays usable.
    Server {
        /// The error number.
        number: u32,
        /// The severity.
        class: u8,
        /// The server's message.
        message: String,
    },
    /// The server redirects the login to another address.
    Redirected(String, u16),
    /// The TLS handshake failed.
    Tls(Box<rustls::Error>),
    /// The connection is unusable.
    Broken(DriverError),
}

impl From<DriverError> for Failure {
    fn from(error: DriverError) -> Self {
        match error {
            DriverError::Server(server_error) => Self::Server {
                number: server_error.code(),
                class: server_error.class(),
                message: printable(server_error.message()),
            },
            DriverError::Routing { host, port } => Self::Redirected(host, port),
            error => Self::Broken(error),
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Server { number, message, .. } => write!(f, "{message} ({number})"),
            Self::Redirected(host, port) => write!(f, "the server redirects to {}:{port}", printable(host)),
            Self::Tls(error) => f.write_str(&printable(&error.to_string())),
            Self::Broken(error) => f.write_str(&printable(&error.to_string())),
        }
    }
}

impl Failure {
    /// Returns the failure for an invalid response.
    pub(crate) fn unexpected_reply(what: &'static str) -> Self {
        Self::Broken(DriverError::Protocol(what.into()))
    }

    /// Returns the server's error number.
    pub(crate) fn number(&self) -> Option<u32> {
        match self {
            Self::Server { number, .. } => Some(*number),
            _ => None,
        }
    }

    /// Returns whether the session has ended.
    pub(crate) fn ends_session(&self) -> bool {
        match self {
            // The listed numbers mean that the session was killed or can't be restored, or that the server is shutting
            // down.
            Self::Server { number, class, .. } => *class >= FATAL_CLASS || [596, 3980, 6005, 18456].contains(number),
            _ => true,
        }
    }

    /// Returns whether the statement failed because an object already exists.
    pub(crate) fn is_duplicate_object(&self) -> bool {
        self.number() == Some(OBJECT_EXISTS)
    }

    /// Returns whether the statement failed because an object doesn't exist.
    pub(crate) fn is_missing_object(&self) -> bool {
        self.number() == Some(NO_OBJECT)
    }

    /// Returns whether the login lacks a permission.
    pub(crate) fn is_denied(&self) -> bool {
        // These errors deny EXECUTE, SELECT, CREATE, KILL, the use of a schema, or viewing server or database state.
        // Error 15151 is the exception: it reports an object that the login can't see.
        matches!(self.number(), Some(229 | 262 | 297 | 300 | 371 | 2760 | 6102 | 15151 | 15247))
    }
}

/// Returns the error for a failed statement.
pub(crate) fn statement_error(failure: Failure) -> Error {
    if failure.ends_session() {
        return lost(failure);
    }
    let text = |what: &str| format!("{what}: {failure}");
    match failure.number() {
        Some(DEADLOCK) => Error::new(ErrorKind::Deadlock, text("the server found a deadlock"))
            .with_advice("acquire locks in the same order everywhere"),
        Some(_) if failure.is_denied() => Error::misconfigured(text("the login lacks a permission"))
            .with_advice("grant the permissions that the backend's documentation lists"),
        Some(3906) => Error::misconfigured(text("the database is read-only"))
            .with_advice("connect to the primary, or use another database")
            .with_cause(Cause::ReadOnly),
        Some(11728 | 11732) => Error::misconfigured(text("the fencing token sequence is exhausted"))
            .with_advice("drop it, or replace it with a bigint sequence without MAXVALUE"),
        // A TDS attention signal or a lock timeout cancelled the statement.
        Some(0 | 1222 | 3617) => Error::unavailable(text("the statement was cancelled")),
        _ => Error::unavailable(text("the server rejected the statement")),
    }
    .with_effect(Effect::None)
}

/// Returns the error for a status of `sp_getapplock` that means neither a grant nor a timeout.
pub(crate) fn status_error(code: i32) -> Error {
    match code {
        -2 => Error::unavailable("the wait for the lock was cancelled on the server (-2)"),
        -3 => Error::new(ErrorKind::Deadlock, "the server found a deadlock (-3)")
            .with_advice("acquire locks in the same order everywhere"),
        -999 => Error::misconfigured("the server rejected the call of sp_getapplock (-999)")
            .with_advice("check that the login may use the database, and that the name is valid"),
        code => Error::unavailable(format!("sp_getapplock returned the undocumented status {code}")).retryable(false),
    }
    .with_effect(Effect::None)
}

/// Returns the error for a read-only database, such as that of a secondary replica. `had_session` means that the
/// database was writable before. The error is then temporary: after a failover, the listener's name leads to the old
/// primary until DNS caches expire.
pub(crate) fn read_only_error(host: &str, database: &str, had_session: bool) -> Error {
    let text = format!(
        "the database {} on {host} is read-only, like a secondary replica: its locks don't exclude clients of the primary",
        printable(database)
    );
    if had_session { Error::unavailable(text) } else { Error::misconfigured(text) }
        .with_advice("connect to the primary, or through the listener of the availability group")
        .with_cause(Cause::ReadOnly)
        .with_effect(Effect::None)
}

/// Returns the error for an established connection that broke.
pub(crate) fn lost(failure: Failure) -> Error {
    let error = Error::unavailable(match &failure {
        Failure::Server { .. } => format!("the server ended the session: {failure}"),
        _ => "the connection to the server failed".to_owned(),
    });
    match failure {
        Failure::Broken(source) => error.with_source(source),
        _ => error,
    }
    .with_effect(Effect::Unknown)
}

/// Returns the error for a failed attempt to open a session. `had_session` means that a session was opened before, with
/// the same login and database.
pub(crate) fn connect_error(host: &str, failure: Failure, had_session: bool) -> Error {
    let text = |what: &str| format!("{host} {what}: {failure}");
    let Some(number) = failure.number() else {
        return broken_connection_error(host, failure).with_effect(Effect::None);
    };
    match number {
        18450 | 18452 | 18456 | 18463..=18468 | 18470 | 33147..=33156 | 40607 => {
            Error::misconfigured(text("refuses the login"))
                .with_advice("check the user and password (or the token), and that the server allows this login method")
        }
        18486..=18488 => {
            Error::misconfigured(text("refuses the login, because its password expired or its account is locked"))
        }
        // The same error is used for a missing database and for one that can't be opened yet: 4060 for a named
        // database, and 4064 for the login's default.
        4060 | 4064 if had_session => Error::unavailable(text("can't open the database at the moment")),
        // The database has an incompatible version or doesn't exist, or this login has no access to it.
        911 | 916 | 943 | 948 | 4060 | 4064 | 40531 | 40532 | 40852 => {
            Error::misconfigured(text("does not let the login use the database"))
                .with_advice("use an existing database in which the login has a user")
        }
        40615 | 40914 | 47073 => Error::misconfigured(text("refuses the address of this client"))
            .with_advice("allow the address in the server's firewall"),
        47072 => Error::misconfigured(text("requires a newer TLS version"))
            .with_advice("set tls=strict, the only mode that offers TLS 1.3, or lower the server's minimum version"),
        976 | 978 | 979 | 983 => Error::unavailable(text("has only a secondary replica of the database"))
            .with_advice("connect to the primary, or through the listener of the availability group"),
        10928 | 10929 | 10936 | 17300 | 17809 | 17830 | 18458..=18460 => {
            Error::unavailable(format!("{host} accepts no more sessions"))
                .with_source(ConnectionLimit(failure.to_string()))
                .with_advice("allow more sessions on the server, or lower max-sessions")
        }
        40613 => Error::unavailable(text("accepts no sessions at the moment")).with_advice(
            "a paused serverless database needs about a minute to wake; to wait for that, pass --retry-unreachable \
             (retry_unreachable in the library)",
        ),
        // The remaining errors are temporary: the server is starting, stopping, paused or being upgraded; a database is
        // being recovered, restored or moved; Azure asks for a retry; or a trigger failed. Unknown errors count as
        // temporary too.
        _ => Error::unavailable(text("accepts no sessions at the moment")),
    }
    .with_effect(Effect::None)
}

fn broken_connection_error(host: &str, failure: Failure) -> Error {
    match failure {
        Failure::Tls(cause) => {
            let error = tls_error(&host, &cause);
            let advice = error.advice().unwrap_or_default();
            let advice = match *cause {
                rustls::Error::InvalidCertificate(_) => format!("{advice}; or skip the check with tls=require"),
                // The general advice for an alert names client certificates, which SQL Server doesn't use.
                _ => "check the server's log, and that it allows TLS 1.2 with ECDHE and AES-GCM".to_owned(),
            };
            error.with_advice(advice)
        }
        Failure::Broken(source) if matches!(&source, DriverError::Protocol(why) if why.contains("ncrypt")) => {
            Error::misconfigured(format!("{host} and this client don't agree on encryption"))
                .with_advice("check what the server requires, and set tls")
                .with_source(source)
        }
        Failure::Broken(source) => Error::unavailable(format!("can't open a session on {host}")).with_source(source),
        _ => Error::unavailable(format!("{host} keeps redirecting to other hosts")),
    }
}

/// Escapes a server's message, and shortens it because it can quote whole statements.
pub(crate) fn printable(message: &str) -> String {
    pilotman_core::backend::printable(message, 200)
}

/// Turns a driver panic into an error that ends the session.
pub(crate) fn catch_panic<T>(
    work: impl Future<Output = tiberius::Result<T>> + Send,
) -> impl Future<Output = tiberius::Result<T>> {
    pilotman_connect::catch_panic(work, |error| tiberius::error::Error::Protocol(error.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server_error(number: u32) -> Failure {
        Failure::Server { number, class: 16, message: "a message".into() }
    }

    #[test]
    fn statement_errors_map_to_the_right_kind() {
        for (number, kind) in [
            (1205, ErrorKind::Deadlock),
            (229, ErrorKind::Misconfigured),
            (300, ErrorKind::Misconfigured),
            (3906, ErrorKind::Misconfigured),
            (8152, ErrorKind::Unavailable),
        ] {
            let error = statement_error(server_error(number));
            assert_eq!(error.kind(), kind, "{error}");
            assert!(error.has_no_effect());
        }
        for ended in [server_error(596), Failure::Server { number: 1, class: 20, message: String::new() }] {
            let error = statement_error(ended);
            assert!(!error.has_no_effect() && error.kind() == ErrorKind::Unavailable, "{error}");
        }
    }

    #[test]
    fn errors_show_the_status_of_sp_getapplock() {
        for (code, kind) in [
            (-2, ErrorKind::Unavailable),
            (-3, ErrorKind::Deadlock),
            (-999, ErrorKind::Misconfigured),
            (-7, ErrorKind::Unavailable),
        ] {
            let error = status_error(code);
            assert_eq!(error.kind(), kind, "{error}");
            assert!(error.has_no_effect() && error.to_string().contains(&code.to_string()), "{error}");
        }
    }

    #[test]
    fn connect_errors_name_the_host() {
        for (number, kind) in [
            (18456, ErrorKind::Misconfigured),
            (18487, ErrorKind::Misconfigured),
            (4060, ErrorKind::Misconfigured),
            (40532, ErrorKind::Misconfigured),
            (916, ErrorKind::Misconfigured),
            (40615, ErrorKind::Misconfigured),
        ] {
            let error = connect_error("db:1433", server_error(number), false);
            assert_eq!(error.kind(), kind, "{error}");
            assert!(error.to_string().contains("db:1433"), "{error}");
        }
    }

    #[test]
    fn temporary_errors_are_not_misconfigurations() {
        for number in [
            615, 921, 922, 926, 927, 952, 976, 4221, 6005, 10928, 10936, 17142, 17187, 17188, 17197, 17892, 18401,
            18451, 18461, 40143, 40197, 40501, 40540, 40613, 40642, 42108, 42109, 49918, 49919, 49920,
        ] {
            let error = connect_error("db:1433", server_error(number), false);
            assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
            assert!(error.has_no_effect() && error.to_string().contains("db:1433"), "{error}");
            assert_eq!(ConnectionLimit::is_cause_of(&error), matches!(number, 10928 | 10936), "{error}");
            assert_eq!(error.to_string().contains("--retry-unreachable"), number == 40613, "{error}");
        }
        // An earlier session proves that the database exists, so error 4060 is temporary.
        assert_eq!(connect_error("db:1433", server_error(4060), true).kind(), ErrorKind::Unavailable);
        assert_eq!(connect_error("db:1433", server_error(18456), true).kind(), ErrorKind::Misconfigured);
    }

    #[test]
    fn missing_permissions_are_reported() {
        for number in [229, 262, 297, 300, 371, 2760, 6102, 15151, 15247] {
            let error = statement_error(server_error(number));
            assert!(error.to_string().contains("the login lacks a permission"), "{error}");
        }
    }

    #[tokio::test]
    async fn panic_becomes_an_error() {
        let error = catch_panic::<u8>(async { panic!("on purpose") }).await.unwrap_err();
        assert!(error.code().is_none() && error.to_string().contains("can't read the server's answer"), "{error}");
    }
}
