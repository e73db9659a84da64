//! Starts Redis and Valkey in each topology. Most tests share servers; fault tests start their own.

mod clock;
mod cluster;
mod node;
mod replicated;
mod resp;
mod sentinels;
mod tls;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use tempfile::TempDir;

pub use cluster::{Cluster, SLOTS};
pub use node::Node;
pub use replicated::Replicated;
pub use resp::{Client, Reply};
pub use sentinels::{SERVICE, Sentinels};
pub use tls::{ADMIN_PASSWORD, ADMIN_SOCKET, LOCKER, LOCKER_PASSWORD, Tls};

use super::{Scratch, ServerKind, Started};
use crate::needs::{Package, Program};
use node::{STARTUP_TIMEOUT, Setup};

/// The server from Debian's package.
const REDIS: Program = Program { command: "redis-server", package: Package::Debian("redis-server"), also_in: &[] };
const OLDEST_REDIS: Program = Program::of_conda("redis-server=6.2", "redis-server-6.2/bin/redis-server");
const NEWEST_REDIS: Program = Program::of_conda("redis-server=8", "redis-server-8/bin/redis-server");
const NEWEST_VALKEY: Program = Program::of_conda("valkey-server=9", "valkey-server-9/bin/valkey-server");

/// A version that a test can start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServerVersion {
    /// Debian's Redis.
    Debian,
    /// The oldest Redis that the tests support, 6.2.
    OldestRedis,
    /// The newest Redis that the tests support.
    NewestRedis,
    /// The newest Valkey that the tests support.
    NewestValkey,
}

impl ServerVersion {
    /// Returns all versions whose tests are not skipped.
    pub fn available() -> Vec<Self> {
        let is_available = |version: &Self| match version {
            Self::Debian => true,
            Self::OldestRedis => super::is_available(OLDEST.name),
            Self::NewestRedis => super::is_available(NEWEST.name),
            Self::NewestValkey => super::is_available(VALKEY.name),
        };
        let all = [Self::OldestRedis, Self::Debian, Self::NewestRedis, Self::NewestValkey];
        all.into_iter().filter(is_available).collect()
    }

    fn setup(self, extra: &[&str]) -> io::Result<Setup> {
        let server = match self {
            Self::Debian => &REDIS,
            Self::OldestRedis => &OLDEST_REDIS,
            Self::NewestRedis => &NEWEST_REDIS,
            Self::NewestValkey => &NEWEST_VALKEY,
        };
        Ok(Setup::new(program(server)?).args(extra.iter().copied()))
    }
}

pub(super) const DEFAULT: ServerKind =
    ServerKind { name: "redis", about: "Redis 7.0, one node", programs: &[REDIS], start: start_one };
pub(super) const TLS: ServerKind =
    ServerKind { name: "redis-tls", about: "Redis 7.0 with TLS and users", programs: &[REDIS], start: tls::start };
pub(super) const SENTINEL: ServerKind = ServerKind {
    name: "redis-sentinel",
    about: "Redis 7.0, a primary, a replica and three sentinels",
    programs: &[REDIS],
    start: sentinels::start,
};
pub(super) const CLUSTER: ServerKind = ServerKind {
    name: "redis-cluster",
    about: "Redis 7.0, a cluster of three primaries",
    programs: &[REDIS],
    start: cluster::start,
};
pub(super) const OLDEST: ServerKind = ServerKind {
    name: "redis-oldest",
    about: "Redis 6.2, one node",
    programs: &[OLDEST_REDIS],
    start: |scratch| start_node(scratch, &OLDEST_REDIS),
};
pub(super) const NEWEST: ServerKind = ServerKind {
    name: "redis-newest",
    about: "the newest Redis 8, one node",
    programs: &[NEWEST_REDIS],
    start: |scratch| start_node(scratch, &NEWEST_REDIS),
};
pub(super) const VALKEY: ServerKind = ServerKind {
    name: "valkey-newest",
    about: "the newest Valkey 9, one node",
    programs: &[NEWEST_VALKEY],
    start: |scratch| start_node(scratch, &NEWEST_VALKEY),
};

pub(super) const QUORUM: ServerKind = ServerKind {
    name: "redlock",
    about: "Redis 7.0, five independent nodes",
    programs: &[REDIS],
    start: |scratch| {
        let mut started = Started { urls: Vec::new(), processes: Vec::new() };
        for number in 0..5 {
            let directory = scratch.path().join(number.to_string());
            let node = Node::launch(Setup::new(scratch.program(&REDIS)?), &directory, None)?;
            started.urls.push(node.url());
            started.processes.push(node.into_process());
        }
        Ok(started)
    },
};

fn start_one(scratch: &Scratch) -> io::Result<Started> {
    start_node(scratch, &REDIS)
}

fn start_node(scratch: &Scratch, program: &Program) -> io::Result<Started> {
    let node = Node::launch(Setup::new(scratch.program(program)?), scratch.path(), None)?;
    Ok(Started { urls: vec![node.url()], processes: vec![node.into_process()] })
}

/// Creates a directory for servers that a test owns.
fn temp_dir() -> io::Result<Arc<TempDir>> {
    super::temp_dir("redis")
}

fn program(program: &Program) -> io::Result<PathBuf> {
    super::program(program)
}

/// Repeats a check until it succeeds. After a timeout, the error contains `what` and the last check's result.
fn eventually(what: &str, mut check: impl FnMut() -> io::Result<bool>) -> io::Result<()> {
    let start = Instant::now();
    loop {
        let result = check();
        if let Ok(true) = result {
            return Ok(());
        }
        if start.elapsed() > STARTUP_TIMEOUT {
            let last = result.err().map_or_else(|| "the check returned false".to_owned(), |error| error.to_string());
            return Err(io::Error::new(
                io::ErrorKind::TimedOut,
                format!("timed out after {STARTUP_TIMEOUT:?} waiting until {what}: {last}"),
            ));
        }
        thread::sleep(Duration::from_millis(10));
    }
}

/// Returns whether a replica is connected to its primary and has finished its initial sync.
fn is_synced(replica: &Node) -> io::Result<bool> {
    Ok(replica.info("role")? == "slave" && replica.info("master_link_status")? == "up")
}
