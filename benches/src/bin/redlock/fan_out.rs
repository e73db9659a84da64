//! The baseline: bare commands sent to all nodes concurrently, over one connection each.

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use pilotman_bench::Failure;

use crate::bare::{self, BareLock};

/// A minimal quorum lock. An acquire or release completes once a majority has confirmed it.
pub(crate) struct BareQuorum {
    nodes: Vec<BareLock>,
    // Requests that are still unanswered when a majority has confirmed stay here, and are polled in the next round.
    // If they were dropped instead, they might never be sent.
    in_flight: FuturesUnordered<BoxFuture<'static, (u64, Result<bool, Failure>)>>,
    // Increases with each acquire and each release, so that a late reply doesn't count for a later round.
    round: u64,
}

impl BareQuorum {
    /// Creates one lock per key. The locks share one connection to each node.
    pub(crate) async fn for_keys(ports: &[u16], keys: &[String]) -> Result<Vec<Self>, Failure> {
        let mut connections = Vec::with_capacity(ports.len());
        for port in ports {
            connections.push(bare::connect(*port).await?);
        }
        let mut locks = Vec::with_capacity(keys.len());
        for key in keys {
            let mut nodes = Vec::with_capacity(ports.len());
            for connection in &connections {
                nodes.push(BareLock::new(connection.clone(), key).await?);
            }
            locks.push(Self { nodes, in_flight: FuturesUnordered::new(), round: 0 });
        }
        Ok(locks)
    }

    /// Acquires the lock without waiting, and releases it.
    pub(crate) async fn pair(&mut self) -> Result<(), Failure> {
        self.round += 1;
        let round = self.round;
        self.in_flight.extend(self.nodes.iter().map(|node| {
            let taken = node.try_acquire();
            Box::pin(async move { (round, taken.await) }) as BoxFuture<'static, _>
        }));
        self.wait_for_quorum().await?;
        self.round += 1;
        let round = self.round;
        self.in_flight.extend(self.nodes.iter().map(|node| {
            let released = node.release();
            Box::pin(async move { (round, released.await) }) as BoxFuture<'static, _>
        }));
        self.wait_for_quorum().await
    }

    /// Waits until a majority has confirmed the current round.
    async fn wait_for_quorum(&mut self) -> Result<(), Failure> {
        let mut confirmations = 0;
        while confirmations <= self.nodes.len() / 2 {
            let (round, reply) = self.in_flight.next().await.ok_or("the baseline's key is already in use")?;
            if reply? && round == self.round {
                confirmations += 1;
            }
        }
        Ok(())
    }
}
