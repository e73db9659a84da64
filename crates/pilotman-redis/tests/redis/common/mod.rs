//! Helpers for tests that start their own servers.

pub(crate) mod gate;
pub(crate) mod layouts;
pub(crate) mod setups;

use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use pilotman_core::backend::{Backend, NewRecord, RecordKey, RecordKind, RecordVersion};
use pilotman_core::{Error, ErrorKind, Guard, Held, HoldState, Lock, LockOptions, Locks, Name, Result};
use pilotman_redis::{RedisBackend, RedisNode};
use pilotman_testkit::servers::redis::{Node, Reply};
pub(crate) use pilotman_testkit::wait::{until_within as eventually, within};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

/// A generous time limit, which only a failing test should reach.
pub(crate) const LONG: Duration = Duration::from_secs(30);

/// The time limit for immediate effects on a busy machine. It is below 10 s, so a test can't pass merely because a 30 s
/// lease was renewed or a dead waiter's grant expired: both take 10 s.
pub(crate) const SHORT_TIMEOUT: Duration = Duration::from_secs(8);

/// A lease that is long enough to survive the stalls of a busy machine.
pub(crate) const SAFE_LEASE: Duration = Duration::from_secs(9);

/// The value of another library's lock.
pub(crate) const THEIRS: &str = "fedcba9876543210fedcba9876543210";

pub(crate) const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Returns the options for the server or proxy on this port.
pub(crate) fn at(port: u16) -> RedisNode {
    RedisNode::endpoint(format!("127.0.0.1:{port}")).unwrap()
}

/// Returns the options for the cluster with a node on this port.
pub(crate) fn cluster_at(port: u16) -> RedisNode {
    RedisNode::cluster([format!("127.0.0.1:{port}")]).unwrap()
}

/// Returns the options for a primary and its replicas.
pub(crate) fn replica_set(ports: &[u16]) -> RedisNode {
    RedisNode::endpoints(ports.iter().map(|port| format!("127.0.0.1:{port}"))).unwrap()
}

/// Returns locks with a separate backend, like those of another process.
pub(crate) fn locks(node: RedisNode) -> Locks {
    pilotman_testkit::locks!(RedisBackend::new(node).unwrap())
}

pub(crate) fn locks_at(port: u16) -> Locks {
    locks(at(port))
}

/// Spawns a task that waits for the lock.
pub(crate) fn waiter(lock: &Lock) -> JoinHandle<Result<Guard>> {
    let lock = lock.clone();
    tokio::spawn(async move { lock.acquire().await })
}

/// Starts a waiter that retries if a short lease expires before the grant arrives.
pub(crate) fn retrying_waiter(lock: &Lock) -> JoinHandle<Result<Guard>> {
    let lock = lock.clone();
    tokio::spawn(async move {
        let start = Instant::now();
        loop {
            match lock.acquire().await {
                Err(error) if error.is_retryable() && start.elapsed() < LONG => {}
                outcome => return outcome,
            }
        }
    })
}

/// Returns the waiter's guard. Panics if the wait fails or exceeds `limit`.
#[track_caller]
pub(crate) fn granted(
    expectation: &'static str,
    limit: Duration,
    waiter: JoinHandle<Result<Guard>>,
) -> impl Future<Output = Guard> {
    let ended = within(expectation, limit, waiter);
    async move {
        match ended.await.unwrap() {
            Ok(guard) => guard,
            Err(error) => panic!("{expectation}: {error}"),
        }
    }
}

/// Re-runs a heavy test in a child process. Returns `true` in the child, which should then run the test body. All locks
/// of a process share an I/O thread, so the load would delay other tests.
pub(crate) fn run_isolated(module: &str, test: &str) -> bool {
    const CHILD_VARIABLE: &str = "PILOTMAN_TEST_APART";
    if std::env::var_os(CHILD_VARIABLE).is_some() {
        return true;
    }
    let name = format!("{}::{test}", module.split_once("::").expect("tests are in modules").1);
    let mut command = std::process::Command::new(std::env::current_exe().unwrap());
    let output = command
        .args([&*name, "--exact", "--include-ignored", "--nocapture"])
        .env(CHILD_VARIABLE, "1")
        .output()
        .unwrap();
    let (out, errors) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success() && out.contains("1 passed"), "{out}{errors}");
    println!("{out}");
    false
}

pub(crate) fn get(node: &Node, key: &str) -> Option<String> {
    node.cli(&["GET", key]).unwrap().text().map(str::to_owned)
}

/// Waits until the queue of a mutex has `count` entries.
pub(crate) async fn queued(node: &Node, name: &str, count: i64) {
    let key = format!("pilotman:queue:mutex:{{{name}}}");
    eventually("all waiters are queued", LONG, || node.cli(&["ZCARD", &key]).unwrap() == Reply::Integer(count)).await;
}

/// Waits until `count` processes are subscribed.
pub(crate) async fn listening(node: &Node, count: usize) {
    let channels = ["PUBSUB", "CHANNELS", "pilotman:push:*"];
    eventually("all processes are subscribed", LONG, || node.cli(&channels).unwrap().items().len() == count).await;
}

/// Returns the keys that belong to locks.
pub(crate) fn keys(node: &Node) -> Vec<String> {
    let all = node.cli(&["KEYS", "*"]).unwrap();
    let is_permanent = |key: &str| {
        ["pilotman:token", "pilotman:mark", "pilotman:confirm", "pilotman:quorum"].contains(&key)
            || key.starts_with("pilotman:quorum:token:")
    };
    all.items().iter().filter_map(Reply::text).filter(|key| !is_permanent(key)).map(str::to_owned).collect()
}

/// Waits until the node has no keys that belong to locks. Panics after `limit`.
#[track_caller]
pub(crate) fn nothing_left(node: &Node, limit: Duration) -> impl Future<Output = ()> {
    let caller = std::panic::Location::caller();
    async move {
        let start = Instant::now();
        while !keys(node).is_empty() {
            assert!(start.elapsed() < limit, "left behind: {:?} ({caller})", keys(node));
            tokio::time::sleep(ms(10)).await;
        }
    }
}

/// Returns whether a holder believes that it still holds the lock.
pub(crate) fn considers_held(held: &Held) -> bool {
    matches!(held.state(), HoldState::Held | HoldState::AtRisk)
}

/// Asserts that an error has this kind and text, gives advice, and contains no secret.
#[track_caller]
pub(crate) fn assert_error(error: &Error, kind: ErrorKind, words: &[&str]) {
    let shown = format!("{error} {error:?}");
    assert_eq!(error.kind(), kind, "{shown}");
    for word in words {
        assert!(shown.contains(word), "no '{word}' in: {shown}");
    }
    assert!(error.advice().is_some(), "no advice in: {shown}");
    assert!(!shown.contains("secret"), "a secret in: {shown}");
}

/// Returns whether a waiter fails or keeps waiting. A wrong grant must already be on its way.
pub(crate) async fn is_kept_out(waiter: JoinHandle<Result<Guard>>) -> bool {
    !tokio::time::timeout(ms(400), waiter).await.is_ok_and(|ended| ended.unwrap().is_ok())
}

/// A client that writes and reads the record of one job, without its lock.
pub(crate) struct Records {
    backend: Arc<dyn Backend>,
    key: RecordKey,
    _locks: Locks,
}

impl Records {
    pub(crate) fn new(backend: impl Backend) -> Self {
        let backend: Arc<dyn Backend> = Arc::new(backend);
        let locks = Locks::builder_shared(backend.clone()).options(LockOptions::default().operation_timeout(LONG));
        let key = RecordKey { name: Name::new("m").unwrap(), kind: RecordKind::Job };
        Self { backend, key, _locks: locks.runtime(Handle::current()).build() }
    }

    pub(crate) async fn write(&self, token: u64, value: &str) -> Result<bool> {
        let record = NewRecord { version: RecordVersion { token, revision: 0 }, value: value.to_owned(), keep: None };
        self.backend.extensions().records.unwrap().write(&self.key, &record).await
    }

    pub(crate) async fn read(&self) -> String {
        self.backend.extensions().records.unwrap().read(&self.key).await.unwrap().unwrap().value
    }
}
