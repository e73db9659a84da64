//! Tests that many fenced acquires at once need few commits.

use pilotman_core::{FencedGuard, Locks};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::servers::postgres::{PgBouncer, Pooling, Postgres as Cluster};
use tokio::task::JoinSet;

use crate::batches::warm_client;
use crate::common::{TIMEOUT, client, locks, ms, options_for_port, value, within};

const BURST_SIZE: usize = 100;

/// Waits until the sequence lags behind the server's clock, and then acquires many locks at once.
async fn burst_after_a_quiet_second(locks: &Locks) -> Vec<FencedGuard> {
    tokio::time::sleep(ms(1100)).await;
    let mut tasks = JoinSet::new();
    for nth in 0..BURST_SIZE {
        let fenced = locks.mutex(format!("invoice:{nth}")).fenced().unwrap();
        tasks.spawn(async move { fenced.acquire().await.unwrap() });
    }
    within("the burst", TIMEOUT, tasks.join_all()).await
}

async fn assert_few_commits(server: &Cluster, locks: &Locks) {
    let admin = client(server.port()).await;
    // Each transaction that writes gets an id.
    let next_id = async || value(&admin, "select txid_snapshot_xmax(txid_current_snapshot())").await.unwrap();
    locks.mutex("first").fenced().unwrap().acquire().await.unwrap().release().await.unwrap();
    // The size of the first batch varies.
    for _ in 0..3 {
        let before: u64 = next_id().await.parse().unwrap();
        let guards = burst_after_a_quiet_second(locks).await;
        let commits = next_id().await.parse::<u64>().unwrap() - before;
        assert!((1..=15).contains(&commits), "{commits} commits");
        for guard in guards {
            guard.release().await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn burst_of_fenced_mutexes_makes_few_commits() {
    keep_defaults();
    let server = Cluster::start(&["autovacuum=off"]).unwrap();
    assert_few_commits(&server, &locks(options_for_port(server.port()))).await;
}

/// Behind a pooler, each attempt has a statement of its own, and each token needs a raise.
#[tokio::test]
async fn burst_behind_a_pooler_makes_few_commits() {
    let server = Cluster::start(&["autovacuum=off"]).unwrap();
    let pooler = PgBouncer::start(Pooling::Session, &server).unwrap();
    let locks = warm_client(options_for_port(pooler.port()).trust_pooler(true)).await;
    assert_few_commits(&server, &locks).await;
}

/// A commit for each attempt of a full batch would take 6.4 s, and the default heartbeat is 5 s.
#[tokio::test]
async fn bystander_keeps_its_lock_through_a_burst_with_slow_commits() {
    let server = Cluster::start(&["fsync=on", "commit_siblings=0", "commit_delay=100000"]).unwrap();
    let locks = warm_client(options_for_port(server.port())).await;
    let bystander = locks.mutex("bystander").acquire().await.unwrap();
    let _guards = burst_after_a_quiet_second(&locks).await;
    bystander.finish().await.unwrap();
}
