//! The backends and their faults. A new backend needs an entry in [`BACKENDS`], and a function that starts its servers.

use std::io;
use std::net::TcpListener;
use std::thread::sleep;
use std::time::Duration;

use clap::ValueEnum;
use pilotman_testkit::servers::azurite::{self, Azurite};
use pilotman_testkit::servers::etcd::EtcdCluster;
use pilotman_testkit::servers::kubernetes::{ADMIN_TOKEN, Kubernetes};
use pilotman_testkit::servers::minio::{self, Minio};
use pilotman_testkit::servers::mysql::{Flavour, MySql};
use pilotman_testkit::servers::postgres::{PgBouncer, Pooling, Postgres};
use pilotman_testkit::servers::redis::{Node, SERVICE, Sentinels};
use pilotman_testkit::servers::zookeeper::{Ensemble, ZooKeeper};

use crate::worker::SQLX_PREFIX;
use Fault::{Failover, LeaderPause, NodeDown, NodeHung, ReadOnly, Restart};
use Loses::{Data, Nothing, Sessions};

const LEASE: Holds = Holds::Lease(Duration::from_secs(3));
const HEARTBEAT: Holds = Holds::Heartbeat(Duration::from_secs(1));
const READ_ONLY_TIME: Duration = Duration::from_millis(1500);
const LEADER_PAUSE_TIME: Duration = Duration::from_secs(5);
const TABLE_FAULTS: &[(Fault, Loses)] = &[(Restart, Nothing), (ReadOnly, Nothing)];

pub(crate) const BACKENDS: &[Backend] = &[
    Backend::local("file", |_| directory("file://")),
    Backend::local("os", |_| directory("os://?directory=")),
    Backend::remote("redis", LEASE, "lease=3s", redis, &[(Restart, Data), (ReadOnly, Nothing)]),
    Backend {
        // The Sentinels announce the primary's own address.
        is_proxied: false,
        ..Backend::remote(
            "sentinel",
            LEASE,
            "lease=3s&wait-replicas=1",
            sentinel,
            &[(Restart, Data), (Failover, Nothing), (NodeDown, Nothing), (NodeHung, Nothing)],
        )
    },
    Backend::remote(
        "quorum",
        LEASE,
        "lease=3s&longest-lease=3s",
        quorum,
        &[(Restart, Nothing), (ReadOnly, Nothing), (NodeDown, Nothing), (NodeHung, Nothing)],
    ),
    Backend::remote(
        "postgres",
        HEARTBEAT,
        "heartbeat=1s",
        postgres,
        &[(Restart, Sessions), (Failover, Sessions), (ReadOnly, Nothing)],
    ),
    Backend::remote(
        "pgbouncer",
        HEARTBEAT,
        "heartbeat=1s",
        |fault| pgbouncer(fault).map(|servers| servers.with("scope=transaction")),
        &[(Restart, Sessions), (ReadOnly, Nothing)],
    ),
    Backend::remote(
        "mariadb",
        HEARTBEAT,
        "heartbeat=1s",
        mariadb,
        &[(Restart, Sessions), (Failover, Data), (ReadOnly, Nothing)],
    ),
    Backend::remote(
        "zookeeper",
        LEASE,
        "session-timeout=3s",
        zookeeper,
        &[(Restart, Nothing), (Failover, Nothing), (NodeDown, Nothing), (NodeHung, Nothing)],
    ),
    Backend::remote("azurite", Holds::Lease(Duration::from_secs(15)), "lease=15s", azurite, &[(Restart, Data)]),
    Backend::store(
        "postgres-lease",
        |fault| on_table(postgres(fault)),
        &[(Restart, Nothing), (Failover, Nothing), (ReadOnly, Nothing)],
    ),
    Backend::store("pgbouncer-lease", |fault| on_table(pgbouncer(fault)), TABLE_FAULTS),
    Backend::store("mariadb-lease", |fault| on_table(mariadb(fault)), TABLE_FAULTS),
    Backend::store("sqlx", sqlx, TABLE_FAULTS),
    Backend::store("kubernetes", kubernetes, &[(Restart, Nothing)]),
    Backend::store("minio", minio, &[(Restart, Nothing)]),
    Backend::remote(
        "etcd",
        LEASE,
        "lease=3s",
        etcd,
        &[(Restart, Nothing), (Failover, Nothing), (NodeDown, Nothing), (NodeHung, Nothing)],
    ),
    Backend {
        workers: 8,
        keeps_holds: true,
        ..Backend::remote(
            "etcd-defaults",
            Holds::Lease(Duration::from_secs(15)),
            "",
            etcd,
            &[(Failover, Nothing), (LeaderPause, Nothing)],
        )
    },
];

/// Shows that the harness can fail.
pub(crate) const CONTROL: Backend = Backend::local("memory", |_| Ok(Servers::new("memory://", [], || Ok(()))));

/// What goes wrong in a cell.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Fault {
    /// The worker that leads and holds a lock is killed.
    Kill,
    /// That worker is stopped for longer than its lease.
    Pause,
    /// That worker's traffic is held back for longer than its lease.
    Cut,
    /// Each round trip takes 150 ms, with the backend's default timeouts.
    Distant,
    /// A server is killed and started again.
    Restart,
    /// The primary is killed, and another server takes over.
    Failover,
    /// A server refuses writes for a moment.
    ReadOnly,
    /// One of several servers is killed.
    NodeDown,
    /// One of several servers is stopped.
    NodeHung,
    /// The leader of the servers is stopped for five seconds.
    LeaderPause,
}

/// What the guarantees allow a server to lose in a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Loses {
    Nothing,
    /// The sessions, and their holds.
    Sessions,
    /// The holds, and the records of jobs and elections.
    Data,
}

/// What ends the hold of a process that has gone silent.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Holds {
    /// Only the death of the process.
    Process,
    Lease(Duration),
    /// The end of its database session, which it checks at this interval.
    Heartbeat(Duration),
}

pub(crate) struct Backend {
    pub(crate) name: &'static str,
    pub(crate) holds: Holds,
    /// The URL options that set the time in `holds`.
    pub(crate) options: &'static str,
    /// Starts the servers that this fault needs.
    pub(crate) start: Start,
    /// The faults that [`Servers::inject`] can inject.
    server_faults: &'static [(Fault, Loses)],
    /// Whether a proxy can stand between a worker and the servers.
    is_proxied: bool,
    pub(crate) workers: usize,
    /// Whether no holder may lose its lock. Only the faults of the servers apply then.
    pub(crate) keeps_holds: bool,
}

type Start = fn(Fault) -> io::Result<Servers>;

impl Backend {
    const fn local(name: &'static str, start: Start) -> Self {
        Self { is_proxied: false, ..Self::remote(name, Holds::Process, "", start, &[]) }
    }

    const fn remote(
        name: &'static str,
        holds: Holds,
        options: &'static str,
        start: Start,
        server_faults: &'static [(Fault, Loses)],
    ) -> Self {
        Self { name, holds, options, start, server_faults, is_proxied: true, workers: 3, keeps_holds: false }
    }

    const fn store(name: &'static str, start: Start, server_faults: &'static [(Fault, Loses)]) -> Self {
        Self::remote(name, LEASE, "lease=3s", start, server_faults)
    }

    pub(crate) fn faults(&self) -> impl Iterator<Item = Fault> {
        let network = [Fault::Cut, Fault::Distant].into_iter().filter(|_| self.is_proxied);
        let of_workers = [Fault::Kill, Fault::Pause].into_iter().chain(network).filter(|_| !self.keeps_holds);
        of_workers.chain(self.server_faults.iter().map(|entry| entry.0))
    }

    pub(crate) fn loses(&self, fault: Fault) -> Loses {
        self.server_faults.iter().find(|entry| entry.0 == fault).map_or(Nothing, |entry| entry.1)
    }
}

/// The running servers of one run. Dropping the value stops them.
pub(crate) struct Servers {
    pub(crate) url: String,
    pub(crate) ports: Vec<u16>,
    pub(crate) reroute: Reroute,
    /// Injects the server fault, and returns when the servers can serve again. It owns the servers.
    pub(crate) inject: Box<dyn FnMut() -> io::Result<()>>,
}

/// Returns a URL that leads to the second port instead of the first.
type Reroute = Box<dyn Fn(&str, u16, u16) -> io::Result<String>>;

impl Servers {
    fn new(
        url: impl Into<String>,
        ports: impl Into<Vec<u16>>,
        inject: impl FnMut() -> io::Result<()> + 'static,
    ) -> Self {
        let reroute: Reroute = Box::new(|url, from, to| Ok(url.replace(&format!(":{from}"), &format!(":{to}"))));
        Self { url: url.into(), ports: ports.into(), reroute, inject: Box::new(inject) }
    }

    /// Adds options to the URL.
    pub(crate) fn with(mut self, options: &str) -> Self {
        if !options.is_empty() {
            self.url = format!("{}{}{options}", self.url, if self.url.contains('?') { '&' } else { '?' });
        }
        self
    }

    /// Makes the URL list a second host after the first.
    fn with_host(mut self, port: u16) -> Self {
        let first = format!(":{}", self.ports[0]);
        self.url = self.url.replace(&first, &format!("{first},127.0.0.1:{port}"));
        self.ports.push(port);
        self
    }
}

fn directory(scheme: &str) -> io::Result<Servers> {
    let directory = tempfile::tempdir()?;
    Ok(Servers::new(format!("{scheme}{}", directory.path().display()), [], move || {
        Err(io::Error::other(format!("no server uses {}", directory.path().display())))
    }))
}

/// Makes the node a replica of a primary that never answers, so that it keeps its data.
fn demote_briefly(node: &Node) -> io::Result<()> {
    let primary = TcpListener::bind(pilotman_testkit::net::free_address())?;
    node.cli(&["REPLICAOF", "127.0.0.1", &primary.local_addr()?.port().to_string()])?;
    sleep(READ_ONLY_TIME);
    node.cli(&["REPLICAOF", "NO", "ONE"]).map(drop)
}

fn disrupt_node(node: &mut Node, fault: Fault) -> io::Result<()> {
    match fault {
        Restart => node.restart(),
        ReadOnly => demote_briefly(node),
        NodeHung => node.freeze(),
        _ => node.kill().map(drop),
    }
}

fn redis(fault: Fault) -> io::Result<Servers> {
    let mut node = Node::start(&[])?;
    Ok(Servers::new(node.url(), [node.port()], move || disrupt_node(&mut node, fault)))
}

fn sentinel(fault: Fault) -> io::Result<Servers> {
    let mut set = Sentinels::start(&[])?;
    for sentinel in set.sentinels.iter().filter(|_| fault == Restart) {
        // Otherwise the restart may turn into a failover.
        sentinel.cli(&["SENTINEL", "SET", SERVICE, "down-after-milliseconds", "10000"])?;
    }
    Ok(Servers::new(set.url(), [], move || {
        if fault == NodeDown {
            return disrupt_node(&mut set.sentinels[0], fault);
        }
        let old = set.primary_port()?;
        disrupt_node(set.primary()?, fault)?;
        // With `wait-replicas`, the outage lasts until the primary has a replica again.
        if fault == Restart {
            return set.wait_ready();
        }
        set.wait_failed_over(old)?;
        let replica = Node::start(&["--replicaof", "127.0.0.1", &set.primary_port()?.to_string()])?;
        set.nodes.push(replica);
        Ok(())
    }))
}

fn quorum(fault: Fault) -> io::Result<Servers> {
    let mut nodes = [Node::start(&[])?, Node::start(&[])?, Node::start(&[])?];
    let ports = nodes.each_ref().map(Node::port);
    let hosts = ports.map(|port| format!("127.0.0.1:{port}")).join(",");
    Ok(Servers::new(format!("redlock://{hosts}?quorum-name=faults"), ports, move || disrupt_node(&mut nodes[0], fault)))
}

fn refuse_writes_briefly(server: &Postgres) -> io::Result<()> {
    let set = |value: &str| {
        server.sql(&format!("ALTER SYSTEM SET default_transaction_read_only = {value}"))?;
        server.sql("SELECT pg_reload_conf()").map(drop)
    };
    set("on")?;
    sleep(READ_ONLY_TIME);
    set("off")
}

fn postgres(fault: Fault) -> io::Result<Servers> {
    let mut server = Postgres::start(&[])?;
    let (url, ports) = (server.url(), [server.port()]);
    if fault != Failover {
        let inject = move || if fault == Restart { server.restart() } else { refuse_writes_briefly(&server) };
        return Ok(Servers::new(url, ports, inject));
    }
    let standby = server.standby(&[])?;
    server.sql("ALTER SYSTEM SET synchronous_standby_names = '*'")?;
    server.sql("SELECT pg_reload_conf()")?;
    let port = standby.port();
    let inject = move || server.kill().and_then(|_| standby.sql("SELECT pg_promote()")).map(drop);
    Ok(Servers::new(url, ports, inject).with_host(port))
}

fn pgbouncer(fault: Fault) -> io::Result<Servers> {
    let server = Postgres::start(&[])?;
    let mut pooler = PgBouncer::start(Pooling::Transaction, &server)?;
    Ok(Servers::new(pooler.url(), [pooler.port()], move || match fault {
        Restart => pooler.restart(),
        _ => refuse_writes_briefly(&server),
    }))
}

fn mariadb(fault: Fault) -> io::Result<Servers> {
    let mut server = MySql::start(Flavour::MariaDb, &[])?;
    let (url, ports) = (server.url(), [server.port()]);
    if fault == Failover {
        // The worst case: a replica that has received nothing.
        let replica = MySql::start(Flavour::MariaDb, &["--read-only"])?;
        let port = replica.port();
        let inject = move || server.kill().and_then(|_| replica.sql("SET GLOBAL read_only = 0")).map(drop);
        return Ok(Servers::new(url, ports, inject).with_host(port));
    }
    Ok(Servers::new(url, ports, move || {
        if fault == Restart {
            return server.restart();
        }
        server.sql("SET GLOBAL read_only = 1")?;
        sleep(READ_ONLY_TIME);
        server.sql("SET GLOBAL read_only = 0").map(drop)
    }))
}

fn zookeeper(fault: Fault) -> io::Result<Servers> {
    if !matches!(fault, Failover | NodeDown | NodeHung) {
        let mut server = ZooKeeper::start(&[])?;
        return Ok(Servers::new(server.url(), [server.port()], move || server.restart()));
    }
    let mut ensemble = Ensemble::start()?;
    let ports: Vec<_> = ensemble.members.iter().map(ZooKeeper::port).collect();
    Ok(Servers::new(ensemble.url(), ports, move || {
        let leader = ensemble.leader()?;
        let follower = &mut ensemble.members[(leader + 1) % 3];
        match fault {
            NodeDown => follower.kill().map(drop),
            NodeHung => follower.freeze(),
            _ => ensemble.members[leader].kill().and_then(|_| ensemble.leader()).map(drop),
        }
    }))
}

fn etcd(fault: Fault) -> io::Result<Servers> {
    let mut cluster = EtcdCluster::start(3, &[])?;
    // Clients use the first member of the URL, so that is the one to hit.
    let first = cluster.leader()? + usize::from(matches!(fault, NodeDown | NodeHung));
    let members = [0, 1, 2].map(|step| (first + step) % 3);
    Ok(Servers::new(cluster.url_of(&members), cluster.ports(), move || {
        match fault {
            Restart => {
                members.into_iter().try_for_each(|member| cluster.kill(member))?;
                members.into_iter().try_for_each(|member| cluster.restart(member))?;
            }
            NodeDown => return cluster.kill(members[0]),
            NodeHung => return cluster.freeze(members[0]),
            LeaderPause => {
                let leader = cluster.leader()?;
                cluster.freeze(leader)?;
                sleep(LEADER_PAUSE_TIME);
                cluster.thaw(leader)?;
            }
            _ => cluster.kill(cluster.leader()?)?,
        }
        cluster.leader().map(drop)
    }))
}

fn azurite(_: Fault) -> io::Result<Servers> {
    let mut server = Azurite::start(azurite::Mode::Plain)?;
    Ok(Servers::new(server.url(), [server.port()], move || server.restart()))
}

fn on_table(servers: io::Result<Servers>) -> io::Result<Servers> {
    Ok(servers?.with("scope=lease"))
}

fn sqlx(fault: Fault) -> io::Result<Servers> {
    let servers = postgres(fault)?;
    Ok(Servers { url: format!("{SQLX_PREFIX}{}", servers.url), ..servers })
}

fn kubernetes(_: Fault) -> io::Result<Servers> {
    let mut server = Kubernetes::start()?;
    let cluster = server.cluster().clone();
    let servers = Servers::new(cluster.url("default"), [cluster.port()], move || server.restart());
    let reroute: Reroute = Box::new(move |url, _, port| {
        let (direct, proxied) = (cluster.kubeconfig(), cluster.write_kubeconfig(port, ADMIN_TOKEN)?);
        Ok(url.replace(&*direct.to_string_lossy(), &proxied.to_string_lossy()))
    });
    Ok(Servers { reroute, ..servers })
}

fn minio(_: Fault) -> io::Result<Servers> {
    let mut server = Minio::start()?;
    Ok(Servers::new(minio::url(server.port(), "faults"), [server.port()], move || server.restart()))
}
