//! Converts server and network errors into pilotman errors.
//!
//! The workarounds here are for `mysql_async` 0.37.1.

use std::io;

use mysql_async::{DriverError, Error as ClientError, IoError, TlsError};
use pilotman_connect::tls_error;
use pilotman_core::backend::{BackendError, Cause, Effect, printable};
use pilotman_core::{Error, ErrorKind};
use pilotman_session::ConnectionLimit;

const ACCESS_DENIED: u16 = 1045;
const DATABASE_DENIED: u16 = 1044;
const NO_DATABASE: u16 = 1046;
const UNKNOWN_DATABASE: u16 = 1049;
const UNKNOWN_TABLE: u16 = 1146;
const LOCK_TIMEOUT: u16 = 1205;
const LOCK_NOWAIT: u16 = 3572;
const INTERRUPTED: u16 = 1317;
const NEEDS_TLS: u16 = 3159;
const ACCOUNT_LIMIT: u16 = 1226;
/// The error numbers with which a server refuses a connection only temporarily.
const TEMPORARY_CONNECT_ERRORS: &[u16] = &[
    1021, 1037, 1038, 1041, 1114, 1135, 4081, // Out of disk space, memory or threads.
    1, 3, 5, 23, 1030, // A temporary file failed. MariaDB needs one to read its process list.
    1205, 1317, 1969, 3024, // A statement timed out or was killed.
    1047, 3032, 3168, // Galera is not ready, or the server is offline.
    2002, 2003, 2006, 2013, 9001, 9002, // A proxy can't reach a server.
];
/// The error numbers for a table that stays unusable until an administrator repairs it.
const UNUSABLE_TABLE_ERRORS: &[u16] = &[
    1049, 1286, 3161, // The database is missing, or the storage engine can't be used.
    1054, 1264, 1364, 1366, 1406, // A column is missing, is required, or can't store the value.
    1288, 1356, 1449, 1471, // A view is read-only or broken, or the definer of a view or trigger is missing.
    1146, // A trigger uses a missing table. The backend creates its own tables before it reports an error.
    1812, 1814, 1932, // The table's data is missing, as after an incomplete restore.
];
/// The error numbers for a table that is corrupt or marked as crashed.
const CORRUPT_TABLE_ERRORS: &[u16] = &[126, 144, 145, 1034, 1194, 1195, 1712];

/// Returns the server's error number.
pub(crate) fn code(error: &ClientError) -> Option<u16> {
    match error {
        ClientError::Server(error) => Some(error.code),
        _ => None,
    }
}

/// Returns whether `KILL QUERY` ended the statement.
pub(crate) fn is_interrupted(error: &ClientError) -> bool {
    code(error) == Some(INTERRUPTED)
}

/// Returns whether a table doesn't exist.
pub(crate) fn is_missing_table(error: &ClientError) -> bool {
    code(error) == Some(UNKNOWN_TABLE)
}

/// Returns whether a statement gave up waiting for a locked table or row.
pub(crate) fn is_lock_timeout(error: &ClientError) -> bool {
    matches!(code(error), Some(LOCK_TIMEOUT | LOCK_NOWAIT))
}

/// Returns whether the server refuses the user or the password.
pub(crate) fn is_access_denied(error: &ClientError) -> bool {
    code(error) == Some(ACCESS_DENIED)
}

/// Returns whether the user lacks a permission for a statement.
pub(crate) fn lacks_permission(error: &ClientError) -> bool {
    matches!(code(error), Some(DATABASE_DENIED | 1095 | 1142 | 1143 | 1227 | 1370))
}

/// Returns whether the server refuses the name of a lock.
pub(crate) fn is_bad_name(error: &ClientError) -> bool {
    matches!(code(error), Some(1059 | 3057 | 4163))
}

/// Returns whether the account has reached a limit, such as `MAX_QUERIES_PER_HOUR`. The statement has not run.
pub(crate) fn is_account_limit(error: &ClientError) -> bool {
    code(error) == Some(ACCOUNT_LIMIT)
}

/// Returns whether the server has ended the statement to break a deadlock.
pub(crate) fn is_deadlock(error: &ClientError) -> bool {
    matches!(code(error), Some(1213 | 3058))
}

/// Returns whether this error means that the session has ended.
pub(crate) fn ends_session(error: &ClientError) -> bool {
    match code(error) {
        // The server is shutting down, the session was killed or was idle for too long, or packets can't be read or
        // written.
        Some(code) => [1053, 1079, 1080, 1927, 3169, 4031].contains(&code) || (1152..=1161).contains(&code),
        None => true,
    }
}

/// Returns whether the other side has ended the session. After a timeout or a routing error, it may live on there.
pub(crate) fn is_closed_by_server(error: &ClientError) -> bool {
    use std::io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
    match error {
        ClientError::Server(_) => ends_session(error),
        ClientError::Driver(DriverError::ConnectionClosed) => true,
        ClientError::Io(IoError::Io(error)) => {
            matches!(error.kind(), BrokenPipe | ConnectionAborted | ConnectionReset | UnexpectedEof)
        }
        _ => false,
    }
}

/// Returns whether the server doesn't support TLS.
pub(crate) fn has_no_tls(error: &ClientError) -> bool {
    matches!(error, ClientError::Driver(DriverError::NoClientSslFlagFromServer))
}

/// Returns whether TLS failed: the server doesn't support it, or supports it in a way that the driver can't use.
pub(crate) fn is_tls(error: &ClientError) -> bool {
    matches!(error, ClientError::Io(IoError::Tls(_))) || tls_cause(error).is_some() || has_no_tls(error)
}

/// Returns the error for a failed statement.
pub(crate) fn statement_error(error: ClientError) -> Error {
    let ClientError::Server(server_error) = &error else { return connection_error(error) };
    let with_cause = |summary: &str| format!("{summary}: {} ({})", sanitize(&server_error.message), server_error.code);
    match server_error.code {
        _ if is_deadlock(&error) => Error::new(ErrorKind::Deadlock, with_cause("the server found a deadlock"))
            .with_advice("acquire locks in the same order everywhere"),
        _ if is_bad_name(&error) => Error::invalid_name(with_cause("the server doesn't accept this lock name"))
            .with_advice("map names with names=dotnet or names=strict"),
        INTERRUPTED => Error::unavailable(with_cause("the statement was cancelled")),
        _ if lacks_permission(&error) => Error::misconfigured(with_cause("the user lacks a permission"))
            .with_advice("grant the permissions that the backend's documentation lists"),
        // MariaDB accepts the login with an expired password, and then refuses queries.
        1820 => Error::misconfigured(with_cause("the user's password has expired")),
        NO_DATABASE => Error::misconfigured(with_cause("no database is set"))
            .with_advice("set the database that contains the token and record tables"),
        // The message names the option in every language.
        1290 if !server_error.message.replace('_', "-").contains("read-only") => {
            Error::misconfigured(with_cause("a server option forbids the statement"))
                .with_advice("turn off the option that the message names")
        }
        // This might be temporary, as during a switchover to another primary.
        1290 | 1836 => Error::unavailable(with_cause("the server is read-only")).with_advice("connect to the primary"),
        3989 => Error::unavailable(with_cause("the database is read-only"))
            .with_advice("connect to the primary, or turn off the database's READ ONLY option"),
        1792 => Error::misconfigured(with_cause("the transaction is read-only"))
            .with_advice("use a read-write transaction on the primary, and turn off transaction_read_only"),
        1665 => Error::misconfigured(with_cause("the server can't log the write"))
            .with_advice("set binlog_format to ROW or MIXED, or the isolation level to REPEATABLE READ"),
        // MariaDB reports a missing data file as the storage engine's error 194.
        code if UNUSABLE_TABLE_ERRORS.contains(&code) || (code == 1030 && server_error.message.contains(" 194 ")) => {
            Error::misconfigured(with_cause("the table can't be used"))
                .with_advice("compare the table's name and definition with the backend's documentation")
        }
        // MariaDB reports an existing data file as the storage engine's error 184.
        code if code == 1813 || (code == 1005 && server_error.message.contains(" 184 ")) => {
            Error::misconfigured(with_cause("the table can't be created"))
                .with_advice("move the table's leftover .ibd file out of the data directory, or use another table name")
        }
        // A full disk causes the same errors in the server's temporary tables, whose names start with `#sql`.
        code if CORRUPT_TABLE_ERRORS.contains(&code) && !server_error.message.contains("#sql") => {
            Error::misconfigured(with_cause("the table is corrupt"))
                .with_advice("repair or restore the table, and use InnoDB for it")
        }
        // Galera clusters and other MySQL-compatible servers may lack `GET_LOCK`.
        code if matches!(code, 1064 | 1235 | 1305) || server_error.message.contains("pxc_strict_mode") => {
            Error::misconfigured(with_cause("the server doesn't support the statement"))
                .with_advice("use a MySQL or MariaDB server that allows GET_LOCK")
        }
        _ if ends_session(&error) => return connection_error(error),
        _ => Error::unavailable(with_cause("the server rejected the statement")),
    }
    .with_effect(Effect::None)
}

/// Returns the error for a failed `CREATE TABLE`. It has this advice only if the cause is a missing permission.
pub(crate) fn create_table_error(error: ClientError, advice: String) -> Error {
    if lacks_permission(&error) { statement_error(error).with_advice(advice) } else { statement_error(error) }
}

/// Returns the error for a read-only server, such as a replica.
pub(crate) fn read_only_error(host: &str) -> Error {
    Error::misconfigured(format!("{host} is read-only, like a replica: its locks don't exclude clients of the primary"))
        .with_advice(pilotman_connect::STANDBY_ADVICE)
        .with_cause(Cause::ReadOnly)
}

/// Returns the error for a failed connection.
pub(crate) fn connection_error(error: ClientError) -> Error {
    with_driver_source(Error::unavailable("the connection to the server failed"), error).with_effect(Effect::Unknown)
}

/// Adds the driver's error as the source, without the two wrappers that both print "Input/output error".
pub(crate) fn with_driver_source(error: Error, source: ClientError) -> Error {
    match source {
        ClientError::Io(IoError::Io(source)) => error.with_source(source),
        source => error.with_source(source),
    }
}

/// Returns the error for a TLS tunnel that can't create its socket. [`login_error`] unwraps it.
#[cfg(unix)]
pub(crate) fn tunnel_socket_error(cause: io::Error) -> ClientError {
    use io::ErrorKind::{InvalidInput, NotADirectory, NotFound, PermissionDenied, ReadOnlyFilesystem};
    let kind = match cause.kind() {
        InvalidInput | NotADirectory | NotFound | PermissionDenied | ReadOnlyFilesystem => ErrorKind::Misconfigured,
        _ => ErrorKind::Unavailable,
    };
    let error = Error::new(kind, "can't create the temporary socket that is needed to check this certificate")
        .with_advice("set TMPDIR to a writable directory with a short path");
    ClientError::Other(error.with_source(cause).with_effect(Effect::None).into())
}

/// Returns the error for a failed login.
pub(crate) fn login_error(host: &str, user: &str, error: ClientError) -> Error {
    use DriverError::{CleartextPluginDisabled, MysqlOldPasswordDisabled, UnknownAuthPlugin};
    if let ClientError::Other(cause) = &error
        && let Some(error) = cause.downcast_ref::<Error>()
    {
        return error.clone();
    }
    let unsupported = |other_advice: &str| {
        Error::misconfigured(format!("{host} requires an unsupported login method for the user {user:?}"))
            .with_advice(format!("use caching_sha2_password, ed25519 or mysql_native_password; {other_advice}"))
    };
    match error {
        // The server offers the account's next login method, but the driver switches methods only once.
        ClientError::Driver(DriverError::UnexpectedPacket { .. }) => {
            Error::misconfigured(format!("{host} refuses the first login method of the user {user:?}"))
                .with_advice("check the password, or use an account with only one login method")
        }
        ClientError::Driver(UnknownAuthPlugin { .. } | CleartextPluginDisabled | MysqlOldPasswordDisabled) => {
            unsupported("check the user name, because MySQL requests a random method for unknown users")
                .with_source(error)
        }
        // The driver panics on MariaDB's `parsec` plugin, and on a password that doesn't fit the server's RSA key.
        ClientError::Other(_) => unsupported("use TLS if the password is longer than 200 bytes").with_source(error),
        error => connect_error(host, user, error),
    }
}

/// Returns the error for a failed connect.
pub(crate) fn connect_error(host: &str, user: &str, error: ClientError) -> Error {
    let misconfigured = |summary: &str| Error::misconfigured(format!("{host} {summary}"));
    let is_socket = host.starts_with('/');
    let ClientError::Server(server_error) = &error else {
        // The driver reports a handshake's failure as an I/O error, and unusable options as a TLS error.
        if let (ClientError::Io(IoError::Io(_)), Some(cause)) = (&error, tls_cause(&error)) {
            let failed = tls_error(&host, cause);
            // Only Unix has the tunnel.
            return if cfg!(not(unix)) && is_certificate(&error) {
                failed.with_advice(
                    "set ca-file to the authority of an X.509 version 3 certificate with a subjectAltName; on this \
                     system, the driver can't pin a certificate",
                )
            } else {
                failed
            };
        }
        let converted = match &error {
            error if has_no_tls(error) => misconfigured("doesn't support TLS, but ssl-mode requires it")
                .with_advice("configure TLS on the server, or allow connections without it (ssl-mode=preferred)"),
            ClientError::Driver(DriverError::NamedPipesDisabled) => {
                misconfigured("is a Unix socket, which this system doesn't support").with_advice("connect over TCP")
            }
            ClientError::Io(IoError::Tls(_)) | ClientError::Driver(DriverError::NoKeyFound) => {
                Error::misconfigured(format!("the TLS options for {host} can't be used"))
                    .with_advice("check cert-file, key-file and server-name")
            }
            ClientError::Io(IoError::Io(cause)) if is_socket && cause.kind() == io::ErrorKind::PermissionDenied => {
                misconfigured("can't be opened").with_advice("give this user access to the socket and its directories")
            }
            _ if is_socket => Error::unavailable(format!("can't open a session on {host}"))
                .with_advice("check that the server is running, and that this is its socket"),
            _ => Error::unavailable(format!("can't open a session on {host}"))
                .with_advice("check that the server is running, and that this is its SQL port (usually 3306)"),
        };
        return with_driver_source(converted, error).with_effect(Effect::None);
    };
    let cause = format!("{} ({})", sanitize(&server_error.message), server_error.code);
    let with_cause = |summary: &str| format!("{host} {summary}: {cause}");
    match server_error.code {
        ACCESS_DENIED | 1698 => Error::misconfigured(with_cause(&format!("refuses the user {user:?}"))).with_advice(
            "check the user, the password, the user's allowed hosts, and whether it needs TLS or a client certificate",
        ),
        DATABASE_DENIED => Error::misconfigured(with_cause("denies the user access to the database"))
            .with_advice("grant the user a privilege in it, or set no database; only fencing tokens need one"),
        UNKNOWN_DATABASE => Error::misconfigured(with_cause("has no such database"))
            .with_advice("use an existing database; only fencing tokens need one"),
        1129 | 1130 => Error::misconfigured(with_cause("refuses the address of this client")),
        NEEDS_TLS => {
            Error::misconfigured(with_cause("requires TLS")).with_advice("set ssl-mode=preferred or ssl-mode=required")
        }
        1040 | 1203 | ACCOUNT_LIMIT => Error::unavailable(format!("{host} accepts no more connections"))
            .with_source(ConnectionLimit(cause))
            .with_advice("raise max_connections or the user's limits on the server, or lower max-sessions"),
        1053 => Error::unavailable(with_cause("is shutting down")),
        code if TEMPORARY_CONNECT_ERRORS.contains(&code) || ends_session(&error) => {
            Error::unavailable(with_cause("accepts no sessions at the moment"))
        }
        _ => Error::misconfigured(with_cause("refuses the session")),
    }
    .with_effect(Effect::None)
}

fn tls_cause(error: &ClientError) -> Option<&rustls::Error> {
    match error {
        ClientError::Io(IoError::Tls(TlsError::Tls(cause))) => Some(cause),
        ClientError::Io(IoError::Io(io)) => pilotman_connect::tls_cause(io),
        _ => None,
    }
}

/// Returns whether this client refused the server's certificate or its own.
pub(crate) fn is_certificate(error: &ClientError) -> bool {
    matches!(tls_cause(error), Some(rustls::Error::InvalidCertificate(_)))
}

/// Returns a server's message, escaped and shortened, because it may quote whole statements.
pub(crate) fn sanitize(message: &str) -> String {
    printable(message, 200)
}

/// Turns a driver panic into an error that ends the session.
pub(crate) fn catch_panic<T>(
    work: impl Future<Output = mysql_async::Result<T>> + Send,
) -> impl Future<Output = mysql_async::Result<T>> {
    pilotman_connect::catch_panic(work, |error| mysql_async::Error::Other(error.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(code: u16) -> ClientError {
        ClientError::Server(mysql_async::ServerError { code, message: "so\n".into(), state: "HY000".into() })
    }

    #[test]
    fn errors_of_statements_have_a_kind() {
        for (code, kind) in [
            (1213, ErrorKind::Deadlock),
            (3058, ErrorKind::Deadlock),
            (1059, ErrorKind::InvalidName),
            (4163, ErrorKind::InvalidName),
            (1227, ErrorKind::Misconfigured),
            (1471, ErrorKind::Misconfigured),
            (1317, ErrorKind::Unavailable),
            (1205, ErrorKind::Unavailable),
        ] {
            let error = statement_error(server(code));
            assert_eq!(error.kind(), kind, "{error}");
            assert!(error.has_no_effect());
        }
        let killed = statement_error(server(1927));
        assert!(!killed.has_no_effect() && killed.kind() == ErrorKind::Unavailable, "{killed}");
    }

    #[test]
    fn only_a_read_only_option_is_blamed_on_a_replica() {
        for (option, kind, advice) in [
            ("--read-only", ErrorKind::Unavailable, "connect to the primary"),
            ("--super-read-only", ErrorKind::Unavailable, "connect to the primary"),
            ("--skip-grant-tables", ErrorKind::Misconfigured, "turn off the option that the message names"),
        ] {
            let message = format!("The server is running with the {option} option so it cannot execute this statement");
            let error = ClientError::Server(mysql_async::ServerError { code: 1290, message, state: "HY000".into() });
            let error = create_table_error(error, "create it".to_owned());
            assert_eq!((error.kind(), error.advice()), (kind, Some(advice)));
        }
        assert_eq!(create_table_error(server(1142), "create it".to_owned()).advice(), Some("create it"));
    }

    #[test]
    fn corrupt_table_is_a_misconfiguration_unless_it_is_temporary() {
        for (table, kind) in [("./shop/tokens", ErrorKind::Misconfigured), ("/tmp/#sql_1_0", ErrorKind::Unavailable)] {
            let message = format!("Incorrect key file for table '{table}'; try to repair it");
            let error = ClientError::Server(mysql_async::ServerError { code: 126, message, state: "HY000".into() });
            assert_eq!(statement_error(error).kind(), kind);
        }
    }

    #[test]
    fn read_only_database_has_advice() {
        let error = statement_error(server(3989));
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        assert!(error.advice().is_some_and(|advice| advice.contains("READ ONLY")), "{error}");
    }

    #[test]
    fn connect_errors_name_the_host() {
        for (code, kind) in [
            (1045, ErrorKind::Misconfigured),
            (1049, ErrorKind::Misconfigured),
            (3118, ErrorKind::Misconfigured),
            (1040, ErrorKind::Unavailable),
            (1135, ErrorKind::Unavailable),
            (3032, ErrorKind::Unavailable),
            (4081, ErrorKind::Unavailable),
        ] {
            let error = connect_error("db:3306", "app", server(code));
            assert_eq!(error.kind(), kind);
            assert!(error.to_string().contains("db:3306"), "{error}");
        }
    }

    #[test]
    fn connection_limit_is_recognized_whatever_its_advice() {
        for code in [1040, 1203, 1226] {
            let error = login_error("db:3306", "app", server(code));
            assert!(error.to_string().contains(&format!("({code}); raise max_connections")), "{error}");
            assert!(ConnectionLimit::is_cause_of(&error.with_advice("other advice")));
        }
        assert!(!ConnectionLimit::is_cause_of(&login_error("db:3306", "app", server(1053))));
    }

    #[test]
    fn forbidden_socket_is_a_misconfiguration() {
        let error = |cause: io::ErrorKind| connect_error("/run/m.sock", "app", io::Error::from(cause).into());
        assert_eq!(error(io::ErrorKind::PermissionDenied).kind(), ErrorKind::Misconfigured);
        let missing = error(io::ErrorKind::NotFound);
        assert_eq!(missing.kind(), ErrorKind::Unavailable);
        assert!(!missing.to_string().contains("Input/output"), "{missing}");
    }

    #[test]
    #[cfg(unix)]
    fn unusable_temporary_directory_is_a_misconfiguration() {
        for (cause, kind) in [
            (io::ErrorKind::ReadOnlyFilesystem, ErrorKind::Misconfigured),
            (io::ErrorKind::StorageFull, ErrorKind::Unavailable),
        ] {
            let error = login_error("db:3306", "app", tunnel_socket_error(cause.into()));
            assert_eq!(error.kind(), kind);
            assert!(error.to_string().contains("TMPDIR"), "{error}");
        }
    }

    #[tokio::test]
    async fn panic_becomes_an_error() {
        let error = catch_panic::<u8>(async { panic!("on purpose") }).await.unwrap_err();
        assert!(error.is_fatal() && error.to_string().contains("can't read the server's answer"), "{error}");
    }
}
