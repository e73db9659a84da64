//! Stores the records of elections and jobs on a majority of the nodes. A read from any majority finds them. It
//! also copies a job's record to the nodes that have lost it, so that restarts in turn don't make the job run again.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use pilotman_core::backend::{
    BoxFuture, ListedJob, NewRecord, Record, RecordKey, RecordKind, RecordStore, RecordVersion,
};
use pilotman_core::unstable::logs;
use pilotman_core::{Result, Vote};
use tokio::sync::mpsc;

use super::backend::RedlockBackend;
use super::nodes::{Quorum, no_quorum};
use crate::common::records;
use crate::common::timeout::within;
use crate::failure::is_denied;
use crate::node::Node;

/// A node's index, and the version of its record.
type NodeVersion = (usize, Option<RecordVersion>);

impl Quorum {
    /// Admits a node for requests about records. Admission writes the membership record, which a read-only user may
    /// not. Such a user holds no locks, and needs only nodes that are distinct.
    async fn admit_for_records(self: &Arc<Self>, index: usize) -> Result<()> {
        match self.admit(index).await {
            Err(error) if is_denied(&error) => self.ensure_distinct(index, &*self.connect(index).await?).await,
            admitted => admitted,
        }
    }

    /// Returns what `scan` finds on all nodes that answer, and those nodes. They must be a majority.
    pub(super) async fn scan_majority<'a, T: Send, F: Future<Output = Result<T>> + Send>(
        self: &'a Arc<Self>,
        scan: fn(&'a Arc<Node>) -> F,
    ) -> Result<(Vec<T>, Vec<usize>)> {
        let scan = |index: usize| async move {
            self.admit_for_records(index).await?;
            scan(&self.members[index].node).await
        };
        let mut all = Vec::new();
        let mut reached = Vec::new();
        let mut votes = Vec::new();
        for (index, found) in join_all((0..self.members.len()).map(scan)).await.into_iter().enumerate() {
            votes.push(found.map_or_else(Vote::Failed, |found| {
                all.push(found);
                reached.push(index);
                Vote::Granted
            }));
        }
        if reached.len() < self.majority() {
            return Err(no_quorum(self.votes(self.majority(), votes)));
        }
        Ok((all, reached))
    }

    /// Sends a request to all nodes, and returns the replies of the first majority. The other requests still finish.
    async fn query_majority<T: Send + 'static, F>(self: &Arc<Self>, request: impl Fn(usize) -> F) -> Result<Vec<T>>
    where
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let mut pending: FuturesUnordered<_> = (0..self.members.len())
            .map(|index| {
                let quorum = self.clone();
                let reply = request(index);
                self.background
                    .run_and_wait(async move {
                        quorum.admit_for_records(index).await?;
                        let node = &quorum.members[index].node;
                        within(node, node.operation_timeout(), reply).await
                    })
                    .map(move |answer| (index, answer))
            })
            .collect();
        let mut answers = Vec::new();
        let mut votes = vec![Vote::Granted; self.members.len()];
        while let Some((index, answer)) = pending.next().await {
            match answer {
                Ok(answer) => answers.push(answer),
                Err(error) => votes[index] = Vote::Failed(error),
            }
            if answers.len() >= self.majority() {
                return Ok(answers);
            }
        }
        Err(no_quorum(self.votes(self.majority(), votes)))
    }

    /// Copies the latest version of a record to each node that has answered a read with an earlier one, or with none.
    async fn repair(self: Arc<Self>, key: RecordKey, mut replies: mpsc::UnboundedReceiver<NodeVersion>) {
        let mut versions = Vec::new();
        // Don't wait for all replies, because a node may hang.
        while let Some(reply) = replies.recv().await {
            versions.push(reply);
            let (source, latest) = versions.iter().copied().max_by_key(|(_, version)| *version).unwrap_or(reply);
            for (index, version) in versions.iter_mut().filter(|(_, version)| *version < latest) {
                *version = latest;
                let [from, to] = [source, *index].map(|index| &self.members[index].node);
                if let Err(error) = within(to, to.operation_timeout(), records::copy(from, to, &key)).await {
                    logs::debug!(%error, server = self.members[*index].label, "can't copy a record to a node");
                }
            }
        }
    }
}

impl RecordStore for RedlockBackend {
    fn read<'a>(&'a self, key: &'a RecordKey) -> BoxFuture<'a, Result<Option<Record>>> {
        Box::pin(async {
            let (sender, versions) = mpsc::unbounded_channel();
            if key.kind == RecordKind::Job {
                self.quorum.background.run(self.quorum.clone().repair(key.clone(), versions));
            }
            let request = |index: usize| {
                let (node, key, sender) = (self.quorum.members[index].node.clone(), key.clone(), sender.clone());
                async move {
                    let record = records::read(&node, &key).await?;
                    // An election's record has no repair that listens.
                    let _ = sender.send((index, record.as_ref().map(|record| record.version)));
                    Ok(record)
                }
            };
            let found = self.quorum.query_majority(request).await?.into_iter().flatten();
            // Among copies of the latest version, take the one with the greatest age: a node that received the record
            // late reports too low an age. A node whose clock was corrected doesn't know the age, so the others decide.
            Ok(found.max_by_key(|record| (record.version, record.age != Duration::MAX, record.age)))
        })
    }

    fn list_jobs(&self) -> BoxFuture<'_, Result<Vec<ListedJob>>> {
        Box::pin(async { crate::common::prune::jobs(self.quorum.stored_records().await?.0) })
    }

    fn write<'a>(&'a self, key: &'a RecordKey, record: &'a NewRecord) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async {
            let request = |index: usize| {
                let node = self.quorum.members[index].node.clone();
                let key = key.clone();
                let record = record.clone();
                async move { records::write(&node, &key, &record).await }
            };
            Ok(self.quorum.query_majority(request).await?.into_iter().all(|written| written))
        })
    }

    fn changed<'a>(&'a self, key: &'a RecordKey, seen: Option<RecordVersion>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let quorum = &self.quorum;
            let mut changes: FuturesUnordered<_> = (0..quorum.members.len())
                .map(|index| async move {
                    quorum.admit(index).await?;
                    records::changed(&quorum.members[index].node, key, seen).await
                })
                .collect();
            // Wait until a majority has the change. Otherwise the caller's next read could miss it.
            let mut still_needed = quorum.majority();
            let mut result = Ok(());
            while let Some(change) = changes.next().await {
                match change {
                    Ok(()) if still_needed == 1 => return Ok(()),
                    Ok(()) => still_needed -= 1,
                    failed => result = failed,
                }
            }
            result
        })
    }
}
