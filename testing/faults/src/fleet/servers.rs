//! The backends that a fleet runs on, and their servers.

use std::io;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use pilotman_testkit::servers::etcd::EtcdCluster;
use pilotman_testkit::servers::postgres::Postgres;
use pilotman_testkit::servers::redis::Node;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Backend {
    Redis,
    Quorum,
    Postgres,
    Table,
    Etcd,
}

impl Backend {
    const ALL: [Self; 5] = [Self::Redis, Self::Quorum, Self::Postgres, Self::Table, Self::Etcd];

    /// Returns all backends if there are no names.
    pub(super) fn select(names: &[String]) -> Result<Vec<Self>> {
        let known = Self::ALL.map(Self::name);
        for name in names {
            ensure!(known.contains(&name.as_str()), "a fleet runs on {}, and not on {name}", known.join(", "));
        }
        let is_selected = |backend: &Self| names.is_empty() || names.iter().any(|name| name == backend.name());
        Ok(Self::ALL.into_iter().filter(is_selected).collect())
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Redis => "redis",
            Self::Quorum => "quorum",
            Self::Postgres => "postgres",
            Self::Table => "postgres-lease",
            Self::Etcd => "etcd",
        }
    }

    /// Returns the default lease in seconds, or `None` if sessions hold the locks.
    pub(super) fn lease(self) -> Option<f64> {
        match self {
            Self::Redis | Self::Quorum | Self::Table => Some(30.0),
            Self::Etcd => Some(15.0),
            Self::Postgres => None,
        }
    }
}

/// Dropping the value stops the servers.
pub(super) enum Servers {
    Redis(Vec<Node>),
    Postgres(Box<Postgres>, &'static str),
    Etcd(Box<EtcdCluster>),
}

impl Servers {
    pub(super) fn start(backend: Backend) -> io::Result<Self> {
        Ok(match backend {
            Backend::Redis => Self::Redis(vec![Node::start(&[])?]),
            Backend::Quorum => Self::Redis(vec![Node::start(&[])?, Node::start(&[])?, Node::start(&[])?]),
            Backend::Postgres => Self::Postgres(Postgres::start(&[])?.into(), ""),
            Backend::Table => Self::Postgres(Postgres::start(&[])?.into(), "?scope=lease"),
            Backend::Etcd => Self::Etcd(EtcdCluster::start(1, &[])?.into()),
        })
    }

    pub(super) fn ports(&self) -> Vec<u16> {
        match self {
            Self::Redis(nodes) => nodes.iter().map(Node::port).collect(),
            Self::Postgres(server, _) => vec![server.port()],
            Self::Etcd(cluster) => cluster.ports(),
        }
    }

    /// Returns a URL with these ports in place of the servers' own.
    pub(super) fn url(&self, ports: &[u16]) -> String {
        let hosts = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect::<Vec<_>>().join(",");
        let direct = match self {
            Self::Redis(nodes) if nodes.len() > 1 => return format!("redlock://{hosts}?quorum-name=fleet"),
            Self::Redis(nodes) => nodes[0].url(),
            Self::Postgres(server, options) => server.url() + options,
            Self::Etcd(cluster) => cluster.url(),
        };
        direct.replace(&format!("127.0.0.1:{}", self.ports()[0]), &hosts)
    }

    /// Kills the server, or `count` nodes of a quorum. Returns when they serve again.
    pub(super) fn restart(&mut self, count: usize, downtime: Duration) -> io::Result<()> {
        match self {
            Self::Redis(nodes) => {
                for node in &mut nodes[..count] {
                    node.kill()?;
                }
                sleep(downtime);
                nodes[..count].iter_mut().try_for_each(Node::restart)
            }
            Self::Postgres(server, _) => {
                server.kill()?;
                sleep(downtime);
                server.restart()
            }
            Self::Etcd(cluster) => {
                cluster.kill(0)?;
                sleep(downtime);
                cluster.restart(0)
            }
        }
    }
}
