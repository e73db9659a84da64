//! Deletes the old records of free locks, and the empty lock nodes that killed clients leave behind.
//!
//! Tokens are transaction ids, so no deletion can set them back.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use pilotman_core::Result;
use pilotman_core::backend::Leftover;
use pilotman_core::unstable::is_job_record_needed;
use zookeeper_client::{Client, Error as DriverError};

use crate::failure;
use crate::holding::session_manager::SessionManager;
use crate::naming::zk_lock::NodeOptions;
use crate::naming::{names, path};
use crate::nodes::parents::LOCK_MARKER;
use crate::nodes::records::{CLOCK_NODE, DIRECTORY, children, lock_of, request_error, server_time};

/// The number of nodes that are pruned at once.
const BATCH_SIZE: usize = 32;

/// A node that may be a leftover, and the node of its lock.
struct Candidate {
    node: String,
    lock: String,
}

pub(crate) async fn prune(
    sessions: &Arc<SessionManager>,
    node_options: &NodeOptions,
    older_than: Duration,
    is_dry_run: bool,
) -> Result<Vec<Leftover>> {
    let session = sessions.session().await?;
    let client = &session.client;
    let options = &sessions.zookeeper;
    // A lagging member could show a held lock as free.
    client.sync(DIRECTORY).await.map_err(|error| request_error(error, DIRECTORY))?;
    // Applications with other lock directories share the directory of records.
    let records = children(client, DIRECTORY).await?.into_iter().filter_map(|node| {
        let lock = lock_of(&node).filter(|lock| path::parent(lock) == Some(options.directory.as_str()))?;
        Some(Candidate { node, lock })
    });
    let locks = children(client, &options.directory).await?;
    let candidates: Vec<_> =
        records.chain(locks.into_iter().map(|node| Candidate { lock: node.clone(), node })).collect();
    let Some(first) = candidates.first() else { return Ok(Vec::new()) };
    let now = server_time(client, node_options, &first.node).await?;
    let mut leftovers = Vec::new();
    for batch in candidates.chunks(BATCH_SIZE) {
        let ages = try_join_all(batch.iter().map(|found| found.prune(client, now, older_than, is_dry_run))).await?;
        leftovers.extend(batch.iter().zip(ages).filter_map(|(found, age)| {
            let name = names::lock_name(path::name(&found.lock), &options.directory, options.names);
            Some(Leftover::new(name, found.node.clone(), age?))
        }));
    }
    Ok(leftovers)
}

impl Candidate {
    /// Deletes the node if it is a leftover, and then returns its age.
    async fn prune(
        &self,
        client: &Client,
        now: i64,
        older_than: Duration,
        is_dry_run: bool,
    ) -> Result<Option<Duration>> {
        let (data, stat) = match client.get_data(&self.node).await {
            Err(DriverError::NoNode | DriverError::NoAuth) => return Ok(None),
            found => found.map_err(|error| request_error(error, &self.node))?,
        };
        let Ok(age) = u64::try_from(now - stat.mtime).map(Duration::from_millis) else { return Ok(None) };
        // A lock node without the marker may be another program's data.
        let is_foreign = self.node == self.lock && (data != LOCK_MARKER || stat.version != 0);
        let is_needed = crate::records::value_of(&data).is_some_and(|value| is_job_record_needed(&value, age));
        // Each holder and waiter is a child. One that arrives later changes the record's version when it writes.
        if age < older_than || is_foreign || is_needed || !children(client, &self.lock).await?.is_empty() {
            return Ok(None);
        }
        if is_dry_run {
            return Ok(Some(age));
        }
        match client.delete(&self.node, Some(stat.version)).await {
            Ok(()) => {}
            Err(DriverError::NoNode | DriverError::BadVersion | DriverError::NotEmpty) => return Ok(None),
            Err(error) => return Err(failure::map_deletion_error(error, &self.node)),
        }
        let clock = format!("{CLOCK_NODE}-{}", path::name(&self.node));
        match client.delete(&clock, None).await {
            Ok(()) | Err(DriverError::NoNode | DriverError::NoAuth) => Ok(Some(age)),
            Err(error) => Err(failure::map_deletion_error(error, &clock)),
        }
    }
}
