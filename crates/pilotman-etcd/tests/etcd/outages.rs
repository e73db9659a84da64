//! Tests a silent link, a slow link, and a restart.

use std::time::Duration;

use pilotman_core::{Locks, LossReason, Primitive, Release};
use pilotman_etcd::URL_FORMAT;
use pilotman_testkit::proxy::{Flow, Proxy};

use crate::common::*;

fn open_through(proxy: &Proxy, options: &str) -> Locks {
    let (backend, options) = URL_FORMAT.open(&format!("etcd://127.0.0.1:{}/app?{options}", proxy.port())).unwrap();
    Locks::builder_shared(backend).options(options).build()
}

#[tokio::test(flavor = "multi_thread")]
async fn holder_with_a_long_timeout_leaves_a_silent_connection_in_real_time() {
    let Some(cluster) = start(1, &[]) else { return };
    let proxy = Proxy::in_front_of(cluster.ports()[0]).unwrap();
    let guard = take(&open_through(&proxy, "lease=4s&operation-timeout=60s").mutex("a")).await;
    proxy.stall_existing();
    renewals(&guard, 1).await;
    guard.finish().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn distant_member_is_not_taken_for_a_silent_one_in_real_time() {
    let Some(cluster) = start(1, &[]) else { return };
    let proxy = Proxy::in_front_of(cluster.ports()[0]).unwrap();
    proxy.delay(Duration::from_millis(250), Duration::from_millis(250));
    take(&open_through(&proxy, "operation-timeout=1200ms").mutex("a")).await.finish().await.unwrap();
    assert_eq!(proxy.connections(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn release_frees_the_lock_without_any_answer() {
    let Some(cluster) = start(1, &[]) else { return };
    let proxy = Proxy::in_front_of(cluster.ports()[0]).unwrap();
    let guard = take(&open_through(&proxy, "lease=1h&operation-timeout=10m").mutex("a")).await;
    proxy.replies(Flow::Hold);
    let release = tokio::spawn(guard.finish());
    wait_for_keys(&cluster, "/app/a/", 0);
    proxy.pass().unwrap();
    release.await.unwrap().unwrap();
    assert_eq!(leases(&cluster), [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn release_during_a_pause_neither_fakes_nor_hides_a_loss() {
    let Some(mut cluster) = start(1, &[]) else { return };
    let locks = open(&cluster);
    let kept = take(&locks.mutex("kept").lease(LONG_LEASE)).await;
    let lost = take(&locks.mutex("lost").lease(LONG_LEASE)).await;
    run(&cluster, &["del", "--prefix", "/app/lost/"]);
    cluster.freeze(0).unwrap();
    let kept = tokio::spawn(kept.release());
    let lost = tokio::spawn(lost.release());
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.thaw(0).unwrap();
    assert_eq!(kept.await.unwrap().unwrap(), Release::Released);
    assert_eq!(lost.await.unwrap().unwrap(), Release::AlreadyLost(LossReason::Gone));
}

/// A restart gives the lease its full time again.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: a whole lease"]
async fn release_that_failed_in_a_long_outage_is_made_up_for() {
    let Some(mut cluster) = start(1, &[]) else { return };
    let locks = open(&cluster);
    let lease = Duration::from_secs(30);
    let guard = take(&locks.mutex("a").lease(lease)).await;
    cluster.kill(0).unwrap();
    guard.release().await.unwrap_err();
    // The engine repeats a release for one lease.
    tokio::time::sleep(lease + Duration::from_secs(5)).await;
    cluster.restart(0).unwrap();
    assert_eq!(keys(&cluster, "/app/a/").len(), 1);
    assert_eq!(locks.inspect("a", Primitive::Mutex).await.unwrap().holders, []);
}
