//! Converts database and network failures to pilotman errors.

use pilotman_core::backend::{BackendError, Cause, Effect};
use pilotman_core::{Error, ErrorKind, Result};
use pilotman_session::ConnectionLimit;

use crate::driver::{Failure, SessionState};
use crate::options::Oracle;
use crate::request::Mode;

/// Appended to any advice that suggests a `GRANT` on a `SYS` object, because Amazon RDS has no `SYS` login that could
/// run that `GRANT`.
pub(crate) const RDS_GRANT: &str = "(Amazon RDS: use rdsadmin.rdsadmin_util.grant_sys_object)";

/// A `DBMS_LOCK` return code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Answer {
    /// The request, conversion or release succeeded.
    Done,
    /// The timeout expired while another session held the lock or was ahead in its queue.
    TimedOut,
    /// For a request, the session already holds the lock. For a release or conversion, it doesn't hold it.
    OwnershipMismatch,
    /// The handle is invalid.
    IllegalHandle,
}

/// Parses a `DBMS_LOCK` return code.
pub(crate) fn parse_answer(number: Option<i64>) -> Result<Answer> {
    match number {
        Some(0) => Ok(Answer::Done),
        Some(1) => Ok(Answer::TimedOut),
        Some(2) => Err(Error::new(ErrorKind::Deadlock, "the database found a deadlock (DBMS_LOCK: 2)").with_advice(
            "acquire locks in the same order everywhere, and don't upgrade while others wait for a lock that you hold",
        )),
        Some(3) => Err(Error::new(ErrorKind::Internal, "the database rejected a parameter (DBMS_LOCK: 3)")
            .with_effect(Effect::None)),
        Some(4) => Ok(Answer::OwnershipMismatch),
        Some(5) => Ok(Answer::IllegalHandle),
        other => {
            let what = other.map_or_else(|| "nothing".to_owned(), |number| number.to_string());
            Err(Error::new(ErrorKind::Internal, format!("DBMS_LOCK returned {what}, an unknown result")))
        }
    }
}

/// Returns whether a sequence or a view is missing, or hidden from this user.
pub(crate) fn is_missing(failure: &Failure) -> bool {
    matches!(failure.code, Some(942 | 2289))
}

/// Returns whether the user lacks the permission. Newer versions report a missing object privilege as ORA-41900.
pub(crate) fn is_forbidden(failure: &Failure) -> bool {
    matches!(failure.code, Some(1031 | 41_900))
}

/// Returns whether a missing permission, a trigger or Database Vault refused a DDL statement.
pub(crate) fn is_ddl_refused(failure: &Failure) -> bool {
    is_forbidden(failure)
        || matches!(failure.code, Some(4088 | 20_000..=20_999 | 47_400 | 47_401))
        // ORA-00604 wraps a trigger's own error.
        || failure.code == Some(604) && failure.message.contains("ORA-20")
}

/// Returns whether this user lacks the permission to use `DBMS_LOCK`.
pub(crate) fn lacks_grant(failure: &Failure) -> bool {
    let mentions_package = failure.message.contains("DBMS_LOCK");
    failure.code == Some(6550)
        && mentions_package
        && ["PLS-00201", "PLS-00904"].iter().any(|code| failure.message.contains(code))
}

/// Returns the error for a missing `DBMS_LOCK` permission, with the `GRANT` statement as advice.
pub(crate) fn missing_grant(user: Option<&str>) -> Error {
    let subject = user.map_or_else(|| "the user".to_owned(), |user| format!("the user {user}"));
    let user = user.unwrap_or("the user");
    Error::misconfigured(format!("{subject} has no permission to use DBMS_LOCK"))
        .with_advice(format!("ask an administrator to run: GRANT EXECUTE ON SYS.DBMS_LOCK TO {user} {RDS_GRANT}"))
}

/// Converts a statement failure to an error.
pub(crate) fn map_statement_error(oracle: &Oracle, failure: Failure) -> Error {
    if lacks_grant(&failure) {
        return missing_grant(oracle.user.as_deref());
    }
    map_database_error(failure)
}

/// Converts a statement failure when the user name is unknown, as on a caller-supplied connection.
pub(crate) fn map_database_error(failure: Failure) -> Error {
    match (failure.after, failure.code) {
        (SessionState::TimedOut, _) => {
            Error::unavailable("the database did not respond in time").with_effect(Effect::Unknown)
        }
        (SessionState::Lost, _) => Error::unavailable("the connection to the database failed")
            .with_source(failure)
            .with_effect(Effect::Unknown),
        (SessionState::Usable, Some(60 | 4020)) => Error::new(ErrorKind::Deadlock, "the database found a deadlock")
            .with_source(failure)
            .with_advice("acquire locks in the same order everywhere"),
        (SessionState::Usable, Some(942 | 1031 | 41_900)) => Error::misconfigured("the user lacks a permission")
            .with_source(failure)
            .with_advice("grant the permissions that the backend's documentation lists"),
        (SessionState::Usable, Some(1536 | 1950)) => Error::misconfigured("the user has no quota left in a tablespace")
            .with_source(failure)
            .with_advice("ask an administrator to run: ALTER USER … QUOTA … ON the tablespace"),
        (SessionState::Usable, Some(47_400 | 47_401)) => Error::misconfigured("Database Vault refused the statement")
            .with_source(failure)
            .with_advice("ask an administrator to authorize the user"),
        (SessionState::Usable, Some(8004)) => Error::misconfigured("the fencing token sequence is exhausted")
            .with_source(failure)
            .with_advice("ALTER SEQUENCE … NOMAXVALUE"),
        (SessionState::Usable, Some(1918)) => Error::misconfigured("the schema doesn't exist").with_source(failure),
        (SessionState::Usable, Some(16_000)) => Error::misconfigured("the database is read-only, like a standby")
            .with_source(failure)
            .with_advice("connect to the primary")
            .with_cause(Cause::ReadOnly),
        (SessionState::Usable, _) => Error::rejected("the database rejected the statement").with_source(failure),
    }
}

/// Converts a connection or login failure to an error.
pub(crate) fn map_connect_error(oracle: &Oracle, failure: Failure) -> Error {
    let user = oracle.user.as_deref().unwrap_or_default();
    let error = match failure.code {
        Some(1017 | 28_000 | 28_001 | 28_009 | 1005) => {
            Error::misconfigured(format!("the database rejected the user {user:?}")).with_advice(
                "check the user name and password (white space around it counts), and that the account is not locked",
            )
        }
        Some(1045) => Error::misconfigured(format!("the user {user:?} has no permission to log in"))
            .with_advice(format!("ask an administrator to run: GRANT CREATE SESSION TO {user}")),
        // The last three come from a listener that knows that the database is full.
        Some(18 | 20 | 2391 | 12_516 | 12_519 | 12_520) => {
            return Error::unsent("the database has no session left for this user")
                .with_source(ConnectionLimit(failure.to_string()))
                .with_advice("raise SESSIONS, PROCESSES or SESSIONS_PER_USER at the database, or lower max-sessions");
        }
        Some(12_599 | 12_650 | 12_660 | 28_040) => {
            Error::misconfigured("the driver and the database support no common encryption or login method")
                .with_advice("check SQLNET.ENCRYPTION_SERVER and SQLNET.ALLOWED_LOGON_VERSION_SERVER at the database")
        }
        Some(12_154 | 28_759 | 29_024) => Error::misconfigured("the client library can't use the alias or wallet")
            .with_advice("check TNS_ADMIN, tnsnames.ora and the wallet's certificates"),
        Some(12_514) => Error::unavailable("the listener doesn't know the service")
            .with_advice("check the service name, and that the database is open"),
        Some(1033 | 1034 | 1089 | 1090 | 12_528) => Error::unavailable("the database is not open"),
        _ if failure.is_permanent => Error::misconfigured("can't open a session")
            .with_advice(failure.advice.unwrap_or("check the connect string, user, password and wallet")),
        // The cause may be temporary, such as a host resource limit, a logon trigger or a switchover.
        Some(_) if failure.is_session_usable() => Error::unavailable("the database rejected the session")
            .with_advice("see the database's error; the cause may be temporary"),
        _ => Error::unavailable("can't open a session").with_advice(
            failure.advice.unwrap_or("check that the host is reachable, and that the listener knows the service"),
        ),
    };
    error.with_source(failure).with_effect(Effect::None)
}

/// Returns the error for a session that unexpectedly has the lock already.
pub(crate) fn already_held(mode: Mode) -> Error {
    Error::new(ErrorKind::Internal, format!("the session unexpectedly holds the lock already ({mode:?})"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn oracle() -> Oracle {
        Oracle::new("h/S").unwrap().user("APP").password("hunter2")
    }

    #[test]
    fn results_of_dbms_lock_are_parsed() {
        assert_eq!(parse_answer(Some(0)).unwrap(), Answer::Done);
        assert_eq!(parse_answer(Some(1)).unwrap(), Answer::TimedOut);
        assert_eq!(parse_answer(Some(2)).unwrap_err().kind(), ErrorKind::Deadlock);
        assert_eq!(parse_answer(Some(3)).unwrap_err().kind(), ErrorKind::Internal);
        assert_eq!(parse_answer(Some(4)).unwrap(), Answer::OwnershipMismatch);
        assert_eq!(parse_answer(Some(5)).unwrap(), Answer::IllegalHandle);
        for unknown_code in [None, Some(6), Some(-1)] {
            assert!(parse_answer(unknown_code).unwrap_err().to_string().contains("unknown result"));
        }
    }

    #[test]
    fn missing_grant_error_has_the_statement_to_run() {
        for pls_error in [
            "PLS-00201: identifier 'SYS.DBMS_LOCK' must be declared",
            "PLS-00904: insufficient privilege to access object SYS.DBMS_LOCK",
        ] {
            let server_message = format!("ORA-06550: line 1, column 18:\n{pls_error}\nORA-06550: line 1");
            let error = map_statement_error(&oracle(), Failure::server(6550, server_message));
            assert_eq!(error.kind(), ErrorKind::Misconfigured);
            assert!(error.to_string().contains("GRANT EXECUTE ON SYS.DBMS_LOCK TO APP"), "{error}");
        }
        let other = Failure::server(6550, "PLS-00201: identifier 'X' must be declared");
        assert!(!map_statement_error(&oracle(), other).to_string().contains("GRANT"));
    }

    #[test]
    fn error_codes_set_kind_and_effect() {
        for (code, kind, has_no_effect) in [
            (60, ErrorKind::Deadlock, true),
            (1031, ErrorKind::Misconfigured, true),
            (8004, ErrorKind::Misconfigured, true),
            (1918, ErrorKind::Misconfigured, true),
            (16_000, ErrorKind::Misconfigured, true),
            (28, ErrorKind::Unavailable, false),
            (2390, ErrorKind::Unavailable, false),
            (2392, ErrorKind::Unavailable, false),
            (2394, ErrorKind::Unavailable, false),
            (3113, ErrorKind::Unavailable, false),
            (12_537, ErrorKind::Unavailable, false),
            (603, ErrorKind::Unavailable, false),
            (25_401, ErrorKind::Unavailable, false),
            (25_409, ErrorKind::Unavailable, false),
            (20_001, ErrorKind::Unavailable, true),
        ] {
            let error = map_statement_error(&oracle(), Failure::server(code, "any message"));
            assert_eq!((error.kind(), error.has_no_effect()), (kind, has_no_effect), "{code}: {error}");
        }
    }

    #[test]
    fn connect_errors_contain_no_secret() {
        for (code, kind) in [
            (1017, ErrorKind::Misconfigured),
            (28_000, ErrorKind::Misconfigured),
            (1045, ErrorKind::Misconfigured),
            (12_154, ErrorKind::Misconfigured),
            (29_024, ErrorKind::Misconfigured),
            (12_514, ErrorKind::Unavailable),
            (12_516, ErrorKind::Unavailable),
            (2391, ErrorKind::Unavailable),
            (1034, ErrorKind::Unavailable),
            (12_541, ErrorKind::Unavailable),
            // An unknown error may be temporary, so it stays retryable.
            (4088, ErrorKind::Unavailable),
            (603, ErrorKind::Unavailable),
            (25_404, ErrorKind::Unavailable),
        ] {
            let error = map_connect_error(&oracle(), Failure::server(code, "any message"));
            assert_eq!(error.kind(), kind, "{code}: {error}");
            assert_eq!(ConnectionLimit::is_cause_of(&error), matches!(code, 2391 | 12_516), "{error}");
            assert!(error.has_no_effect() && !error.to_string().contains("hunter2"));
        }
    }
}
