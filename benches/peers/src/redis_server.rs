//! Redis and quorums: the bare commands, `pilotman` and `rslock`.

use std::time::Duration;

use futures_util::future::try_join_all;
use pilotman_testkit::servers::redis::Node;
use redis::aio::MultiplexedConnection;
use redis::io::tcp::TcpSettings;
use redis::{AsyncConnectionConfig, Cmd, IntoConnectionInfo, cmd};
use rslock::LockManager;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::report::{BARE, Goal, Kind, PILOTMAN, Row};
use crate::workload::{CONTENDERS, Client, Pilotman, contend, latency, throughput};
use crate::{CONTENDED_ROUNDS, ROUNDS, Result};

const TASKS: usize = 64;
const LEASE: Duration = Duration::from_secs(30);
const RELEASE_SCRIPT: &str =
    "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0";
const OWNER: &str = "0123456789abcdef0123456789abcdef";

fn url(nodes: &[Node]) -> String {
    let hosts: Vec<_> = nodes.iter().map(|node| format!("127.0.0.1:{}", node.port())).collect();
    format!("{}://{}", if nodes.len() == 1 { "redis" } else { "redlock" }, hosts.join(","))
}

/// Opens a connection with the driver's fastest settings.
async fn connect(url: &str) -> Result<MultiplexedConnection> {
    let info = url.into_connection_info()?.set_tcp_settings(TcpSettings::default().set_nodelay(true));
    let config = AsyncConnectionConfig::new().set_response_timeout(None);
    Ok(redis::Client::open(info)?.get_multiplexed_async_connection_with_config(&config).await?)
}

/// `SET NX PX` and a release script, sent to all nodes at once.
struct Bare {
    nodes: Vec<MultiplexedConnection>,
    script_sha: String,
    key: String,
}

impl Bare {
    async fn send(&mut self, command: &Cmd) -> Result<()> {
        let replies = try_join_all(self.nodes.iter_mut().map(|node| command.query_async::<bool>(node))).await?;
        if replies.contains(&false) { Err("the baseline's key is already in use".into()) } else { Ok(()) }
    }
}

impl Client for Bare {
    async fn run(&mut self, work: impl Future<Output = ()> + Send) -> Result<()> {
        self.send(cmd("SET").arg(&self.key).arg(OWNER).arg("NX").arg("PX").arg(LEASE.as_millis() as u64)).await?;
        work.await;
        self.send(cmd("EVALSHA").arg(&self.script_sha).arg(1).arg(&self.key).arg(OWNER)).await
    }
}

/// A lock built from a one-element list. Waiters block on the server.
struct ListLock(MultiplexedConnection);

impl Client for ListLock {
    async fn run(&mut self, work: impl Future<Output = ()> + Send) -> Result<()> {
        cmd("BLPOP").arg("list").arg(0).exec_async(&mut self.0).await?;
        work.await;
        Ok(cmd("RPUSH").arg("list").arg(OWNER).exec_async(&mut self.0).await?)
    }
}

struct Rslock(LockManager, String);

impl Client for Rslock {
    async fn run(&mut self, work: impl Future<Output = ()> + Send) -> Result<()> {
        let lock = self.0.acquire_no_guard(self.1.as_bytes(), LEASE).await?;
        work.await;
        self.0.unlock(&lock).await;
        Ok(())
    }
}

/// Freshly started servers, and each implementation's clients.
struct Setup {
    bare: Vec<Bare>,
    ours: Vec<Pilotman>,
    rslock: Vec<Rslock>,
    _nodes: Vec<Node>,
}

impl Setup {
    async fn start(node_count: usize, options: &str) -> Result<Self> {
        let nodes = (0..node_count).map(|_| Node::start(&[])).collect::<std::io::Result<Vec<_>>>()?;
        let urls: Vec<String> = nodes.chunks(1).map(url).collect();
        let (mut connections, mut script_sha) = (Vec::new(), String::new());
        for url in &urls {
            let mut connection = connect(url).await?;
            script_sha = cmd("SCRIPT").arg("LOAD").arg(RELEASE_SCRIPT).query_async(&mut connection).await?;
            connections.push(connection);
        }
        let manager = LockManager::new(urls);
        let bare =
            |task| Bare { nodes: connections.clone(), script_sha: script_sha.clone(), key: format!("bare:{task}") };
        Ok(Self {
            bare: (0..TASKS).map(bare).collect(),
            ours: Pilotman::tasks(&(url(&nodes) + options), TASKS).await?,
            rslock: (0..TASKS).map(|task| Rslock(manager.clone(), format!("rslock:{task}"))).collect(),
            _nodes: nodes,
        })
    }
}

pub(crate) async fn measure() -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for (name, nodes, extra_micros) in [("Redis", 1, 15.0), ("quorum of 5", 5, 25.0)] {
        let mut setup = Setup::start(nodes, "").await?;
        let mut row = Row::new(Kind::Latency, name, Goal::MultipleOrMicros(1.25, extra_micros));
        for _ in 0..ROUNDS {
            row.add(BARE, latency(&mut setup.bare[0]).await?);
            row.add(PILOTMAN, latency(&mut setup.ours[0]).await?);
            row.add("rslock", latency(&mut setup.rslock[0]).await?);
        }
        rows.push(row);
    }
    for (name, nodes, options, share) in [
        ("Redis, 64 tasks", 1, "", 0.7),
        ("Redis, 64 tasks, no tokens", 1, "?tokens=false", 0.9),
        ("quorum of 3, 64 tasks", 3, "", 0.55),
        ("quorum of 3, 64 tasks, no tokens", 3, "?tokens=false", 0.65),
    ] {
        let mut setup = Setup::start(nodes, options).await?;
        let mut row = Row::new(Kind::Throughput, name, Goal::Share(share));
        for _ in 0..ROUNDS {
            row.add(BARE, throughput(&mut setup.bare).await?);
            row.add(PILOTMAN, throughput(&mut setup.ours).await?);
            row.add("rslock", throughput(&mut setup.rslock).await?);
        }
        rows.push(row);
    }
    let nodes = [Node::start(&[])?];
    nodes[0].cli(&["RPUSH", "list", OWNER])?;
    rows.extend(measure_contention(&url(&nodes)).await?);
    rows.extend(measure_scaling(&url(&nodes)).await?);
    Ok(rows)
}

async fn measure_contention(url: &str) -> Result<[Row; 2]> {
    let (mut list, mut ours, mut rslock) = (Vec::new(), Pilotman::contenders(url, CONTENDERS).await?, Vec::new());
    for _ in 0..CONTENDERS {
        list.push(ListLock(connect(url).await?));
        rslock.push(Rslock(LockManager::new(vec![url]), "rslock".to_owned()));
    }
    let (mut fairness, mut hand_off) = (Row::fairness("Redis"), Row::new(Kind::HandOff, "Redis", Goal::Multiple(1.8)));
    for _ in 0..CONTENDED_ROUNDS {
        let results = [contend(&mut list).await?, contend(&mut ours).await?, contend(&mut rslock).await?];
        for (side, result) in [BARE, PILOTMAN, "rslock"].into_iter().zip(results) {
            fairness.add(side, result.unfairness);
            hand_off.add(side, result.hand_off);
        }
    }
    Ok([fairness, hand_off])
}

/// Measures how the times grow with the number of waiters, and with the number of held locks.
async fn measure_scaling(url: &str) -> Result<Vec<Row>> {
    // Each waiter has its own connection.
    let limit = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: limit, maximum: limit })?;
    let mut rows = Vec::new();
    for waiters in [1, 10, 100, 1000] {
        let mut clients = Pilotman::contenders(url, waiters + 1).await?;
        let mut row = Row::new(Kind::Growth, format!("hand-off, {waiters} waiting"), Goal::None);
        for _ in 0..CONTENDED_ROUNDS {
            row.add(PILOTMAN, contend(&mut clients).await?.hand_off);
        }
        rows.push(row);
    }
    let (mut client, mut guards) = (Pilotman::tasks(url, 1).await?.remove(0), Vec::new());
    for holds in [1, 100, 1000, 10_000] {
        while guards.len() < holds {
            guards.push(client.locks.mutex(format!("held:{}", guards.len())).acquire().await?);
        }
        let mut row = Row::new(Kind::Growth, format!("acquire and release, {holds} held"), Goal::None);
        for _ in 0..ROUNDS {
            row.add(PILOTMAN, latency(&mut client).await?);
        }
        rows.push(row);
    }
    for guard in guards {
        guard.finish().await?;
    }
    Ok(rows)
}
