//! Turns the failures of gRPC calls into errors that say what to do.

use std::error::Error as _;
use std::io;
use std::time::Duration;

use pilotman_connect::Host;
use pilotman_core::Error;
use pilotman_core::backend::{BackendError, Effect};
use tonic::{Code, Status};

pub(crate) const FULL_ADVICE: &str = "compact etcd's history, defragment each member (the leader after `etcdctl \
                                      move-leader`), and run `etcdctl alarm disarm`; set \
                                      --auto-compaction-retention, so that it doesn't fill up again";
const CORRUPT_ADVICE: &str = "replace the member that `etcdctl alarm list` names";
const MAJORITY_ADVICE: &str =
    "check that a majority of the members run and can reach each other, and list all of them in the URL";
const NO_LOGIN: &str = "user name is empty";

/// The pause after etcd has refused a request because it has too many.
const OVERLOAD_PAUSE: Duration = Duration::from_millis(100);

/// Returns the innermost cause if the connection failed, rather than the request.
pub(crate) fn transport_cause(status: &Status) -> Option<io::Error> {
    std::iter::successors(status.source(), |cause| (*cause).source())
        .last()
        .map(|cause| io::Error::other(cause.to_string()))
}

/// Returns whether a client that has a login must log in again: its token has expired, or is older than a change of the
/// users or roles, or the cluster has only now begun to require one.
pub(crate) fn needs_new_login(status: &Status) -> bool {
    let reason = status.message();
    status.code() == Code::Unauthenticated
        || reason.ends_with(NO_LOGIN)
        || reason.contains("revision") && reason.ends_with("is old")
}

/// Returns whether etcd itself has answered, rather than a proxy or nobody.
pub(crate) fn is_from_member(status: &Status) -> bool {
    status.message().starts_with("etcdserver: ")
}

/// Returns whether a request failed only because it met the hand-over from one leader to the next.
pub(crate) fn is_change_of_leader(status: &Status) -> bool {
    ["leader changed", "raft proposal dropped"].iter().any(|reason| status.message().ends_with(reason))
}

pub(crate) fn has_no_leader(status: &Status) -> bool {
    status.message() == "etcdserver: no leader"
}

/// Replaces the advice of a timeout. A member that has lost its leader may run, and still answer nothing.
pub(crate) fn explain_silence(error: Error, option: &str) -> Error {
    error.with_advice(format!("{MAJORITY_ADVICE}; if etcd is only slow, raise {option}"))
}

/// Returns the error for `status`. It has a [`retry_after`](BackendError::retry_after) if a repeat may soon succeed.
///
/// etcd gives many failures the same code, and its own clients tell them apart by their texts too.
pub(crate) fn error(host: &Host, status: &Status) -> Error {
    let reason = status.message().trim_start_matches("etcdserver: ");
    let refused = |what: &str, advice: &'static str| {
        Error::misconfigured(format!("etcd at {host} {what}: {reason}")).with_advice(advice)
    };
    let failed =
        |advice: &'static str| Error::unavailable(format!("etcd at {host} failed: {reason}")).with_advice(advice);
    let at_once = Some(Duration::ZERO);
    if let Some(cause) = transport_cause(status) {
        return Error::unavailable(format!("the connection to etcd at {host} broke"))
            .with_advice("check that the member runs, and check its log")
            .with_retry_after(at_once)
            .with_source(cause);
    }
    match status.code() {
        _ if reason.contains("database space exceeded") => failed(FULL_ADVICE),
        Code::DataLoss => failed(CORRUPT_ADVICE),
        _ if reason == "too many requests" => {
            failed("give the cluster faster disks, or less work").with_retry_after(Some(OVERLOAD_PAUSE))
        }
        _ if reason.contains("authentication failed") => {
            refused("refused the login", "check the user and the password")
        }
        _ if reason == NO_LOGIN => {
            refused("requires a login", "set a user and a password, or a client certificate (cert-file, key-file)")
        }
        _ if needs_new_login(status) => {
            failed("give etcd's tokens a longer life").with_effect(Effect::None).with_retry_after(at_once)
        }
        Code::PermissionDenied => refused(
            "refused the request",
            "let the user's role read and write all keys under the URL's prefix: \
             `etcdctl role grant-permission ROLE --prefix readwrite /PREFIX/`",
        ),
        Code::InvalidArgument | Code::Unimplemented => {
            refused("refused the request", "check that the port is the client port of etcd 3.4 or newer")
        }
        _ => failed(MAJORITY_ADVICE).with_effect(Effect::none_if(has_no_leader(status))).with_retry_after(at_once),
    }
}
