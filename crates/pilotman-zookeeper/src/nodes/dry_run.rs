//! Tests this client's permissions with a transaction that never commits.

use pilotman_core::backend::AttemptId;
use zookeeper_client::{Client, CreateMode, Error as DriverError, MultiWriteError};

use crate::naming::path;
use crate::naming::zk_lock::NodeOptions;
use crate::nodes::parents;

/// Returns whether the servers would deny this client a new lock at this path, or its release.
pub(crate) async fn is_lock_denied(client: &Client, node_options: &NodeOptions, lock: &str) -> bool {
    let Ok((missing, _)) = missing_nodes(client, lock).await else { return false };
    let dry_run = dry_run_lock(node_options, client, &missing).await;
    matches!(dry_run, Err(("create" | "read" | "delete", DriverError::NoAuth)))
}

/// Returns the lock's path followed by its missing ancestors, and the nearest ancestor that exists.
pub(crate) async fn missing_nodes<'a>(
    client: &Client,
    lock: &'a str,
) -> std::result::Result<(Vec<&'a str>, &'a str), DriverError> {
    let mut missing = vec![lock];
    let mut ancestor = path::parent(lock).unwrap_or("/");
    while let Some(parent) = path::parent(ancestor) {
        match client.check_stat(ancestor).await {
            Ok(Some(_)) | Err(DriverError::NoAuth) => break,
            Ok(None) => missing.push(std::mem::replace(&mut ancestor, parent)),
            Err(error) => return Err(error),
        }
    }
    Ok((missing, ancestor))
}

/// Creates and deletes a lock in a transaction that never commits. `missing` lists the lock's path, then its missing
/// ancestors. An error names the operation that failed.
pub(crate) async fn dry_run_lock(
    node_options: &NodeOptions,
    client: &Client,
    missing: &[&str],
) -> std::result::Result<(), (&'static str, DriverError)> {
    // The servers check each step against a quota separately, so one node carries the data of the whole lock.
    let data = [parents::LOCK_MARKER, node_options.data(AttemptId(0)).as_bytes()].concat();
    let lock = missing[0];
    let hold = path::child(missing[0], "lock-");
    let mut writer = client.new_multi_writer();
    let mut add_operations = || {
        for path in missing.iter().rev() {
            writer.add_create(path, b"", &CreateMode::Persistent.with_acls(node_options.acls()))?;
        }
        writer.add_create(&hold, &data, &CreateMode::Ephemeral.with_acls(node_options.acls()))?;
        writer.add_check_version(lock, -1)?;
        writer.add_delete(&hold, None)?;
        writer.add_set_data(lock, b"", None)?;
        writer.add_delete(lock, None)?;
        // Make the transaction fail: the root never has this version.
        writer.add_check_version("/", i32::MAX)
    };
    add_operations().map_err(|error| ("create", error))?;
    let mut steps = std::iter::repeat_n("create", missing.len() + 1).chain(["read", "delete", "write", "clean up"]);
    match writer.commit().await {
        Err(MultiWriteError::OperationFailed { index, source }) => {
            steps.nth(index).map_or(Ok(()), |step| Err((step, source)))
        }
        Err(MultiWriteError::RequestFailed { source }) => Err(("create", source)),
        Ok(_) => Ok(()),
    }
}
