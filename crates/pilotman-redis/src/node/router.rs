//! Runs the driver's cluster routing over connections from our [`Connector`].
//!
//! The driver opens connections through a function without a `self`, which must find the right [`Dialer`]. So each
//! dialer registers an id, which the driver passes to that function as the user name. The id never reaches a server.
//!
//! The workarounds here are for `redis` 1.8.7.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use pilotman_connect::Resolver;
use pilotman_core::backend::BackendError;
use pilotman_core::unstable::lock;
use pilotman_core::{Error, ErrorKind, Result};
use redis::aio::{AsyncPushSender, ConnectionLike, MultiplexedConnection};
use redis::cluster::{ClusterClientBuilder, ClusterConfig};
use redis::cluster_async::{ClusterConnection, Connect};
use redis::cluster_routing::RoutingInfo;
use redis::{
    AsyncConnectionConfig, Cmd, ConnectionAddr, IntoConnectionInfo, Pipeline, ProtocolVersion, RedisFuture,
    RedisResult, Value,
};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::connect::{set_name, with_timeout};
use super::connector::Connector;
use crate::options::{RedisNode, Topology};

static DIALERS: Mutex<BTreeMap<String, Weak<Dialer>>> = Mutex::new(BTreeMap::new());

/// One connection to each node of a cluster.
#[derive(Clone)]
pub(super) enum Router {
    Own { connection: ClusterConnection<NodeConnection>, dialer: Arc<Dialer> },
    UserSupplied(ClusterConnection),
}

impl Router {
    pub(super) async fn route(&self, cmd: &Cmd, routing: RoutingInfo) -> RedisResult<Value> {
        let reply = match self.clone() {
            Self::Own { mut connection, .. } => connection.route_command(cmd.clone(), routing).await,
            Self::UserSupplied(mut connection) => connection.route_command(cmd.clone(), routing).await,
        };
        reply?.extract_error()
    }

    pub(super) async fn subscribe(&self, channel: String) -> RedisResult<()> {
        match self.clone() {
            Self::Own { mut connection, .. } => connection.ssubscribe(channel).await,
            Self::UserSupplied(mut connection) => connection.ssubscribe(channel).await,
        }
    }

    /// Returns the error of the last connect to this server, if that error is a misconfiguration.
    pub(super) fn misconfiguration(&self, server: &str) -> Option<Error> {
        let Self::Own { dialer, .. } = self else { return None };
        let error = lock(&dialer.errors).get(server).cloned()?;
        (error.kind() == ErrorKind::Misconfigured).then(|| error.with_part(&format!("the node {server}")))
    }
}

/// Opens the connections to the nodes of one cluster.
pub(super) struct Dialer {
    id: String,
    spec: RedisNode,
    resolver: Resolver,
    /// The servers whose last connect failed. The driver discards such errors, or reduces them to text.
    errors: Mutex<BTreeMap<String, Error>>,
    /// How long the first successful connect took.
    first_connect: watch::Sender<Option<Duration>>,
}

impl Dialer {
    pub(super) fn new(spec: RedisNode, resolver: Resolver) -> Arc<Self> {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed).to_string();
        let dialer = Arc::new(Self {
            id: id.clone(),
            spec,
            resolver,
            errors: Mutex::default(),
            first_connect: watch::Sender::new(None),
        });
        lock(&DIALERS).insert(id, Arc::downgrade(&dialer));
        dialer
    }

    /// Returns the error of a failed connect, preferring a configuration error.
    pub(super) fn error(&self) -> Option<Error> {
        lock(&self.errors).values().max_by_key(|error| error.kind() == ErrorKind::Misconfigured).cloned()
    }

    pub(super) async fn open(self: &Arc<Self>, push: impl AsyncPushSender) -> RedisResult<Router> {
        let seeds = match &self.spec.topology {
            Topology::Cluster(seeds) => seeds.clone(),
            Topology::ClusterClient(client) => {
                let config = ClusterConfig::new().set_push_sender(push);
                return client.get_async_connection_with_config(config).await.map(Router::UserSupplied);
            }
            _ => unreachable!("only called for clusters"),
        };
        let client = ClusterClientBuilder::new(seeds)
            .username(&self.id)
            .use_protocol(ProtocolVersion::RESP3)
            .push_sender(push)
            // The engine enforces the real timeouts. This one only keeps lost commands from piling up.
            .overall_response_timeout(Some(self.spec.connect_timeout.limit()))
            .retries(4)
            .min_retry_wait(5)
            .max_retry_wait(100)
            .build()?;
        Ok(Router::Own { connection: client.get_async_generic_connection().await?, dialer: self.clone() })
    }

    /// Limits the time for connecting to one node. The driver waits for all seeds, and then for all nodes, so one hung
    /// node could otherwise use up the whole connect timeout. Once any node has connected, the others get a third of
    /// that timeout, or twice as long as that first connect took, whichever is longer.
    async fn with_node_timeout<T>(&self, open: impl Future<Output = Result<T>>) -> Result<T> {
        let started = self.resolver.now();
        let limit = self.spec.connect_timeout.limit();
        let mut open = pin!(with_timeout(&self.spec, &self.resolver, limit, open));
        let mut changes = self.first_connect.subscribe();
        let first_connect = async { *changes.wait_for(Option::is_some).await.ok()? };
        tokio::select! {
            biased;
            Some(time) = first_connect => {
                with_timeout(&self.spec, &self.resolver, (limit / 3).max(time * 2), open).await
            }
            opened = &mut open => opened.inspect(|_| {
                self.first_connect.send_replace(Some(self.resolver.now().since(started)));
            }),
        }
    }

    async fn dial(&self, address: ConnectionAddr, config: AsyncConnectionConfig) -> Result<NodeConnection> {
        let server = address.to_string();
        let open = async {
            let connector = Connector::for_server(address, &self.spec, &self.resolver)?;
            let target = connector.target().await?;
            let (connection, io) = connector.open_with(&target, config).await?;
            let task = Arc::new(JoinSet::from_iter(io));
            set_name(&connection, &self.spec).await;
            Ok(NodeConnection { connection, _task: task })
        };
        let opened = self.with_node_timeout(open).await;
        match &opened {
            Ok(_) => lock(&self.errors).remove(&server),
            Err(error) => lock(&self.errors).insert(server, error.clone()),
        };
        opened
    }
}

impl Drop for Dialer {
    fn drop(&mut self) {
        lock(&DIALERS).remove(&self.id);
    }
}

/// The connection to one node. Dropping the last clone closes it, even with requests pending.
#[derive(Clone)]
pub(super) struct NodeConnection {
    connection: MultiplexedConnection,
    _task: Arc<JoinSet<()>>,
}

impl Connect for NodeConnection {
    fn connect_with_config<'a, T>(info: T, config: AsyncConnectionConfig) -> RedisFuture<'a, Self>
    where
        T: IntoConnectionInfo + Send + 'a,
    {
        Box::pin(async move {
            let info = info.into_connection_info()?;
            let dialer = info.redis_settings().username().and_then(|id| lock(&DIALERS).get(id)?.upgrade());
            let dialer = dialer.ok_or((redis::ErrorKind::Io, "the cluster connection is closed"))?;
            let dialed = dialer.dial(info.addr().clone(), config).await;
            dialed.map_err(|error| (redis::ErrorKind::Io, "can't connect to a node", error.to_string()).into())
        })
    }
}

impl ConnectionLike for NodeConnection {
    fn req_packed_command<'a>(&'a mut self, cmd: &'a Cmd) -> RedisFuture<'a, Value> {
        self.connection.req_packed_command(cmd)
    }

    fn req_packed_commands<'a>(
        &'a mut self,
        pipeline: &'a Pipeline,
        offset: usize,
        count: usize,
    ) -> RedisFuture<'a, Vec<Value>> {
        self.connection.req_packed_commands(pipeline, offset, count)
    }

    fn get_db(&self) -> i64 {
        self.connection.get_db()
    }
}
