//! Removes the old records of free mutexes from the nodes of a quorum.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use pilotman_core::Result;
use pilotman_core::backend::Leftover;

use super::nodes::Quorum;
use crate::common::prune::{self, BATCH_SIZE, State, StoredRecord};
use crate::common::timeout::with_admin_timeout;

impl Quorum {
    /// Returns the records of all nodes that answer, and those nodes. They must be a majority.
    pub(super) async fn stored_records(self: &Arc<Self>) -> Result<(BTreeSet<StoredRecord>, Vec<usize>)> {
        let (found, reached) = self.scan_majority(prune::records).await?;
        Ok((found.into_iter().flatten().collect(), reached))
    }

    /// Prunes all nodes that answer, which must be a majority. An unreachable node keeps its copies for the next prune.
    pub(super) async fn prune(self: &Arc<Self>, older_than: Duration, is_dry_run: bool) -> Result<Vec<Leftover>> {
        let (records, reached) = self.stored_records().await?;
        let mut leftovers = Vec::new();
        for batch in Vec::from_iter(records).chunks(BATCH_SIZE) {
            let pruned = batch.iter().map(|record| self.prune_record(record, &reached, older_than, is_dry_run));
            let pruned: Vec<_> = try_join_all(pruned).await?.into_iter().flatten().collect();
            self.members[0].node.environment()?.events.pruned(pruned.len());
            leftovers.extend(pruned);
        }
        Ok(leftovers)
    }

    async fn prune_record(
        &self,
        record: &StoredRecord,
        nodes: &[usize],
        older_than: Duration,
        is_dry_run: bool,
    ) -> Result<Option<Leftover>> {
        let on_each_node = |is_dry_run| {
            try_join_all(nodes.iter().map(move |index| {
                let node = &self.members[*index].node;
                with_admin_timeout(node, record.clone().prune(node.clone(), true, older_than, is_dry_run))
            }))
        };
        // A hold may be on only some of the nodes, so ask all of them before any removes its copy.
        let mut states = on_each_node(true).await?;
        if !is_dry_run && !states.contains(&State::InUse) {
            states = on_each_node(false).await?;
        }
        let age = states.iter().filter_map(|state| if let State::Old(age) = state { Some(*age) } else { None }).min();
        let age = age.filter(|_| !states.contains(&State::InUse));
        age.map(|age| record.leftover(&self.members[0].node, age)).transpose()
    }
}
