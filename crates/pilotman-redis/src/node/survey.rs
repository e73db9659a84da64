//! Diagnostic connections to each of a node's servers. They are separate from the lock connection, so probes don't
//! disturb locks, and work even if the user lacks permission to lock. A cluster and an existing connection are queried
//! through the lock connection instead.

use std::collections::HashSet;
use std::sync::Arc;

use futures_util::future::join_all;
use pilotman_core::{Error, Result};
use redis::aio::MultiplexedConnection;
use redis::cluster_routing::{Route, RoutingInfo, SingleNodeRoutingInfo, SlotAddr};
use redis::{Cmd, ConnectionAddr, RedisResult, Value};

use super::cluster::{is_unanswered, slot_probe};
use super::router::Router;
use super::{Conn, Node, exchange, sentinel};
use crate::failure::{failed, unexpected_reply};
use crate::forwarder::Forwarder;
use crate::options::{RedisNode, Topology};

/// A diagnostic connection to one server.
pub(crate) struct ServerConnection {
    /// The server's name in messages: `host:port`, or the path of a socket.
    pub(crate) server: String,
    transport: Transport,
}

enum Transport {
    SingleServer(MultiplexedConnection),
    /// The primary that serves this slot, reached through the lock connection.
    Slot(Router, u16),
    Existing(Forwarder),
}

/// A server that takes writes.
pub(crate) struct Primary {
    pub(crate) connection: ServerConnection,
    /// Whether the connection is encrypted. `None` if unknown, as with a user-supplied client.
    pub(crate) tls: Option<bool>,
    /// The login. `None` if unknown, as with a user-supplied client.
    pub(crate) login: Option<Login>,
    /// The number of the database that holds the locks.
    pub(crate) database: i64,
}

/// The login of a connection.
#[derive(Clone)]
pub(crate) struct Login {
    pub(crate) user: Option<String>,
    /// Whether a password is used.
    pub(crate) password: bool,
}

impl ServerConnection {
    /// Fails if the server belongs to a cluster and can't be reached. Call this before [`Self::ask`], because the
    /// driver would send keyless commands to another server instead.
    pub(crate) async fn ensure_reachable(&self, spec: &RedisNode) -> Result<()> {
        let Transport::Slot(_, slot) = self.transport else { return Ok(()) };
        match self.ask(&slot_probe(spec, slot)).await {
            Err(error) if is_unanswered(&error) => Err(Error::unavailable("it can't be reached").with_source(error)),
            _ => Ok(()),
        }
    }

    /// Sends one command and returns its reply.
    pub(crate) async fn ask(&self, cmd: &Cmd) -> RedisResult<Value> {
        match &self.transport {
            Transport::SingleServer(connection) => exchange(connection, cmd).await,
            Transport::Existing(forwarder) => exchange(forwarder, cmd).await,
            Transport::Slot(connection, slot) => {
                let route = SingleNodeRoutingInfo::SpecificNode(Route::new(*slot, SlotAddr::Master));
                connection.route(cmd, RoutingInfo::SingleNode(route)).await
            }
        }
    }
}

impl Node {
    /// Returns the primary or, for a cluster, each primary that serves slots.
    pub(crate) async fn primaries(self: &Arc<Self>) -> Result<Vec<Primary>> {
        if self.spec.is_clustered() {
            return self.primaries_of_cluster().await;
        }
        if let Some(existing) = self.spec.existing() {
            let (forwarder, _) = self.with_connect_timeout(existing.connect()).await?;
            let database = forwarder.database;
            let connection = ServerConnection { server: existing.label(), transport: Transport::Existing(forwarder) };
            return Ok(vec![Primary { connection, tls: None, login: None, database }]);
        }
        let reached = self.with_connect_timeout(self.find()).await?;
        let settings = reached.connector.info.redis_settings();
        let primary = Primary {
            database: settings.db(),
            tls: Some(reached.connector.is_tls()),
            login: Some(Login {
                user: settings.username().map(str::to_owned),
                password: settings.password().is_some() || reached.connector.password.is_some(),
            }),
            connection: ServerConnection {
                server: reached.server,
                transport: Transport::SingleServer(reached.connection),
            },
        };
        Ok(vec![primary])
    }

    async fn primaries_of_cluster(self: &Arc<Self>) -> Result<Vec<Primary>> {
        let live = self.live().await?;
        let Conn::Cluster(cluster) = &live.conn else {
            return Err(Error::unavailable("the connection to the cluster has ended"));
        };
        let mut cmd = redis::cmd("CLUSTER");
        cmd.arg("SLOTS");
        let answer = live.send(0, &cmd).await.map_err(failed)?;
        let found = parse_slots(&answer, &self.spec).ok_or_else(|| unexpected_reply("CLUSTER SLOTS", &answer))?;
        let is_user_supplied = matches!(self.spec.topology, Topology::ClusterClient(_));
        let login = Login { user: self.spec.username.clone(), password: self.spec.password.is_some() };
        Ok(found
            .into_iter()
            .map(|(server, slot)| Primary {
                connection: ServerConnection { server, transport: Transport::Slot(cluster.commands.clone(), slot) },
                tls: (!is_user_supplied).then_some(self.spec.tls.is_some()),
                login: (!is_user_supplied).then(|| login.clone()),
                database: 0,
            })
            .collect())
    }

    /// Returns whether each listed server is a primary. Empty unless the node lists at least two endpoints.
    pub(crate) async fn endpoint_roles(self: &Arc<Self>) -> Vec<(String, Result<bool>)> {
        let Topology::Endpoints(endpoints) = &self.spec.topology else { return Vec::new() };
        if endpoints.len() < 2 {
            return Vec::new();
        }
        let node = self.clone();
        query_each(endpoints, move |endpoint| {
            let node = node.clone();
            async move {
                let reached = node.with_connect_timeout(node.reach(endpoint)).await?;
                Ok(reached.identity.is_none_or(|identity| identity.primary))
            }
        })
        .await
    }

    /// Connects to the given server of the replica set, using the primary's credentials.
    pub(crate) async fn connect_to_server(self: &Arc<Self>, host: String, port: u16) -> Result<ServerConnection> {
        let reached = self.with_connect_timeout(self.reach(ConnectionAddr::Tcp(host, port))).await?;
        Ok(ServerConnection { server: reached.server, transport: Transport::SingleServer(reached.connection) })
    }

    /// Connects to each Sentinel, if there are any.
    pub(crate) async fn sentinels(self: &Arc<Self>) -> Vec<(String, Result<ServerConnection>)> {
        let Topology::Sentinel { sentinels, .. } = &self.spec.topology else { return Vec::new() };
        let node = self.clone();
        query_each(sentinels, move |address| {
            let node = node.clone();
            async move {
                let server = address.to_string();
                let connecting = async { Ok(sentinel::connect(&node, address).await?.0) };
                let connection = node.with_connect_timeout(connecting).await?;
                Ok(ServerConnection { server, transport: Transport::SingleServer(connection) })
            }
        })
        .await
    }
}

/// Queries all addresses concurrently, and returns the results in the same order.
async fn query_each<T, F>(addresses: &[ConnectionAddr], ask: impl Fn(ConnectionAddr) -> F) -> Vec<(String, Result<T>)>
where
    F: Future<Output = Result<T>>,
{
    let answers = join_all(addresses.iter().cloned().map(ask)).await;
    addresses.iter().map(ToString::to_string).zip(answers).collect()
}

/// The primaries of a cluster, each with one of its slots.
fn parse_slots(answer: &Value, spec: &RedisNode) -> Option<Vec<(String, u16)>> {
    let mut seen = HashSet::new();
    Some(parse_ranges(answer, spec)?.into_iter().filter(|(server, _)| seen.insert(server.clone())).collect())
}

/// Returns the primary and the first slot of each range in a reply to `CLUSTER SLOTS`.
pub(super) fn parse_ranges(answer: &Value, spec: &RedisNode) -> Option<Vec<(String, u16)>> {
    // A missing host stands for the host through which the cluster was reached.
    let seed_host = if let Topology::Cluster(seeds) = &spec.topology
        && let [ConnectionAddr::Tcp(host, _), ..] = &seeds[..]
    {
        host.as_str()
    } else {
        "this cluster"
    };
    let Value::Array(ranges) = answer else { return None };
    let mut found: Vec<(String, u16)> = Vec::new();
    for range in ranges {
        let Value::Array(parts) = range else { return None };
        let [Value::Int(first), Value::Int(_), Value::Array(primary), ..] = &parts[..] else { return None };
        let [host, Value::Int(port), ..] = &primary[..] else { return None };
        let host = match host {
            Value::BulkString(host) if !host.is_empty() => String::from_utf8_lossy(host).into_owned(),
            _ => seed_host.to_owned(),
        };
        found.push((format!("{host}:{port}"), u16::try_from(*first).ok()?));
    }
    Some(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_primary_is_found_once() {
        let parse_slots = |answer: &Value| parse_slots(answer, &RedisNode::cluster(["h"]).unwrap());
        let server = |port: i64| Value::Array(vec![Value::BulkString(b"10.0.0.1".to_vec()), Value::Int(port)]);
        let range = |first: i64, last: i64, port: i64| {
            Value::Array(vec![Value::Int(first), Value::Int(last), server(port), server(port + 100)])
        };
        let slots = Value::Array(vec![range(0, 99, 1), range(100, 200, 2), range(300, 400, 1)]);
        assert_eq!(parse_slots(&slots), Some(vec![("10.0.0.1:1".to_owned(), 0), ("10.0.0.1:2".to_owned(), 100)]));
        assert_eq!(parse_slots(&Value::Array(vec![])), Some(vec![]));
        for bad in [Value::Nil, Value::Array(vec![Value::Nil]), Value::Array(vec![Value::Array(vec![Value::Int(1)])])] {
            assert_eq!(parse_slots(&bad), None);
        }
    }
}
