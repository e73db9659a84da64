//! A client waits for more names than it has slots for attempts.

use std::time::Duration;

use pilotman_testkit::{unique, wait};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use crate::server::Server;

const NAMES: usize = 200;
/// Shorter than the operation timeout and the waiters' longest pause, so neither frees a slot in time.
const FREE_LOCK_LIMIT: Duration = Duration::from_secs(10);

/// The rival keeps its locks until the end, so a slot that covered a wait for it would never become free.
pub(crate) fn free_locks_are_granted(server: &Server) {
    let [rival, locks] = [(); 2].map(|()| server.open(&server.ports, "operation-timeout=60s"));
    let prefix = unique();
    let names = || (0..NAMES).map(|number| format!("{prefix}-{number}"));
    let take = async |name: &str| {
        locks.mutex(format!("{prefix}-{name}")).acquire_timeout(FREE_LOCK_LIMIT).await.expect("the lock is free")
    };
    Runtime::new().unwrap().block_on(async {
        let held = wait::with_timeout("the rival has its locks", rival.acquire_all(names())).await.unwrap();
        let first = take("first").await;
        let mut waiters = JoinSet::new();
        for name in names() {
            let mutex = locks.mutex(name).retry(wait::LIMIT);
            waiters.spawn(async move { mutex.acquire().await });
        }
        // The first round queues behind the waiters' first attempts. The later ones meet their waits and pauses.
        for round in 0..4 {
            tokio::time::sleep(Duration::from_millis(250)).await;
            let outer = take(&format!("outer-{round}")).await;
            take(&format!("inner-{round}")).await.finish().await.unwrap();
            outer.finish().await.unwrap();
        }
        first.finish().await.unwrap();
        let ended = waiters.try_join_next();
        assert!(ended.is_none(), "a wait ended while the rival held its lock: {ended:?}");

        waiters.shutdown().await;
        locks.close().await;
        held.finish().await.unwrap();
        rival.close().await;
    });
}
