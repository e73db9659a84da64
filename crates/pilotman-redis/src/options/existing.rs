//! The options of a node that uses a connection of the program.

use std::any::TypeId;
use std::sync::Arc;

use futures_util::TryFutureExt;
use pilotman_core::backend::{BackendError, BoxFuture};
use pilotman_core::{Error, Result};
use redis::aio::{ConnectionLike, MultiplexedConnection};
use redis::cluster_async::ClusterConnection;
use tokio::runtime::Handle;

use super::{RedisNode, Topology};
use crate::forwarder::Forwarder;

/// Where an existing connection comes from.
#[derive(Clone)]
pub(crate) struct Existing {
    /// Gets the connection, and starts its forwarder on the current runtime.
    pub(crate) open: Arc<dyn Fn() -> BoxFuture<'static, Result<Forwarder>> + Send + Sync>,
    /// The program's runtime. `None` if the options were created outside a runtime.
    pub(crate) runtime: Option<Handle>,
    /// Whether `open` returns another connection each time.
    pub(crate) is_replaceable: bool,
    connection_type: TypeId,
    /// The node's position in its quorum, from 1. It stands in for the address, which a connection doesn't reveal.
    pub(crate) position: Option<usize>,
}

impl Existing {
    pub(crate) fn label(&self) -> String {
        match self.position {
            Some(position) => format!("existing connection {position}"),
            None => "existing connection".to_owned(),
        }
    }

    /// Returns whether the locks can work again after the connection has ended.
    pub(crate) fn reconnects(&self) -> bool {
        self.is_replaceable || self.connection_type != TypeId::of::<MultiplexedConnection>()
    }

    /// Refuses the options that only apply to connections that the backend opens.
    pub(super) fn check(&self, node: &RedisNode) -> Result<()> {
        if self.connection_type == TypeId::of::<ClusterConnection>() {
            return Err(Error::unsupported("an existing connection to a Redis Cluster is not supported")
                .with_advice("pass its client to RedisNode::cluster_client"));
        }
        // After a silent reconnect, `WAIT` would confirm nothing. It would also block the program's own commands.
        if node.confirm.is_some() {
            return Err(Error::unsupported("wait-replicas and wait-on-disk don't work on an existing connection")
                .with_advice("remove them, or let pilotman connect: use a URL or RedisNode::client"));
        }
        let has_login = node.tls.is_some() || node.username.is_some() || node.password.is_some();
        if has_login || node.database.is_some() || node.client_name.is_some() {
            return Err(Error::misconfigured(
                "an existing connection has its own credentials, TLS settings, database and client name",
            )
            .with_advice("set them where the connection is opened"));
        }
        Ok(())
    }
}

impl RedisNode {
    /// Uses a connection that the program already has: a clone of its `ConnectionManager` or `MultiplexedConnection`.
    /// The backend opens no connection, and never closes or reconfigures this one.
    ///
    /// Call this on the runtime that drives the connection, and close the locks before that runtime ends. Renewals
    /// need that runtime: if it, or a command such as `BLPOP`, blocks until a hold's deadline, the hold is lost.
    ///
    /// A `ConnectionManager` reconnects, but once a `MultiplexedConnection` has ended, its locks fail for good. Waiters
    /// poll, and keep their place in the queue. Cluster connections, [`wait_replicas`](Self::wait_replicas) and
    /// [`wait_on_disk`](Self::wait_on_disk) are refused. A quorum of such nodes needs a [name](crate::Redlock::name).
    pub fn connection(connection: impl ConnectionLike + Clone + Send + Sync + 'static) -> Self {
        Self::from_source(false, move || std::future::ready(Ok(connection.clone())))
    }

    /// Takes a connection from the program, for example out of its pool. The backend calls `connect` on first use, and
    /// again after the connection has ended or fallen silent. The rules of [`Self::connection`] apply.
    pub fn connection_from<C, E, F>(connect: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        C: ConnectionLike + Clone + Send + 'static,
        E: Into<Box<dyn std::error::Error + Send + Sync>> + 'static,
        F: Future<Output = Result<C, E>> + Send + 'static,
    {
        Self::from_source(true, move || {
            connect().map_err(|cause| {
                Error::unsent("the program can't provide a connection to Redis")
                    .with_advice("check that the server runs, and that the pool has a free connection")
                    .with_source(std::io::Error::other(cause))
            })
        })
    }

    fn from_source<C, F>(is_replaceable: bool, connect: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        C: ConnectionLike + Clone + Send + 'static,
        F: Future<Output = Result<C>> + Send + 'static,
    {
        Self::new(Topology::Existing(Existing {
            open: Arc::new(move || Box::pin(connect().map_ok(Forwarder::start))),
            runtime: Handle::try_current().ok(),
            is_replaceable,
            connection_type: TypeId::of::<C>(),
            position: None,
        }))
    }

    /// Returns the source of the connection, if the program supplies it.
    pub(crate) fn existing(&self) -> Option<&Existing> {
        if let Topology::Existing(existing) = &self.topology { Some(existing) } else { None }
    }

    pub(crate) fn is_existing(&self) -> bool {
        self.existing().is_some()
    }

    /// Returns whether each script must check which server it runs on. A quorum must notice a restart before the node
    /// votes again, and an existing connection reconnects silently.
    pub(crate) fn checks_server(&self) -> bool {
        self.existing().is_some_and(|existing| existing.position.is_some())
    }
}
