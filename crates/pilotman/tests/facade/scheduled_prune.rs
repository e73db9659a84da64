//! Tests that pruning spares schedules, intervals and ticks, on each implementation of it. The command's tests cover
//! files.
//!
//! This is no case of the conformance suite, which other people's backends must keep passing.

use std::time::Duration;

use pilotman::{Job, Locks};
use pilotman_core::unstable::JobExt;
use pilotman_testkit::wait::until_async;

use crate::server::{Server, with_options};

/// Runs more ticks than a record holds, and returns how many of them were not skipped.
async fn backfill(locks: &Locks) -> usize {
    let mut count = 0;
    for tick in 0..20 {
        let outcome = locks.mutex("backfill").job().tick(tick.to_string()).run(async |_| ()).await.unwrap();
        count += usize::from(!outcome.is_skipped());
    }
    count
}

async fn check(locks: Locks) {
    assert_eq!(backfill(&locks).await, 20);
    let hourly = locks.mutex("hourly").job().at_least(Duration::from_secs(3600));
    let scheduled = locks.mutex("scheduled").job().schedule("@yearly".parse().unwrap());
    let retired = locks.mutex("retired").job().schedule("@yearly".parse().unwrap());
    for job in [&hourly, &scheduled, &retired] {
        assert!(!job.run(async |_| ()).await.unwrap().is_skipped());
    }
    assert!(retired.retire().await.unwrap());
    let has_record = async |job: &Job| job.status().await.unwrap().last_run.is_some();
    // A server's clock may count whole seconds. Once the later record is old enough, so are the others.
    until_async("the retired job is pruned", async || {
        locks.prune(Duration::ZERO).await.unwrap();
        !has_record(&retired).await
    })
    .await;
    assert!(has_record(&scheduled).await);
    assert!(hourly.run(async |_| ()).await.unwrap().is_skipped(), "the job ran twice in its interval");
    assert_eq!(backfill(&locks).await, 0, "a tick ran twice");
}

/// A line has the backend's feature, the test's name, and a server or a namespace that no other test uses.
macro_rules! backends {
    ($($feature:literal $name:ident: $server:expr;)*) => {$(
        #[cfg(feature = $feature)]
        #[tokio::test(flavor = "multi_thread")]
        async fn $name() {
            let Some(server) = $server else { return };
            // The tests run beside others, which can delay any answer.
            let url = with_options(&server.url(&server.ports), "operation-timeout=20s");
            Box::pin(check(Locks::open(&url).unwrap())).await;
        }
    )*};
}

backends! {
    "azure" azure: Server::shared("azurite", "prefix={unique}/");
    "etcd" etcd: Server::etcd();
    "mysql" mariadb: Server::shared("mariadb", "prefix={unique}");
    "postgres" postgres_table: Server::shared("postgres", "scope=lease&lock-table=public.{unique}");
    "redis" redis: Server::redis();
    "redis" redlock: Server::quorum();
    "zookeeper" zookeeper: Server::shared("zookeeper", "directory=/{unique}");
}

#[cfg(feature = "memory")]
#[tokio::test]
async fn memory() {
    Box::pin(check(Locks::memory())).await;
}
