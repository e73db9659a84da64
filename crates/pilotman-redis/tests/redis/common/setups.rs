//! Servers and clients as users have them: with default settings, the documented rights, or a full cache.

use std::sync::Arc;

use pilotman_core::clock::ManualClock;
use pilotman_core::{JobOutcome, Locks, Result};
use pilotman_redis::{RedisBackend, RedisNode};
use pilotman_testkit::servers::redis::{Node, ServerVersion};

/// Runs a test with each item at the same time. Each has a thread of its own, because controlling a server blocks.
pub(crate) fn on_each<T: std::fmt::Debug + Send>(items: impl IntoIterator<Item = T>, test: impl AsyncFn(T) + Sync) {
    let run = |item| {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        runtime.block_on(test(item));
    };
    std::thread::scope(|scope| {
        for item in items {
            std::thread::Builder::new().name(format!("{item:?}")).spawn_scoped(scope, || run(item)).unwrap();
        }
    });
}

pub(crate) fn on_each_version(test: impl AsyncFn(ServerVersion) + Sync) {
    on_each(ServerVersion::available(), test);
}

/// Returns locks with default settings.
pub(crate) fn plain(node: RedisNode) -> Locks {
    Locks::new(RedisBackend::new(node).unwrap())
}

/// Returns locks whose clock only the test moves. A pause then never ends, so a grant proves that there was none.
pub(crate) fn unpaused(node: RedisNode) -> (Locks, Arc<ManualClock>) {
    let clock = ManualClock::new();
    (Locks::builder(RedisBackend::new(node).unwrap()).clock(clock.clone()).build(), clock)
}

pub(crate) fn plain_at(url: &str) -> Locks {
    plain(RedisNode::from_url(url).unwrap())
}

/// The rights that the backend's page lists for locks. They lack `INFO`.
const DOCUMENTED_RIGHTS: &str =
    "~* resetchannels &* +@read +@write +@scripting +@connection +@pubsub +time -flushall -flushdb";

/// Returns the arguments of a server that has the user of [`without_info`], also after a restart.
pub(crate) fn user_without_info() -> Vec<&'static str> {
    ["--user", "locks", "on", ">word", "+cluster|slots"].into_iter().chain(DOCUMENTED_RIGHTS.split(' ')).collect()
}

pub(crate) fn without_info(node: RedisNode) -> RedisNode {
    node.username("locks").password("word")
}

/// Returns the arguments of a small cache with this eviction policy.
pub(crate) fn cache(policy: &str) -> [&str; 4] {
    ["--maxmemory", "8mb", "--maxmemory-policy", policy]
}

/// Writes this many values of 10 kB, which expire in an hour. A [`cache`] has room for about 600.
pub(crate) fn fill(node: &Node, name: &str, count: usize) {
    let mut client = node.connect().unwrap();
    let value = "x".repeat(10_000);
    for nth in 0..count {
        client.call(&["SET", &format!("cached:{name}:{nth}"), &value, "EX", "3600"]).unwrap();
    }
}

/// Runs a tick of the job `report`. Returns whether the work ran.
pub(crate) async fn runs_tick(locks: &Locks, tick: &str) -> Result<bool> {
    let outcome = locks.mutex("report").job().tick(tick).run(|_| async {}).await?;
    Ok(matches!(outcome, JobOutcome::Ran(_)))
}
