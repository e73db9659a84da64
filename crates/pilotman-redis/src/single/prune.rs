//! Removes the old records of free mutexes from one Redis.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use pilotman_core::Result;
use pilotman_core::backend::Leftover;

use crate::common::prune::{BATCH_SIZE, State, StoredRecord, records};
use crate::common::timeout::with_admin_timeout;
use crate::node::Node;

pub(crate) async fn prune(node: &Arc<Node>, older_than: Duration, is_dry_run: bool) -> Result<Vec<Leftover>> {
    let records = Vec::from_iter(records(node).await?);
    let mut leftovers = Vec::new();
    for batch in records.chunks(BATCH_SIZE) {
        let prune = |record: StoredRecord| record.prune(node.clone(), false, older_than, is_dry_run);
        let states = with_admin_timeout(node, try_join_all(batch.iter().cloned().map(prune))).await?;
        for (record, state) in batch.iter().zip(states) {
            if let State::Old(age) = state {
                leftovers.push(record.leftover(node, age)?);
                node.environment()?.events.pruned(1);
            }
        }
    }
    Ok(leftovers)
}
