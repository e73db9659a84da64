//! The servers that the traffic goes to, with their own default settings.

use std::any::Any;
use std::time::Duration;

use pilotman_testkit::proxy::Proxy;
use pilotman_testkit::servers::etcd::EtcdCluster;
use pilotman_testkit::servers::postgres::Postgres;
use pilotman_testkit::servers::redis::Node;

use crate::Result;
use crate::backends::{mariadb, postgres};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Backend {
    Redis,
    Postgres,
    PostgresTable,
    MariaDb,
    MariaDbTable,
    Etcd,
}

impl Backend {
    pub(super) const ALL: [Self; 6] =
        [Self::Redis, Self::Postgres, Self::PostgresTable, Self::MariaDb, Self::MariaDbTable, Self::Etcd];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Redis => "redis",
            Self::Postgres => "postgres",
            Self::PostgresTable => "postgres-table",
            Self::MariaDb => "mariadb",
            Self::MariaDbTable => "mariadb-table",
            Self::Etcd => "etcd",
        }
    }

    /// Returns the share of the usual rates of locks that this backend gets.
    pub(super) fn share_of_locks(self) -> f64 {
        match self {
            // Each write needs a connection of its own, because a batch would block the rows of other clients.
            Self::MariaDbTable => 1.0 / 15.0,
            // Each hold takes four round trips and as many commits.
            Self::Etcd => 1.0 / 3.0,
            _ => 1.0,
        }
    }

    pub(super) fn start(self) -> Result<Server> {
        let query = if matches!(self, Self::PostgresTable | Self::MariaDbTable) { "?scope=lease" } else { "" };
        let (url, port, process): (_, _, Box<dyn Any>) = match self {
            Self::Redis => {
                let node = Node::start(&[])?;
                (node.url(), node.port(), Box::new(node))
            }
            Self::Postgres | Self::PostgresTable => {
                let server = Postgres::start(&postgres::DEFAULTS)?;
                (server.url(), server.port(), Box::new(server))
            }
            Self::MariaDb | Self::MariaDbTable => {
                let server = mariadb::start(&mariadb::DURABLE)?;
                (server.url(), server.port(), Box::new(server))
            }
            Self::Etcd => {
                let cluster = EtcdCluster::start(1, &[])?;
                (cluster.url(), cluster.ports()[0], Box::new(cluster))
            }
        };
        Ok(Server { backend: self, url: url + query, port, _process: process })
    }
}

/// Stops its server when it is dropped.
pub(super) struct Server {
    pub(super) backend: Backend,
    pub(super) url: String,
    port: u16,
    _process: Box<dyn Any>,
}

impl Server {
    /// Returns a new network with this round trip, and the URL that leads through it.
    pub(super) fn at_distance(&self, round_trip: Duration) -> Result<(Proxy, String)> {
        let network = Proxy::in_front_of(self.port)?;
        network.delay(round_trip, Duration::ZERO);
        let url = self.url.replace(&format!(":{}", self.port), &format!(":{}", network.port()));
        Ok((network, url))
    }
}
