//! Names and creates the nodes of election and job records, and reads the server's clock.

use pilotman_core::backend::{BackendError, RecordKind};
use pilotman_core::{Error, ErrorKind, Result};
use zookeeper_client::{Client, CreateMode, Error as DriverError};

use crate::failure;
use crate::naming::path;
use crate::naming::zk_lock::NodeOptions;
use crate::nodes::parents;

/// The parent of all records.
pub(crate) const DIRECTORY: &str = "/pilotman-records";
/// A node that is written only to read the server's clock.
pub(crate) const CLOCK_NODE: &str = "/pilotman-records/clock";
/// How many times a write is tried while other clients keep changing the node.
pub(crate) const MAX_ATTEMPTS: usize = 100;

/// Returns the path of a lock's record. Its last part is the lock's full path, escaped.
pub(crate) fn record_node(kind: RecordKind, lock: &str) -> String {
    path::child(DIRECTORY, &format!("{}{}", kind.as_str(), lock.replace('%', "%25").replace('/', "%2F")))
}

/// Returns the path of the lock that a record belongs to.
pub(crate) fn lock_of(record: &str) -> Option<String> {
    [RecordKind::Job, RecordKind::Election].into_iter().find_map(|kind| {
        let lock = path::name(record).strip_prefix(kind.as_str())?.replace("%2F", "/").replace("%25", "%");
        (record_node(kind, &lock) == record).then_some(lock)
    })
}

/// Returns the paths of a node's children.
pub(crate) async fn children(client: &Client, node: &str) -> Result<Vec<String>> {
    match client.list_children(node).await {
        Ok(names) => Ok(names.iter().map(|name| path::child(node, name)).collect()),
        Err(DriverError::NoNode) => Ok(Vec::new()),
        Err(error) => Err(request_error(error, node)),
    }
}

pub(crate) fn request_error(error: DriverError, node: &str) -> Error {
    failure::to_caller_error(failure::map_request_error(error, node))
}

/// Creates an empty node. It is persistent in every layout, because servers can be set to delete unused containers.
/// Adds each new path to `created`.
pub(crate) async fn create_empty_node(
    client: &Client,
    options: &NodeOptions,
    node: &str,
    created: &mut Vec<String>,
) -> Result<()> {
    let mode = CreateMode::Persistent.with_acls(options.acls());
    parents::create(client, node, &mode, created).await.map_err(failure::to_caller_error)
}

/// Overwrites a node, and returns the server's timestamp for the write.
async fn touch(client: &Client, options: &NodeOptions, node: &str) -> Result<i64> {
    let mut created = Vec::new();
    for _ in 0..MAX_ATTEMPTS {
        match failure::note_answer(client.set_data(node, b"", None).await) {
            Ok(stat) => return Ok(stat.mtime),
            Err(DriverError::NoNode) => create_empty_node(client, options, node, &mut created).await?,
            Err(error) => {
                undo_if_denied(client, &error, &created).await;
                return Err(failure::map_request_error(error, node));
            }
        }
    }
    Err(contention_error(node))
}

/// Returns the server's time. If the shared clock node belongs to another user, uses a separate clock node for
/// `record`.
pub(crate) async fn server_time(client: &Client, options: &NodeOptions, record: &str) -> Result<i64> {
    match touch(client, options, CLOCK_NODE).await {
        Err(error) if error.kind() == ErrorKind::Misconfigured => {
            touch(client, options, &format!("{CLOCK_NODE}-{}", path::name(record))).await
        }
        time => time,
    }
}

/// Deletes the `created` nodes if their access control list denies a request. They would block other clients, too.
pub(crate) async fn undo_if_denied(client: &Client, error: &DriverError, created: &[String]) {
    if *error == DriverError::NoAuth {
        parents::undo(client, created).await;
    }
}

pub(crate) fn contention_error(node: &str) -> Error {
    Error::rejected(format!("other clients keep changing {node}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_leads_back_to_its_lock() {
        for lock in ["/a", "/locks/a%2Fb", "/100%/%25"] {
            assert_eq!(lock_of(&record_node(RecordKind::Job, lock)).as_deref(), Some(lock));
        }
        assert_eq!(lock_of(CLOCK_NODE), None);
    }
}
