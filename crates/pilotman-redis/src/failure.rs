//! Maps server and network failures to errors for the caller.
//!
//! The workarounds here are for `redis` 1.8.7.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use pilotman_connect::{tls_cause, tls_error};
use pilotman_core::backend::{BackendError, Effect};
use pilotman_core::unstable::logs;
use pilotman_core::{Error, ErrorKind};
use redis::RedisError;

use crate::options::RedisNode;

/// The advice for a cluster node that is addressed as a single server.
pub(crate) const CLUSTER_ADVICE: &str = "use redis-cluster://, or rediss-cluster:// with TLS";

/// The advice for a server that restricts its scripts, as some managed services do.
pub(crate) const SCRIPT_ADVICE: &str = "use a server that allows TIME in scripts, or another backend";

/// Error codes that guarantee that the command had no effect.
const NO_EFFECT_CODES: [&str; 13] = [
    "CLUSTERDOWN",
    "CROSSSLOT",
    "LOADING",
    "MASTERDOWN",
    "MISCONF",
    "NOAUTH",
    "NOREPLICAS",
    "NOSCRIPT",
    "OOM",
    "READONLY",
    "TRYAGAIN",
    "WRONGPASS",
    "WRONGTYPE",
];

/// Server messages without a specific error code, and the code that we assign to each.
const MESSAGE_CODES: [(&str, &str); 14] = [
    ("unknown command", "NOCOMMAND"),
    ("command called from script", "NOCOMMAND"),
    // Up to Redis 6.2.
    ("command called from Lua script", "NOCOMMAND"),
    ("not allowed from script", "NOTINSCRIPT"),
    ("can't run this command", "NOPERM"),
    ("can't access at least one of the keys", "NOPERM"),
    ("can't publish to the specified channel", "NOPERM"),
    ("ACL failure in script", "NOPERM"),
    // The driver drops the code from an error of `SELECT`.
    ("permissions to ", "NOPERM"),
    ("DB index is out of range", "NODATABASE"),
    ("SELECT is not allowed in cluster mode", "NODATABASE"),
    ("cluster support disabled", "NOCLUSTER"),
    ("max number of clients", "MAXCLIENTS"),
    ("appendonly is disabled", "NOFILE"),
];

/// Returns the code of a server error, even if a script error wraps it or the message has no code.
pub(crate) fn code(error: &RedisError) -> Option<&str> {
    let code = error.code();
    let detail = error.detail().unwrap_or_default();
    // Redis 5 and some proxies lack the command that selects RESP3. Each has its own words, some without a code.
    if names_hello(detail) {
        return Some("NOPROTO");
    }
    if code.is_some_and(|code| code != "ERR") {
        return code;
    }
    // Messages come first: the one for an unknown command echoes its arguments, which can look like a code.
    let known = MESSAGE_CODES.iter().find(|(words, _)| detail.contains(words)).map(|(_, code)| *code);
    known.or_else(|| NO_EFFECT_CODES.into_iter().chain(["NOPERM"]).find(|known| detail.contains(known))).or(code)
}

/// Returns whether the first quoted text of a message is the command `HELLO`, as in `unsupported command 'hello'`.
fn names_hello(message: &str) -> bool {
    let mut parts = message.split(['\'', '`']);
    parts.next().is_some_and(|before| before.ends_with("command "))
        && parts.next().is_some_and(|quoted| quoted.eq_ignore_ascii_case("hello"))
}

/// Whether the connection is of no further use.
pub(crate) fn is_broken(error: &RedisError) -> bool {
    error.is_unrecoverable_error() || error.is_connection_dropped() || (error.is_io_error() && !error.is_timeout())
}

/// Returns whether the request went to a replica instead of the primary.
pub(crate) fn is_misdirected(error: &RedisError) -> bool {
    matches!(code(error), Some("READONLY" | "MASTERDOWN"))
}

/// Returns whether the server is still loading its data, as after a restart.
pub(crate) fn is_loading(error: &RedisError) -> bool {
    code(error) == Some("LOADING")
}

/// Returns whether the server lacks a command, or the user may not run it.
pub(crate) fn is_forbidden(error: &RedisError) -> bool {
    matches!(code(error), Some("NOPERM" | "NOCOMMAND"))
}

/// Returns whether a cluster error is likely to clear in a moment.
pub(crate) fn is_transient(error: &RedisError) -> bool {
    matches!(code(error), Some("TRYAGAIN" | "CLUSTERDOWN" | "MOVED" | "ASK"))
}

/// Returns whether a server rejected the user name or password.
pub(crate) fn is_login_rejected(error: &Error) -> bool {
    std::error::Error::source(error).and_then(|cause| cause.downcast_ref()).is_some_and(rejects_login)
}

/// Returns whether a server rejected a request for a reason that no restart or failover explains.
pub(crate) fn is_rejection(error: &Error) -> bool {
    let cause = std::error::Error::source(error).and_then(|cause| cause.downcast_ref());
    matches!(cause.and_then(code), Some("OOM" | "MISCONF" | "ERR"))
}

/// Returns whether the user's ACL has denied a request.
pub(crate) fn is_denied(error: &Error) -> bool {
    std::error::Error::source(error).and_then(|cause| cause.downcast_ref()).and_then(code) == Some("NOPERM")
}

fn rejects_login(error: &RedisError) -> bool {
    error.kind() == redis::ErrorKind::AuthenticationFailed || matches!(code(error), Some("WRONGPASS" | "NOAUTH"))
}

/// Returns whether a `NOPERM` error is about the database.
pub(crate) fn is_database_denied(error: &RedisError) -> bool {
    error.detail().is_some_and(|detail| detail.contains("run the 'select'") || detail.contains("access database"))
}

/// Converts the error of a command that was sent.
pub(crate) fn failed(error: RedisError) -> Error {
    use ErrorKind::{Misconfigured, Unavailable};
    let error_code = code(&error).unwrap_or_default();
    let (kind, message, advice) = match error_code {
        "NOAUTH" => (
            Misconfigured,
            "Redis requires a password, but none is set",
            "set one, for example with the URL option password-file=PATH",
        ),
        _ if rejects_login(&error) => (
            Misconfigured,
            "Redis rejected the user name or password",
            "set the right ones; without a user name, the user is 'default'",
        ),
        "NOPERM" if is_database_denied(&error) => (
            Misconfigured,
            "the Redis user may not use this database",
            "use another database, or grant the user +select and, on Valkey 9.1 or newer, access to this one",
        ),
        // Without this right, `doctor` can't connect either.
        "NOPERM" if error.detail().is_some_and(|detail| detail.contains("run the 'cluster")) => {
            (Misconfigured, "the Redis user may not list the nodes of the cluster", "grant it +cluster|slots")
        }
        "NOPERM" => (
            Misconfigured,
            "the Redis user lacks a permission that locks need",
            "grant it the keys and channels with the key format's prefix; `pilotman doctor` lists what is missing",
        ),
        "NOCOMMAND" => (
            Misconfigured,
            "the server doesn't have a command that locks need, or has renamed it",
            "use a version that has it, and don't rename commands; `pilotman doctor` names those that are missing",
        ),
        "NOTINSCRIPT" => {
            (Misconfigured, "the server doesn't let scripts call a command that locks need", SCRIPT_ADVICE)
        }
        "NODATABASE" => (
            Misconfigured,
            "Redis has no database of this number",
            "use a smaller one, or raise `databases` in its configuration; a cluster has database 0 only",
        ),
        "NOCLUSTER" => {
            (Misconfigured, "this server is not part of a Redis Cluster", "use redis://, or rediss:// with TLS")
        }
        "NOFILE" => (
            Misconfigured,
            "the server has no append-only file, which wait-on-disk needs",
            "set appendonly yes (CONFIG SET and redis.conf, or the parameters of a managed service)",
        ),
        "CROSSSLOT" => (
            Misconfigured,
            "this server is part of a Redis Cluster, or has several shards behind one endpoint",
            "on a cluster, use redis-cluster://, or rediss-cluster:// with TLS; behind one endpoint, as on Redis \
             Enterprise, Redis Cloud or Azure Managed Redis, set prefix={app}: to keep all keys on one shard",
        ),
        "MOVED" | "ASK" => (Misconfigured, "this server is part of a Redis Cluster", CLUSTER_ADVICE),
        "READONLY" => (
            Unavailable,
            "this Redis is a read-only replica",
            "connect to the primary, or name all servers of the set so that the primary is found",
        ),
        "OOM" => (
            Unavailable,
            "Redis has no memory left for writes",
            "raise maxmemory, or give locks a Redis of their own with the policy noeviction",
        ),
        "MISCONF" => (Unavailable, "Redis refuses writes because it can't save its data", "check its log and its disk"),
        "LOADING" => (Unavailable, "Redis is still loading its data", "try again in a moment"),
        "MASTERDOWN" | "NOREPLICAS" => {
            (Unavailable, "Redis has lost contact with its primary or replicas", "check the replication")
        }
        "CLUSTERDOWN" | "TRYAGAIN" => (
            Unavailable,
            "Redis Cluster can't serve this key at the moment",
            "its slot is being moved, or the cluster is down; run `pilotman doctor` if the error persists",
        ),
        "WRONGTYPE" => (
            Misconfigured,
            "the key of this lock holds something other than a lock of this kind",
            "use another name or key format; Redisson, for example, stores its locks as hashes",
        ),
        "NOPROTO" => return lacks_hello(),
        "MAXCLIENTS" => {
            (Unavailable, "Redis has reached its limit of connections", "close unused connections, or raise maxclients")
        }
        "DENIED" => (
            Misconfigured,
            "Redis is in protected mode and accepts only local clients",
            "set a password for the user 'default' on the server",
        ),
        "BUSY" => {
            (Unavailable, "Redis is busy with a long-running script", "wait, or stop the script with SCRIPT KILL")
        }
        _ => return from_error_kind(error),
    };
    let has_no_effect = NO_EFFECT_CODES.contains(&error_code);
    with_source(Error::new(kind, message).with_advice(advice), error).with_effect(Effect::none_if(has_no_effect))
}

/// Has no cause, because the server's message may echo the password.
fn lacks_hello() -> Error {
    Error::misconfigured("this server does not speak RESP3: it lacks the command HELLO")
        .with_advice("use Redis 6 or newer, or Valkey; if this is a proxy, connect to the server behind it")
}

fn from_error_kind(error: RedisError) -> Error {
    use redis::ErrorKind::{ClusterConnectionNotFound, InvalidClientConfig, Parse, RESP3NotSupported, Server};
    let (kind, message, advice) = match error.kind() {
        RESP3NotSupported => return lacks_hello(),
        InvalidClientConfig => {
            (ErrorKind::Misconfigured, "the connection settings are invalid", "check the TLS settings")
        }
        Parse => (
            ErrorKind::Unavailable,
            "the server doesn't speak the Redis protocol",
            "check host and port, and whether the port speaks TLS (then use rediss://, rediss-cluster:// or \
             rediss-sentinel://)",
        ),
        Server(_) => (ErrorKind::Unavailable, "Redis refused a command", "check its log"),
        ClusterConnectionNotFound => (
            ErrorKind::Unavailable,
            "no node of the cluster can be reached for this request",
            "check that the nodes run, and that CLUSTER SLOTS lists all slots, with addresses that work from here",
        ),
        _ if is_broken(&error) => {
            (ErrorKind::Unavailable, "the connection to Redis ended", "check that the server runs")
        }
        _ => (ErrorKind::Unavailable, "the request to Redis failed", "check that the server runs"),
    };
    with_source(Error::new(kind, message).with_advice(advice), error).with_effect(Effect::Unknown)
}

/// Converts the error of a failed connect. No request has been sent yet.
pub(crate) fn connect_error(error: RedisError, server: &str, tls: bool) -> Error {
    if let Some(cause) = tls_cause(&error) {
        return tls_error(&format_args!("Redis at {server}"), cause);
    }
    let is_network_error = is_broken(&error) || error.is_io_error();
    let cause = std::error::Error::source(&error).and_then(|cause| {
        cause.downcast_ref::<Arc<dyn std::error::Error + Send + Sync>>()?.downcast_ref().map(io::Error::kind)
    });
    if server.starts_with('/') && matches!(cause, Some(io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidInput)) {
        let refused = Error::misconfigured(format!("the socket {server} can't be opened"))
            .with_advice("check its path, and give this user access to it (unixsocketperm) and to its directories");
        return with_source(refused, error);
    }
    let has_code = code(&error).is_some();
    if !is_network_error || has_code || error.kind() == redis::ErrorKind::Parse {
        return failed(error).with_effect(Effect::None);
    }
    let was_closed = error.is_connection_dropped() && !error.is_connection_refusal();
    let advice = if tls && was_closed {
        "check that the server runs, that the port speaks TLS, and whether it requires cert-file and key-file"
    } else if !tls && was_closed {
        "check that the server runs, and whether this port speaks TLS (then use rediss://, rediss-cluster:// or \
         rediss-sentinel://)"
    } else {
        "check that the server runs and can be reached from here"
    };
    let refused = Error::unavailable(format!("can't connect to Redis at {server}")).with_advice(advice);
    with_source(refused, error).with_effect(Effect::None)
}

/// Replaces the error of a failed connect if the host may be the end of a password, as in
/// `redis://host:6379,password=a@b`. That is also a valid URL for the user `host`, so it can't be refused.
pub(crate) fn hide_doubtful_host(spec: &RedisNode, error: Error) -> Error {
    if !spec.resembles_connection_string || error.kind() != ErrorKind::Unavailable {
        return error;
    }
    Error::unsent("can't connect to Redis at the host after the URL's @, which may be part of a password")
        .with_advice("write a connection string without a scheme; in a URL, write each comma before the @ as %2C")
}

pub(crate) fn unknown_service(service: &str) -> Error {
    Error::misconfigured(format!("the Sentinel monitors no service '{service}'"))
        .with_advice("check the name after the hosts; SENTINEL MASTERS lists the services")
}

/// Extends the error of a failed release to say when the lock expires.
pub(crate) fn not_released(error: Error, lease: Duration) -> Error {
    let advice = error.advice().map(|advice| format!("{advice}; ")).unwrap_or_default();
    let lease = pilotman_core::unstable::spell_duration(lease);
    error.with_advice(format!("{advice}the release is tried again, and the lock is free within {lease} in any case"))
}

/// Attaches the cause unless it could contain a secret. A server echoes the arguments of an unknown command, including
/// a password.
pub(crate) fn with_source(error: Error, cause: RedisError) -> Error {
    if echoes_arguments(&cause) { error } else { error.with_source(cause) }
}

fn echoes_arguments(error: &RedisError) -> bool {
    error.to_string().contains("with args beginning with")
}

/// Returns the error for a reply that the scripts never produce.
pub(crate) fn unexpected_reply(request: &str, answer: &redis::Value) -> Error {
    logs::debug!(?answer, "unexpected reply to {request}");
    Error::new(ErrorKind::Internal, format!("Redis sent an unexpected reply to {request}"))
        .with_advice("check for a proxy that alters replies")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_on_several_shards_get_advice_for_a_single_endpoint_too() {
        let reply = redis::parse_redis_value(b"-CROSSSLOT Keys in request don't hash to the same slot\r\n");
        let error = failed(reply.and_then(redis::Value::extract_error).unwrap_err());
        let advice = error.advice().unwrap();
        assert!(advice.contains("redis-cluster://") && advice.contains("prefix={app}:"), "{error}");
    }
}
