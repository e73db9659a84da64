//! Converts the driver's errors. None becomes a source, because they can quote a command with the secret ids of holds.
//!
//! The workarounds here are for `mongodb` 3.10.0.

use std::time::Duration;

use mongodb::bson::Document;
use mongodb::error::{CommandError, Error as Cause, ErrorKind};
use pilotman_core::Error;
use pilotman_core::backend::{BackendError, printable};

use crate::MongoDb;

pub(crate) const NO_PRIMARY_ADVICE: &str = "check that a majority of the replica set runs, and that this machine \
    reaches the members under their names in rs.conf(); through a tunnel, set directConnection=true";

/// A primary without a majority is as silent as one that hangs.
pub(crate) const MAJORITY_ADVICE: &str = "check with rs.status() that a majority of the members is up to date and \
    reachable, for which an arbiter doesn't count; if they are only slow, raise operation-timeout";

/// How much of a message of the server or the driver an error quotes.
const MAX_MESSAGE_CHARS: usize = 1000;

const DUPLICATE_KEY: i32 = 11000;
const UNAUTHORIZED: i32 = 13;
/// Atlas has this one code for missing rights, exceeded quotas and more.
const ATLAS_ERROR: i32 = 8000;
/// `MaxTimeMSExpired` and `LinearizableReadConcernError`.
const OUT_OF_TIME: [i32; 2] = [50, 187];
const NOT_PRIMARY: [i32; 3] = [10107, 13435, 13436];
/// The server doesn't understand the command, or the collection can't hold locks.
const UNSUITABLE: [i32; 14] = [2, 9, 14, 20, 59, 72, 73, 115, 121, 123, 166, 168, 303, 13297];

/// Whether a write failed because the document exists.
pub(crate) fn is_duplicate(cause: &Cause) -> bool {
    matches!(&*cause.kind, ErrorKind::Command(error) if error.code == DUPLICATE_KEY && foreign_index(error).is_none())
}

/// Returns the unique index that has refused a write, unless it is the one on `_id`. The driver has it only as text.
fn foreign_index(error: &CommandError) -> Option<&str> {
    let before_values = error.message.split(" dup key").next()?;
    let index = before_values.split_once(" index: ")?.1.split(' ').next()?;
    (error.code == DUPLICATE_KEY && index != "_id_").then_some(index)
}

pub(crate) fn is_out_of_time(cause: &Cause) -> bool {
    matches!(&*cause.kind, ErrorKind::Command(error) if OUT_OF_TIME.contains(&error.code))
}

pub(crate) fn is_denied(cause: &Cause) -> bool {
    matches!(&*cause.kind, ErrorKind::Command(error) if is_denial(error))
}

fn is_denial(error: &CommandError) -> bool {
    error.code == UNAUTHORIZED || error.code == ATLAS_ERROR && error.message.contains("not allowed")
}

/// Whether the driver has dropped every server, because none belongs to the replica set.
pub(crate) fn has_no_servers(cause: &Cause) -> bool {
    matches!(&*cause.kind, ErrorKind::ServerSelection { message, .. } if !message.contains("Address: "))
}

/// Whether the driver has found no primary yet, but a member answers, as in an election, or no server has failed.
pub(crate) fn is_still_searching(cause: &Cause) -> bool {
    let ErrorKind::ServerSelection { message, .. } = &*cause.kind else { return false };
    !has_no_servers(cause) && (message.contains("Type: Rs") || server_errors(message).is_empty())
}

/// Whether some servers answer, but none has the configuration of a replica set.
fn has_only_ghosts(message: &str) -> bool {
    let ghosts = message.matches("Type: RsGhost").count();
    ghosts > 0 && ghosts == message.matches("Type: Rs").count()
}

/// Returns `HOST: ERROR` for each server that has failed. The driver has them only as text.
fn server_errors(message: &str) -> Vec<String> {
    let describe = |server: &str| {
        let address = server.split(',').next()?;
        let error = server.split_once("Error: Kind: ")?.1;
        Some(format!("{address}: {}", error.split(", labels: ").next()?.trim_start_matches("I/O error: ")))
    };
    message.split("Address: ").skip(1).filter_map(describe).collect()
}

pub(crate) fn convert(cause: &Cause, options: &MongoDb) -> Error {
    let shown = |text: &str| printable(text.trim_end_matches('.'), MAX_MESSAGE_CHARS);
    match &*cause.kind {
        ErrorKind::Command(error) if is_denial(error) => {
            Error::misconfigured(format!("MongoDB denies this user access to {}", options.namespace()))
                .with_advice("log in as a user with the actions find, insert and update on it, and remove to prune")
        }
        ErrorKind::Command(error) if NOT_PRIMARY.contains(&error.code) => transient(not_primary()),
        ErrorKind::Command(error) => {
            if let Some(index) = foreign_index(error) {
                let message = format!("the unique index {} of {} refuses this lock", shown(index), options.namespace());
                return Error::misconfigured(message).with_advice("give the locks a collection of their own");
            }
            let message = format!("MongoDB answered {} ({}): {}", error.code_name, error.code, shown(&error.message));
            if UNSUITABLE.contains(&error.code) {
                Error::misconfigured(message)
                    .with_advice("use an ordinary collection, on MongoDB 4.4 or newer; Amazon DocumentDB doesn't work")
            } else if is_out_of_time(cause) {
                transient(Error::unavailable(message).with_advice(MAJORITY_ADVICE))
            } else {
                transient(Error::unavailable(message))
            }
        }
        // The driver reports every error of the server during a login in this way.
        ErrorKind::Authentication { message, .. } if !is_interruption(message) => {
            Error::misconfigured(format!("MongoDB refused the login ({})", shown(message))).with_advice(
                "check the user and the password; if the user is defined in another database, set authSource, \
                 as in authSource=admin",
            )
        }
        // With `directConnection`, the driver keeps the server and reports the mismatch.
        ErrorKind::ServerSelection { message, .. } if has_no_servers(cause) || message.contains("replicaSet name") => {
            Error::misconfigured("none of these MongoDB servers is a member of the expected replica set").with_advice(
                "set replicaSet to the name in rs.conf(), or leave it out; a standalone server must be the only host",
            )
        }
        ErrorKind::ServerSelection { message, .. } if has_only_ghosts(message) => {
            not_initiated(&shown(&server_errors(message).join("; ")))
        }
        ErrorKind::ServerSelection { message, .. } => no_primary(&shown(&server_errors(message).join("; "))),
        ErrorKind::DnsResolve { message, .. } => {
            Error::unsent(format!("can't look up the servers of MongoDB ({})", shown(message)))
                .with_advice("check the host name")
        }
        ErrorKind::InvalidArgument { message, .. }
        | ErrorKind::InvalidTlsConfig { message, .. }
        | ErrorKind::IncompatibleServer { message, .. } => {
            Error::misconfigured(format!("MongoDB's driver can't use these settings: {}", shown(message)))
        }
        other => {
            transient(Error::unavailable(format!("the request to MongoDB failed ({})", shown(&other.to_string()))))
        }
    }
}

fn is_interruption(message: &str) -> bool {
    let message = message.to_ascii_lowercase();
    ["shut", "interrupt", "quiesce"].iter().any(|word| message.contains(word))
}

fn no_primary(server_errors: &str) -> Error {
    if server_errors.contains("invalid peer certificate") {
        return Error::misconfigured(format!("the certificate of MongoDB is not trusted ({server_errors})"))
            .with_advice("name its authority with tlsCAFile, and use a host name that the certificate has");
    }
    let message = match server_errors {
        "" => "MongoDB has no primary".to_owned(),
        _ => format!("can't reach a primary of MongoDB ({server_errors})"),
    };
    Error::rejected(message).with_advice(NO_PRIMARY_ADVICE)
}

pub(crate) fn not_initiated(server_errors: &str) -> Error {
    let others = if server_errors.is_empty() { String::new() } else { format!(" ({server_errors})") };
    Error::rejected(format!("MongoDB runs with --replSet, but is not yet a member of a replica set{others}"))
        .with_advice("if the set is new, run rs.initiate() once; otherwise check that rs.conf() names this server")
}

pub(crate) fn not_primary() -> Error {
    Error::unavailable("this MongoDB server is a secondary, or otherwise not the primary")
        .with_advice("list the members of the replica set in the URL, without directConnection=true")
}

/// Returns the error for a write that the primary has applied, and that a failover may still undo.
pub(crate) fn unconfirmed(concern_error: &Document) -> Error {
    let reason = printable(concern_error.get_str("errmsg").unwrap_or_default(), MAX_MESSAGE_CHARS);
    let error = Error::unavailable(format!("no majority of the replica set confirmed the write ({reason})"));
    transient(error.with_advice("check the secondaries with rs.status()"))
}

/// Lets the protocol try again within the same call.
pub(crate) fn transient(error: Error) -> Error {
    error.with_retry_after(Some(Duration::ZERO))
}
