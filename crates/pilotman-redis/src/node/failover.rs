//! Tells a deployment that is replacing its primary from one that is down.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};

use super::{Conn, Node, sentinel};
use crate::options::Topology;

/// By default, the Sentinels wait 30 s for a primary that hangs. The rest is for their vote and our new connection.
const SENTINEL_FAILOVER: Duration = Duration::from_secs(45);
/// By default, a cluster waits 15 s for a primary that hangs, and the next ping may be due only after half of that.
const CLUSTER_FAILOVER: Duration = Duration::from_secs(35);

impl Node {
    /// Returns how long the deployment takes at most to replace a primary, if it does that by itself.
    pub(crate) fn failover(&self) -> Option<Duration> {
        match self.spec.topology {
            Topology::Sentinel { .. } => Some(SENTINEL_FAILOVER),
            Topology::Cluster(_) | Topology::ClusterClient(_) => Some(CLUSTER_FAILOVER),
            Topology::Endpoints(_) | Topology::Client(_) | Topology::Existing(_) => None,
        }
    }

    /// Returns whether any Sentinel, or any server of the cluster, answers.
    pub(crate) async fn any_member_answers(self: &Arc<Self>) -> bool {
        let live = self.current();
        let answers = FuturesUnordered::new();
        match &self.spec.topology {
            Topology::Sentinel { sentinels, .. } => {
                for address in sentinels {
                    answers.push(async { sentinel::connect(self, address.clone()).await.is_ok() }.boxed());
                }
            }
            Topology::Cluster(seeds) => {
                for address in seeds {
                    answers.push(async { self.reach(address.clone()).await.is_ok() }.boxed());
                }
            }
            Topology::ClusterClient(client) => {
                answers.push(async { client.get_async_connection().await.is_ok() }.boxed());
            }
            Topology::Endpoints(_) | Topology::Client(_) | Topology::Existing(_) => {}
        }
        // The only seed may be the server that hangs.
        if let Some(Conn::Cluster(cluster)) = live.as_ref().map(|live| &live.conn) {
            for address in cluster.primaries() {
                answers.push(cluster.answers_ping(address).boxed());
            }
        }
        answers.any(std::future::ready).await
    }
}
