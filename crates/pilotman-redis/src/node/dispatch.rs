//! Chooses how a request reaches a single server: directly, or in a [batch](super::batch) if many are pending.

use std::sync::atomic::{AtomicUsize, Ordering};

use redis::aio::MultiplexedConnection;
use redis::{Cmd, Pipeline, RedisResult, Value};

use super::batcher::Batcher;
use super::exchange;

/// A request joins a batch if this many others are pending.
const BATCH_THRESHOLD: usize = 3;

/// The connection to a single server.
pub(super) struct Dispatcher {
    pub(super) connection: MultiplexedConnection,
    pub(super) batcher: Batcher,
    /// The number of requests that could be batched, and whose replies haven't been read.
    pending: AtomicUsize,
}

/// Counts a request as pending until this guard is dropped.
pub(super) struct PendingGuard<'a>(&'a AtomicUsize);

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Dispatcher {
    pub(super) fn new(connection: MultiplexedConnection) -> Self {
        Self { batcher: Batcher::start(connection.clone()), connection, pending: AtomicUsize::new(0) }
    }

    /// Returns whether a request that can be merged should join a batch. Call this before counting that request.
    pub(super) fn is_batching(&self) -> bool {
        (self.pending.load(Ordering::Relaxed) >= BATCH_THRESHOLD || !self.batcher.is_empty())
            && self.batcher.can_merge()
    }

    /// Sends a command. It never overtakes an earlier command for the same lock.
    pub(super) async fn send(&self, cmd: &Cmd) -> RedisResult<Value> {
        if !self.batcher.is_empty() {
            return self.batcher.send(cmd.clone()).await;
        }
        exchange(&self.connection, cmd).await
    }

    /// Sends a pipeline. It can overtake queued requests, so it must be the first request of its attempt.
    pub(super) async fn pipeline(&self, commands: &Pipeline) -> RedisResult<Vec<Value>> {
        let _pending = self.count_pending();
        self.connection.clone().send_packed_commands(commands, 0, commands.len()).await
    }

    pub(super) fn count_pending(&self) -> PendingGuard<'_> {
        self.pending.fetch_add(1, Ordering::Relaxed);
        PendingGuard(&self.pending)
    }
}
