//! Kubernetes: the bare conditional writes of a Lease.

use std::time::{Duration, Instant};

use k8s_openapi::api::coordination::v1::Lease;
use kube::api::PostParams;
use kube::config::Kubeconfig;
use kube::{Api, Config};
use pilotman::Locks;
use pilotman_testkit::servers::kubernetes::{Cluster, Kubernetes};
use serde_json::json;

use crate::comparison::Comparison;
use crate::figure::{BARE, Figure, PILOTMAN, micros};
use crate::workload::Workload::Pair;
use crate::workload::{Client, HAND_OFF};
use crate::{Options, Result};

/// How long the lock is held before a hand-off. The waiter starts its watch in this time.
const HOLD_TIME: Duration = Duration::from_millis(50);

struct Bare(Api<Lease>, Lease);

impl Bare {
    async fn create(cluster: &Cluster) -> Result<Self> {
        let mut config = Config::try_from(Kubeconfig::read_from(cluster.kubeconfig())?)?;
        config.proxy_url = None;
        let api: Api<Lease> = Api::namespaced(kube::Client::try_from(config)?, "default");
        let lease = json!({ "metadata": { "name": "bare" }, "spec": { "leaseDurationSeconds": 15 } });
        let lease = api.create(&PostParams::default(), &serde_json::from_value(lease)?).await?;
        Ok(Self(api, lease))
    }

    async fn write(&mut self) -> Result<()> {
        // The server doesn't store a write that changes nothing.
        self.1.spec.get_or_insert_default().holder_identity = self.1.metadata.resource_version.clone();
        self.1.metadata.managed_fields = None;
        self.1 = self.0.replace("bare", &PostParams::default(), &self.1).await?;
        Ok(())
    }
}

impl Client for Bare {
    async fn run(&mut self, work: impl Future<Output = ()> + Send) -> Result<()> {
        self.write().await?;
        work.await;
        self.write().await
    }
}

pub(crate) async fn pair(options: Options) -> Result<Vec<Figure>> {
    let server = Kubernetes::start()?;
    let mut comparison = Pair.compare(&server.cluster().url("default")).await?;
    Pair.add(&mut comparison, BARE, vec![Bare::create(server.cluster()).await?]);
    comparison.run(options).await
}

/// Compares one hand-off with one bare write. Both follow the same pause, because an idle server is slower.
pub(crate) async fn hand_off(options: Options) -> Result<Vec<Figure>> {
    let server = Kubernetes::start()?;
    let url = server.cluster().url("default");
    let mut comparison = Comparison::new(&[HAND_OFF], 41, HOLD_TIME);
    let mut clients = [Locks::connect(&url).await?, Locks::connect(&url).await?];
    comparison.add(PILOTMAN, async move |pause: Duration| {
        let (guard, next) = (clients[0].mutex("invoice").acquire().await?, clients[1].mutex("invoice"));
        let waiter = tokio::spawn(async move { next.acquire().await.map(|guard| (guard, Instant::now())) });
        tokio::time::sleep(pause).await;
        let released = Instant::now();
        guard.finish().await?;
        let (guard, acquired) = waiter.await??;
        guard.finish().await?;
        clients.reverse();
        Ok(vec![micros(acquired - released)])
    });
    let mut bare = Bare::create(server.cluster()).await?;
    comparison.add(BARE, async move |pause: Duration| {
        tokio::time::sleep(pause).await;
        let start = Instant::now();
        bare.write().await?;
        Ok(vec![micros(start.elapsed())])
    });
    comparison.run(options).await
}
