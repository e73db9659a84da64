//! Test helpers for creating clients and nodes, and for waiting on conditions.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use pilotman_core::{Guard, Lock, Locks, Result};
use pilotman_testkit::servers::shared;
pub(crate) use pilotman_testkit::wait::until_send as eventually;
use pilotman_zookeeper::zookeeper_client::{Acls, Client, CreateMode, Error};
use pilotman_zookeeper::{ZooKeeper, ZooKeeperBackend};

/// The time limit for a wait in a test. No successful step takes this long.
pub(crate) const WAIT_LIMIT: Duration = Duration::from_secs(60);

pub(crate) const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// The port of the server that all tests share.
pub(crate) fn zookeeper() -> u16 {
    shared(&pilotman_testkit::servers::zookeeper::selected()).unwrap().ports()[0]
}

/// Returns a unique name.
pub(crate) fn unique(name: &str) -> String {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default().as_nanos();
    format!("{name}-{now:x}-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed))
}

/// Returns options for this port. The 9 s session timeout is long enough for a busy machine.
pub(crate) fn options(port: u16) -> ZooKeeper {
    let zookeeper = ZooKeeper::host(format!("127.0.0.1:{port}")).unwrap();
    zookeeper.session_timeout(ms(9000)).connect_timeout(ms(20_000))
}

/// Creates a `Locks` for the server on this port.
pub(crate) fn locks(port: u16) -> Locks {
    locks_with(options(port))
}

/// Creates a `Locks` with these options.
pub(crate) fn locks_with(zookeeper: ZooKeeper) -> Locks {
    pilotman_testkit::locks!(ZooKeeperBackend::new(zookeeper).unwrap())
}

/// Returns a plain `zookeeper_client` client, which bypasses the backend. Its session timeout is long.
pub(crate) async fn client(port: u16) -> Client {
    let connector = Client::connector().with_session_timeout(ms(30_000));
    connector.connect(&format!("127.0.0.1:{port}")).await.expect("the server answers")
}

/// Returns the sorted children of a node, or none if it doesn't exist.
pub(crate) async fn children(client: &Client, path: &str) -> Vec<String> {
    match client.list_children(path).await {
        Ok(mut children) => {
            children.sort();
            children
        }
        Err(Error::NoNode) => Vec::new(),
        Err(error) => panic!("{path}: {error}"),
    }
}

/// Creates a persistent node.
pub(crate) async fn create_node(client: &Client, path: &str) {
    client.create(path, b"", &CreateMode::Persistent.with_acls(Acls::anyone_all())).await.unwrap();
}

/// Waits until the node has `count` children.
pub(crate) async fn wait_for_queue(client: &Client, path: &str, count: usize) {
    eventually("the queue reaches the expected length", || async { children(client, path).await.len() == count }).await;
}

/// Spawns a waiter, which returns its guard and the time of the grant.
pub(crate) fn waiter(lock: &Lock) -> tokio::task::JoinHandle<Result<(Guard, Instant)>> {
    let lock = lock.clone();
    tokio::spawn(async move { lock.acquire().await.map(|guard| (guard, Instant::now())) })
}

/// Waits until the waiter has the lock.
pub(crate) async fn wait_for_grant(waiter: tokio::task::JoinHandle<Result<(Guard, Instant)>>) -> (Guard, Instant) {
    tokio::time::timeout(WAIT_LIMIT, waiter)
        .await
        .expect("the waiter should get the lock in time")
        .expect("the waiter should not panic")
        .expect("the acquire should succeed")
}

/// Splits a proxy's traffic into packets. Each starts with four bytes for the length of the rest. A request continues
/// with its id and its opcode. A reply continues with the request's id, an 8-byte transaction id and an error code.
pub(crate) fn packet_length(bytes: &[u8]) -> Option<usize> {
    let length = u32::from_be_bytes(*bytes.first_chunk()?) as usize;
    // A larger "length" is really the text of a four-letter command, or of its answer.
    Some(if length < 1 << 24 { 4 + length } else { bytes.len() })
}

/// Returns whether this packet is a request with this opcode.
pub(crate) fn has_opcode(request: &[u8], opcode: i32) -> bool {
    request.get(8..12) == Some(&opcode.to_be_bytes())
}
