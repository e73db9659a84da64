//! The simulated store's requests for several keys. As on PostgreSQL, a batch of updates leaves out the rows that
//! another process is writing.

use std::time::Duration;

use pilotman_core::Result;
use pilotman_core::backend::BoxFuture;

use super::protocol::{BatchOutcome, BatchPut, BatchReads, BatchWrites, Put, PutOutcome, RowWait, Snapshot, Store};
use super::{Client, Server, Version};
use crate::history::Event;
use crate::world::lock;

/// A key, its new text, and the version that it must have.
type Write = (String, Version, Option<Version>);

impl Server {
    fn put_unless_locked(&mut self, process: usize, (key, body, expected): &Write) -> BatchOutcome<Version> {
        let now = self.world.now();
        let mut row_locks = self.row_locks.range((key.clone(), 0)..=(key.clone(), usize::MAX));
        let is_locked = row_locks.any(|((_, writer), until)| *writer != process && now < *until);
        let is_unchanged = self.objects.get(key).is_some_and(|object| Some(&object.version) == expected.as_ref());
        if is_locked && is_unchanged {
            self.world.record(Some(process), Event::LostRace(key.clone()));
            return BatchOutcome::Locked;
        }
        BatchOutcome::Answered(self.put(process, key, body.clone(), expected.as_ref()))
    }
}

impl<const WATCHES: bool> Client<WATCHES> {
    /// Locks the rows of a write, and returns for how long.
    pub(super) fn begin_commit<'a>(&self, keys: impl IntoIterator<Item = &'a String>) -> Duration {
        let world = &self.link.world;
        let time = world.up_to(self.commit);
        let row_locks = keys.into_iter().map(|key| ((key.clone(), self.link.process), world.now() + time));
        lock(&self.server).row_locks.extend(row_locks);
        time
    }
}

impl<const WATCHES: bool> BatchReads<Version> for Client<WATCHES> {
    fn get_batch<'a>(&'a self, keys: &'a [String]) -> BoxFuture<'a, Result<Vec<Result<Snapshot<Version>>>>> {
        let keys = keys.to_vec();
        Box::pin(self.call(("get_batch", keys.clone()), Duration::ZERO, move |server| {
            let snapshot = |key| Ok(Snapshot { object: server.objects.get(key).cloned(), now: server.time() });
            keys.iter().map(snapshot).collect()
        }))
    }
}

impl<const WATCHES: bool> BatchWrites<Version> for Client<WATCHES> {
    /// Every second process with batches is like diesel, whose renewals go alone.
    fn commits_by_itself(&self) -> bool {
        self.link.process.is_multiple_of(4)
    }

    fn put_batch<'a>(
        &'a self,
        puts: &'a [BatchPut<Version>],
        row_wait: Option<RowWait>,
    ) -> BoxFuture<'a, Result<Vec<BatchOutcome<Version>>>> {
        let write = |put: &BatchPut<Version>| (put.key.clone(), Version::from(&*put.body), put.expected.clone());
        let writes: Vec<Write> = puts.iter().map(write).collect();
        let process = self.link.process;
        Box::pin(async move {
            let _row_wait = row_wait;
            let commit = self.begin_commit(puts.iter().map(|put| &put.key));
            self.call(("put_batch", writes.clone()), commit, move |server| {
                writes.iter().map(|write| server.put_unless_locked(process, write)).collect()
            })
            .await
        })
    }

    fn put_alone<'a>(
        &'a self,
        key: &'a str,
        put: Put<'a, Version>,
        row_wait: RowWait,
    ) -> BoxFuture<'a, Result<PutOutcome<Version>>> {
        Box::pin(async move {
            let _row_wait = row_wait;
            self.put(key, put).await
        })
    }
}
