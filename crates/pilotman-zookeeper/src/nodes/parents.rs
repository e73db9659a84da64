//! Creates missing parent nodes, and deletes empty ones. In Curator's layout the parents are container nodes, which the
//! servers delete themselves.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;

use futures_util::future::join_all;
use pilotman_core::Result;
use pilotman_core::clock::Time;
use pilotman_core::unstable::{lock, logs};
use zookeeper_client::{Client, CreateOptions, Error as DriverError};

use crate::failure;
use crate::naming::path;

/// How long a lock's node stays after its last use, so that the next acquire needn't recreate it.
const LINGER: Duration = Duration::from_secs(1);
/// The number of concurrent deletions.
const BATCH_SIZE: usize = 512;
/// The data that marks a lock's node as created by this crate. The cleanup deletes only nodes with this data.
pub(crate) const LOCK_MARKER: &[u8] = b"pilotman";

/// Creates an empty node and its missing ancestors. Adds each new path to `created`.
pub(crate) async fn create(
    client: &Client,
    node_path: &str,
    options: &CreateOptions<'_>,
    created: &mut Vec<String>,
) -> Result<()> {
    let mut missing = vec![node_path];
    while let Some(next) = missing.last().copied() {
        match failure::note_answer(client.create(next, &[], options).await) {
            Ok(_) => {
                created.push(next.to_owned());
                missing.pop();
            }
            Err(DriverError::NodeExists) => {
                missing.pop();
            }
            Err(DriverError::NoNode) => missing.push(missing_parent(next)?),
            Err(error) if failure::ends_session(&error) => return Err(failure::retry_in_new_session()),
            // The node may or may not have been created. Retry to find out.
            Err(error) if failure::is_uncertain(&error) => {}
            Err(error) => {
                undo(client, created).await;
                return Err(failure::map_request_error(error, next));
            }
        }
    }
    Ok(())
}

/// Returns the parent of a node whose creation has failed with `NoNode`. Fails if that is the root.
pub(crate) fn missing_parent(node_path: &str) -> Result<&str> {
    path::parent(node_path).filter(|above| *above != "/").ok_or_else(failure::missing_chroot_error)
}

/// Deletes the nodes that a failed call created, deepest first. Keeps those that another client has written to.
pub(crate) async fn undo(client: &Client, created: &[String]) {
    for path in created.iter().rev() {
        if let Err(error) = client.delete(path, Some(0)).await {
            logs::debug!(%error, "can't delete a node that a failed call created");
        }
    }
}

/// Deletes a childless node if it contains [`LOCK_MARKER`]. A node without the marker might be another program's flag
/// or chroot, even if it is empty.
async fn delete_if_empty(client: &Client, path: &str) -> std::result::Result<(), DriverError> {
    match failure::note_answer(client.get_data(path).await)? {
        (data, stat) if data == LOCK_MARKER && (stat.version, stat.num_children) == (0, 0) => {
            failure::note_answer(client.delete(path, Some(0)).await)
        }
        _ => Ok(()),
    }
}

/// Recently used lock nodes, with the time of their last use, and whether they may still exist.
#[derive(Debug, Default)]
pub(crate) struct ParentCleanup(Mutex<HashMap<String, (Time, bool)>>);

impl ParentCleanup {
    /// Records that a child of this node was deleted.
    pub(crate) fn record_use(&self, path: &str, now: Time, may_exist: bool) {
        lock(&self.0).insert(path.to_owned(), (now, may_exist));
    }

    pub(crate) fn was_used(&self, path: &str) -> bool {
        lock(&self.0).contains_key(path)
    }

    pub(crate) fn is_empty(&self) -> bool {
        lock(&self.0).is_empty()
    }

    /// Removes and returns the paths that are due for deletion, or all paths if `now` is `None`.
    fn take(&self, now: Option<Time>) -> Vec<String> {
        let mut due = Vec::new();
        lock(&self.0).retain(|path, (used, may_exist)| {
            let is_due = now.is_none_or(|now| now.since(*used) >= LINGER);
            due.extend((is_due && *may_exist).then(|| path.clone()));
            !is_due
        });
        due
    }

    /// Deletes the empty nodes that are due, or all empty ones if `now` is `None`.
    pub(crate) async fn remove(&self, client: &Client, now: Option<Time>) {
        for batch in self.take(now).chunks(BATCH_SIZE) {
            for (path, deleted) in
                batch.iter().zip(join_all(batch.iter().map(|path| delete_if_empty(client, path))).await)
            {
                match deleted {
                    Ok(()) | Err(DriverError::NotEmpty | DriverError::BadVersion | DriverError::NoNode) => {}
                    Err(error) => logs::debug!(%error, path, "can't delete the empty node of a lock"),
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_are_due_a_while_after_their_last_use() {
        let parents = ParentCleanup::default();
        let at = |millis| Time::ZERO.after(Duration::from_millis(millis));
        parents.record_use("/a", at(0), true);
        parents.record_use("/b", at(500), true);
        parents.record_use("/deleted", at(0), false);
        parents.record_use("/a", at(400), true);
        assert!(parents.take(Some(at(1399))).is_empty());
        assert_eq!(parents.take(Some(at(1400))), ["/a"]);
        assert_eq!(parents.take(None), ["/b"]);
        assert!(parents.is_empty());
    }
}
