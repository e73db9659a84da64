//! Classifies driver errors and converts them to pilotman errors.

use pilotman_core::backend::{BackendError, Budget, Effect, printable};
use pilotman_core::{Error, ErrorKind, LossReason};
use zookeeper_client::Error as DriverError;

/// Restarts the operation timeout if the server has answered, so that the next request of a chain gets all of it.
pub(crate) fn note_answer<T>(reply: Result<T, DriverError>) -> Result<T, DriverError> {
    if matches!(reply, Ok(_) | Err(DriverError::NoNode | DriverError::NodeExists)) {
        Budget::current().restart();
    }
    reply
}

/// The error code for creating an ephemeral node in a *local session*, which is known to only one server of the
/// ensemble.
const LOCAL_SESSION: i32 = -120;

/// Returns whether the error means that the session has ended.
pub(crate) fn ends_session(error: &DriverError) -> bool {
    matches!(
        error,
        DriverError::SessionExpired
            | DriverError::SessionMoved
            | DriverError::AuthFailed
            | DriverError::ClientClosed
            | DriverError::NoHosts
            | DriverError::Timeout
    )
}

/// Returns whether the outcome of the request is unknown.
pub(crate) fn is_uncertain(error: &DriverError) -> bool {
    match error {
        DriverError::ConnectionLoss | DriverError::UnmarshalError { .. } | DriverError::UnexpectedError(_) => true,
        DriverError::Custom(_) => true,
        other => ends_session(other),
    }
}

/// Returns the error that the caller sees if the session ended during a request.
pub(crate) fn session_ended() -> Error {
    Error::unavailable("the session has ended").with_effect(Effect::Unknown)
}

/// Returns whether the error is [`retry_in_new_session`].
pub(crate) fn is_retry_in_new_session(error: &Error) -> bool {
    error.loss() == Some(&LossReason::SessionEnded)
}

/// Returns the internal error that makes a waiter retry in a new session.
pub(crate) fn retry_in_new_session() -> Error {
    Error::lost(LossReason::SessionEnded)
}

/// Converts [`retry_in_new_session`] to `Unavailable`, for a caller that doesn't retry.
pub(crate) fn to_caller_error(error: Error) -> Error {
    if is_retry_in_new_session(&error) { session_ended() } else { error }
}

/// Converts the error from a failed request on `path`.
pub(crate) fn map_request_error(error: DriverError, path: &str) -> Error {
    let path = printable_path(path);
    let connection_lost = || Error::unavailable("the connection to ZooKeeper was lost").with_effect(Effect::Unknown);
    match error {
        DriverError::NoAuth => {
            Error::misconfigured(format!("ZooKeeper does not allow this operation on the node {path}"))
                .with_advice("authenticate as a user with the permissions cdrw, or change the access control list")
        }
        DriverError::InvalidAcl => Error::misconfigured("ZooKeeper rejected the access control list")
            .with_advice("use schemes and ids that the servers know, and authenticate for the scheme auth"),
        DriverError::NoChildrenForEphemerals => {
            Error::misconfigured(format!("the node {path} is ephemeral, so it can't contain locks"))
                .with_advice("use another directory")
        }
        DriverError::QuotaExceeded => {
            Error::unavailable(format!("a quota on {path} or one of its ancestors is used up"))
                .with_advice("raise the quota with setquota, or delete unused nodes")
        }
        DriverError::NotReadOnly => {
            Error::unavailable("the server is read-only, because it has lost contact with its ensemble")
        }
        DriverError::Throttled => Error::unavailable("the server is overloaded and throttles requests"),
        DriverError::Unimplemented => {
            Error::misconfigured("the server is too old").with_advice("use ZooKeeper 3.5 or newer")
        }
        DriverError::UnexpectedErrorCode(LOCAL_SESSION) => local_session(),
        DriverError::MarshallingError => Error::invalid_name("the name exceeds the packet size of the servers"),
        DriverError::BadArguments(why) => Error::invalid_name(format!("the path is invalid: {why}")),
        DriverError::ConnectionLoss => return connection_lost(),
        // The driver reports a reset or silent connection in this form.
        error @ DriverError::Custom(_) => return connection_lost().with_source(error),
        error if ends_session(&error) => return session_ended(),
        error @ (DriverError::NoNode | DriverError::NodeExists | DriverError::NotEmpty | DriverError::BadVersion) => {
            Error::unavailable(format!("another client changed the node {path}: {error}"))
        }
        error => {
            return Error::new(ErrorKind::Unavailable, format!("ZooKeeper rejected a request for {path}"))
                .with_source(error)
                .with_effect(Effect::Unknown);
        }
    }
    .with_effect(Effect::None)
}

/// Converts the error from a failed deletion of `path`. The permission to delete a node comes from its parent.
pub(crate) fn map_deletion_error(error: DriverError, path: &str) -> Error {
    let parent = crate::naming::path::parent(path).filter(|_| error == DriverError::NoAuth);
    map_request_error(error, parent.unwrap_or(path))
}

/// Returns the error for a local session. Some servers report such a session as expired instead of returning
/// [`LOCAL_SESSION`].
pub(crate) fn local_session() -> Error {
    Error::misconfigured("the servers gave this client a local session, which can't hold locks")
        .with_advice("set localSessionsUpgradingEnabled=true on all members, or localSessionsEnabled=false")
}

/// Returns the error for a persistent node in the queue of a lock.
pub(crate) fn not_a_lock(path: &str) -> Error {
    Error::misconfigured(format!("the node {} is persistent, so it is data and not a lock", printable_path(path)))
        .with_advice("use another name or directory, or delete that node if nobody needs it")
}

/// Shortens and escapes a path for a message.
pub(crate) fn printable_path(path: &str) -> String {
    let mut shown = printable(path, 120);
    if path.chars().nth(120).is_some() {
        shown.push('…');
    }
    shown
}

/// Returns the error for a missing chroot.
pub(crate) fn missing_chroot_error() -> Error {
    Error::misconfigured("the chroot does not exist").with_advice("create that node, or use another chroot")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn driver_errors_map_to_the_right_kind_and_effect() {
        for (error, kind, no_effect) in [
            (DriverError::NoAuth, ErrorKind::Misconfigured, true),
            (DriverError::InvalidAcl, ErrorKind::Misconfigured, true),
            (DriverError::UnexpectedErrorCode(-120), ErrorKind::Misconfigured, true),
            (DriverError::QuotaExceeded, ErrorKind::Unavailable, true),
            (DriverError::ConnectionLoss, ErrorKind::Unavailable, false),
            (DriverError::SessionExpired, ErrorKind::Unavailable, false),
            (DriverError::UnexpectedErrorCode(-7), ErrorKind::Unavailable, false),
        ] {
            let mapped = map_request_error(error.clone(), "/a");
            assert_eq!((mapped.kind(), mapped.has_no_effect()), (kind, no_effect), "{error}: {mapped}");
        }
        let quota = map_request_error(DriverError::QuotaExceeded, "/a").to_string();
        assert!(quota.contains("/a or one of its ancestors") && quota.contains("setquota"), "{quota}");
        assert!(is_uncertain(&DriverError::ConnectionLoss) && !is_uncertain(&DriverError::NoAuth));
        assert!(is_retry_in_new_session(&retry_in_new_session()) && !is_retry_in_new_session(&session_ended()));
    }
}
