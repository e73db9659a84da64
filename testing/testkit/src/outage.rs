//! Servers that fail in the middle of a job, for the tests that the library and the command have in common.
//!
//! Each function panics if a server doesn't start or stop.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use crate::proxy::{Client, Proxy, Traffic, unframed};
use crate::servers::etcd::EtcdCluster;
use crate::servers::mongodb::ReplicaSet;
use crate::servers::mysql::{Encryption, Flavour, MySql};
use crate::servers::postgres::Postgres;
use crate::servers::redis::Node;
use crate::wait::eventually;

/// Four default operation timeouts.
const RESTART_TIME: Duration = Duration::from_secs(8);
/// The default lease on etcd.
const ETCD_LEASE: Duration = Duration::from_secs(15);
/// Two thirds of the default lease.
const HANG_TIME: Duration = Duration::from_secs(20);

/// A server that keeps its data through an outage, which is shorter than the default lease.
#[derive(Debug)]
pub enum DurableServer {
    /// Restarts from its snapshot.
    Redis(Node),
    /// Restarts with its lock table.
    Table(Postgres),
    /// Loses its primary, and elects another.
    MongoDb(ReplicaSet),
}

impl DurableServer {
    /// Starts Redis with its default snapshots, which include one at shutdown.
    pub fn redis() -> Self {
        Self::Redis(Node::start(&["--save", "3600 1 300 100 60 10000"]).unwrap())
    }

    /// Starts PostgreSQL with its default durability and number of connections.
    pub fn table() -> Self {
        Self::Table(default_postgres())
    }

    /// Starts three members of MongoDB.
    pub fn mongodb() -> Self {
        Self::MongoDb(ReplicaSet::start().unwrap())
    }

    /// Returns a URL that changes no time limit.
    pub fn url(&self) -> String {
        match self {
            Self::Redis(node) => node.url(),
            Self::Table(server) => format!("{}?scope=lease", server.url()),
            Self::MongoDb(set) => set.url(),
        }
    }

    /// Takes the server away, calls `meanwhile`, and returns when the server is back.
    pub fn interrupt(&mut self, meanwhile: impl FnOnce()) {
        match self {
            Self::Redis(node) => {
                node.terminate().unwrap();
                meanwhile();
                thread::sleep(RESTART_TIME);
                node.restart().unwrap();
            }
            Self::Table(server) => {
                server.terminate().unwrap();
                meanwhile();
                thread::sleep(RESTART_TIME);
                server.restart().unwrap();
            }
            Self::MongoDb(set) => {
                set.kill_primary().unwrap();
                meanwhile();
                eventually("a new primary", || set.has_primary());
            }
        }
    }
}

fn default_postgres() -> Postgres {
    Postgres::start(&["fsync=on", "max_connections=100"]).unwrap()
}

/// A server on which a client loses its lock, but only after its work has ended.
#[derive(Debug)]
pub enum LateLoss {
    /// Stays away until the lease has run out.
    Etcd(EtcdCluster),
    /// Unlocks, but the connection closes before the reply arrives.
    Postgres(Proxy, Postgres),
    /// Like [`Self::Postgres`].
    MariaDb(Proxy, MySql),
}

impl LateLoss {
    /// Starts one member of etcd.
    pub fn etcd() -> Self {
        Self::Etcd(EtcdCluster::start(1, &[]).unwrap())
    }

    /// Starts PostgreSQL behind a proxy.
    pub fn postgres() -> Self {
        let server = default_postgres();
        Self::Postgres(Proxy::in_front_of(server.port()).unwrap(), server)
    }

    /// Starts MariaDB behind a proxy, and without TLS, which would hide the unlock.
    pub fn mariadb() -> Self {
        let server = MySql::start_with(Flavour::MariaDb, Encryption::Off, &[]).unwrap();
        Self::MariaDb(Proxy::in_front_of(server.port()).unwrap(), server)
    }

    /// Returns a URL without options.
    pub fn url(&self) -> String {
        match self {
            Self::Etcd(cluster) => cluster.url(),
            Self::Postgres(proxy, server) => proxied_url(&server.url(), server.port(), proxy),
            Self::MariaDb(proxy, server) => proxied_url(&server.url(), server.port(), proxy),
        }
    }

    /// Calls `end_work` while the only client still has its lock. Returns when that is lost, and the server answers.
    pub fn lose_lock_after(&mut self, end_work: impl FnOnce()) {
        match self {
            Self::Etcd(cluster) => {
                // A job tries to record its end for a lease, so the server has a third of one to start.
                cluster.kill(0).unwrap();
                thread::sleep(ETCD_LEASE / 3);
                end_work();
                thread::sleep(ETCD_LEASE * 2 / 3);
                cluster.restart(0).unwrap();
            }
            Self::Postgres(proxy, _) => lose_reply_to("pg_advisory_unlock", proxy, end_work),
            Self::MariaDb(proxy, _) => lose_reply_to("RELEASE_LOCK", proxy, end_work),
        }
    }
}

fn proxied_url(url: &str, port: u16, proxy: &Proxy) -> String {
    url.replace(&format!(":{port}/"), &format!(":{}/", proxy.port()))
}

fn lose_reply_to(unlock: &str, proxy: &Proxy, end_work: impl FnOnce()) {
    let lost_before = proxy.lost_replies();
    proxy.lose_reply(unlock, 0);
    end_work();
    eventually("the reply to the unlock is lost", || proxy.lost_replies() > lost_before);
}

/// A Redis that hangs once: after it has stored the start of a job, and before the client has the reply.
#[derive(Debug)]
pub struct HangingRedis {
    proxy: Proxy,
    has_recovered: Arc<AtomicBool>,
}

impl HangingRedis {
    /// Starts the server.
    pub fn start() -> Self {
        let node = Node::start(&[]).unwrap();
        let port = node.port();
        let node = Arc::new(Mutex::new(node));
        let has_recovered = Arc::new(AtomicBool::new(false));
        let shared = has_recovered.clone();
        let proxy = Proxy::rewriting(port, unframed, move || hang_after_start(node.clone(), shared.clone())).unwrap();
        Self { proxy, has_recovered }
    }

    /// Returns a URL without options.
    pub fn url(&self) -> String {
        redis_url(&self.proxy)
    }

    /// Returns whether the server has hung, and answers again.
    pub fn has_recovered(&self) -> bool {
        self.has_recovered.load(Ordering::SeqCst)
    }
}

fn hang_after_start(node: Arc<Mutex<Node>>, has_recovered: Arc<AtomicBool>) -> impl FnMut(Traffic<'_>, Client<'_>) {
    let mut is_storing = false;
    move |traffic, _| match traffic {
        Traffic::Request(request) => is_storing = shows_start(request),
        // An error, such as that for an unknown script, has stored nothing.
        Traffic::Reply(reply) if is_storing && !reply.starts_with(b"-") => {
            let mut node = node.lock().unwrap();
            if !has_recovered.load(Ordering::SeqCst) {
                node.freeze().unwrap();
                thread::sleep(HANG_TIME);
                node.thaw().unwrap();
                has_recovered.store(true, Ordering::SeqCst);
            }
        }
        _ => {}
    }
}

/// A Redis that loses its data while clients watch a running job.
#[derive(Debug)]
pub struct ForgetfulRedis {
    proxy: Proxy,
    node: Node,
    watchers: Arc<AtomicUsize>,
}

impl ForgetfulRedis {
    /// Starts the server.
    pub fn start() -> Self {
        let node = Node::start(&[]).unwrap();
        let watchers = Arc::new(AtomicUsize::new(0));
        let shared = watchers.clone();
        let proxy = Proxy::rewriting(node.port(), unframed, move || count_watcher(shared.clone())).unwrap();
        Self { proxy, node, watchers }
    }

    /// Returns a URL without options.
    pub fn url(&self) -> String {
        redis_url(&self.proxy)
    }

    /// Waits until this many clients have seen the start of a job, and then restarts the server without its data.
    pub fn restart_once_watched_by(&mut self, clients: usize) {
        eventually("the waiters see the start", || self.watchers.load(Ordering::SeqCst) >= clients);
        self.node.restart().unwrap();
    }
}

fn count_watcher(watchers: Arc<AtomicUsize>) -> impl FnMut(Traffic<'_>, Client<'_>) {
    let mut reads = 0;
    move |traffic, _| {
        if matches!(traffic, Traffic::Reply(reply) if shows_start(reply)) {
            reads += 1;
            // Only the second read proves that the client has dealt with the first.
            if reads == 2 {
                watchers.fetch_add(1, Ordering::SeqCst);
            }
        }
    }
}

/// Returns whether a message contains the record of a run that has not ended.
fn shows_start(message: &[u8]) -> bool {
    String::from_utf8_lossy(message).contains("running pid ")
}

fn redis_url(proxy: &Proxy) -> String {
    format!("redis://127.0.0.1:{}", proxy.port())
}
