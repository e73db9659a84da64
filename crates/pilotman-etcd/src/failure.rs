//! Turns the failures of gRPC calls into errors that say what to do.

use std::error::Error as _;
use std::time::Duration;

use pilotman_connect::Host;
use pilotman_core::Error;
use tonic::{Code, Status};

pub(crate) const FULL_ADVICE: &str = "compact etcd's history, defragment each member, and run `etcdctl alarm disarm`; \
                                      set --auto-compaction-retention, so that it doesn't fill up again";
pub(crate) const CORRUPT_ADVICE: &str = "replace the member that `etcdctl alarm list` names";
const MAJORITY_ADVICE: &str =
    "check that a majority of the members run and can reach each other, and list all of them in the URL";

/// The pause after etcd has refused a request because it has too many.
const OVERLOAD_PAUSE: Duration = Duration::from_millis(100);

/// Returns whether the connection failed, rather than the request.
pub(crate) fn is_broken(status: &Status) -> bool {
    status.source().is_some()
}

/// Returns the error for `status`. It has a [`retry_after`](Error::retry_after) if a repeat may soon succeed.
///
/// etcd gives many failures the same code, and its own clients tell them apart by their texts too.
pub(crate) fn error(host: &Host, status: Status) -> Error {
    let reason = status.message().trim_start_matches("etcdserver: ");
    let refused = |what: &str, advice: &'static str| {
        Error::misconfigured(format!("etcd at {host} {what}: {reason}")).with_advice(advice)
    };
    let failed =
        |advice: &'static str| Error::unavailable(format!("etcd at {host} failed: {reason}")).with_advice(advice);
    let at_once = Some(Duration::ZERO);
    match status.code() {
        _ if is_broken(&status) => Error::unavailable(format!("the connection to etcd at {host} broke"))
            .with_advice("check that the member runs, and check its log")
            .with_retry_after(at_once)
            .with_source(status),
        _ if reason.contains("database space exceeded") => failed(FULL_ADVICE),
        Code::DataLoss => failed(CORRUPT_ADVICE),
        Code::ResourceExhausted => {
            failed("give the cluster faster disks, or less work").with_retry_after(Some(OVERLOAD_PAUSE))
        }
        // The login's token has expired, or is older than a change of the users or roles.
        _ if status.code() == Code::Unauthenticated || reason.contains("revision") && reason.ends_with("is old") => {
            failed("give its tokens a longer life").no_effect(true).with_retry_after(at_once)
        }
        _ if reason.starts_with("authentication failed") => {
            refused("refused the login", "check the user and the password")
        }
        _ if reason == "user name is empty" => {
            refused("requires a login", "set a user and a password, or a client certificate (cert-file, key-file)")
        }
        Code::PermissionDenied => refused(
            "refused the request",
            "let the user's role read and write all keys under the URL's prefix: \
             `etcdctl role grant-permission ROLE --prefix readwrite /PREFIX/`",
        ),
        Code::InvalidArgument | Code::Unimplemented => {
            refused("refused the request", "check that the port is the client port of etcd 3.4 or newer")
        }
        _ => failed(MAJORITY_ADVICE).no_effect(reason == "no leader").with_retry_after(at_once),
    }
}

/// Returns whether the request should be repeated on a new connection, which has a new login and another member.
pub(crate) fn needs_new_connection(error: &Error) -> bool {
    error.retry_after() == Some(Duration::ZERO)
}
