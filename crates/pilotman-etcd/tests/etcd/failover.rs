//! Tests what the loss of a member costs: logins, connections and waits.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use pilotman_core::{ErrorKind, Locks};
use pilotman_etcd::{Etcd, URL_FORMAT};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::proxy::{Client, Cut, Proxy, Traffic, unframed};
use pilotman_testkit::servers::etcd::EtcdCluster;
use pilotman_testkit::wait;

use crate::access::{PASSWORD, start_with_login};
use crate::common::*;

fn start_three_with_login() -> Option<EtcdCluster> {
    let mut cluster = start(3, &["--bcrypt-cost=4"])?;
    cluster.require_login("app", PASSWORD, "/app/").unwrap();
    Some(cluster)
}

/// Returns locks on these ports, and the number of their logins.
fn open_counting(ports: &[u16]) -> (Locks, Arc<AtomicUsize>) {
    let logins = Arc::new(AtomicUsize::new(0));
    let counter = logins.clone();
    let password = move || {
        counter.fetch_add(1, SeqCst);
        Ok(PASSWORD.to_owned())
    };
    let etcd = Etcd::hosts(ports.iter().map(|port| format!("127.0.0.1:{port}"))).unwrap();
    (open_with(etcd.prefix("/app/").login_with("app", password).connect_timeout(Duration::from_secs(10))), logins)
}

#[tokio::test(flavor = "multi_thread")]
async fn new_leader_costs_no_login_and_no_connection() {
    let Some(cluster) = start_three_with_login() else { return };
    let proxy = Proxy::in_front_of(cluster.ports()[0]).unwrap();
    let (locks, logins) = open_counting(&[proxy.port()]);
    let mutex = locks.mutex("a").lease(LONG_LEASE);
    let guard = take(&mutex).await;
    let before = (logins.load(SeqCst), proxy.connections());

    cluster.move_leader((cluster.leader().unwrap() + 1) % 3).unwrap();
    cluster.leader().unwrap();
    guard.finish().await.unwrap();
    take(&mutex).await.finish().await.unwrap();
    assert_eq!((logins.load(SeqCst), proxy.connections()), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn next_member_accepts_the_token() {
    let Some(mut cluster) = start_three_with_login() else { return };
    let (locks, logins) = open_counting(&cluster.ports());
    let guard = take(&locks.mutex("a").lease(LONG_LEASE)).await;
    let before = logins.load(SeqCst);
    cluster.kill(0).unwrap();
    cluster.leader().unwrap();
    guard.finish().await.unwrap();
    assert_eq!(logins.load(SeqCst), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_login_is_not_repeated_on_other_members() {
    let Some(cluster) = start_with_login(&[]) else { return };
    let delay_login = |traffic: Traffic<'_>, _: Client<'_>| {
        if let Traffic::Request(bytes) = traffic
            && String::from_utf8_lossy(bytes).contains(PASSWORD)
        {
            // Longer than a host's head start.
            std::thread::sleep(Duration::from_millis(1500));
        }
    };
    let proxy = Proxy::rewriting(cluster.ports()[0], unframed, move || delay_login).unwrap();
    let (locks, logins) = open_counting(&[proxy.port(); 3]);
    locks.check().await.unwrap();
    assert_eq!(logins.load(SeqCst), 1);
}

/// A token names an entry of the Raft log, and a member waits for that entry before it answers.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: the failover time"]
async fn token_from_before_a_restore_is_given_up() {
    let Some(old) = start_with_login(&[]) else { return };
    let Some(restored) = start_with_login(&[]) else { return };
    for _ in 0..5 {
        run(&old, &["put", "newer", ""]);
    }
    let proxy = Proxy::in_front_of(old.ports()[0]).unwrap();
    let (locks, _) = open_counting(&[proxy.port()]);
    locks.check().await.unwrap();
    proxy.redirect(restored.ports()[0]);
    proxy.cut(Cut::Reset);
    wait::until_async("the client logs in again", async || locks.check().await.is_ok()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hung_member_behind_a_load_balancer_is_left_for_another() {
    let Some(mut cluster) = start_three_with_login() else { return };
    let leader = cluster.leader().unwrap();
    let follower = (leader + 1) % 3;
    cluster.freeze(follower).unwrap();
    let balancer = Proxy::in_front_of(cluster.ports()[follower]).unwrap();
    let (locks, _) = open_counting(&[balancer.port()]);
    let mutex = locks.mutex("a");
    let choose_next = async {
        wait::until("the client has reached the hung member", || balancer.request_bytes() > 0).await;
        balancer.redirect(cluster.ports()[leader]);
    };
    let (guard, ()) = tokio::join!(take(&mutex), choose_next);
    guard.finish().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: a cluster without a leader for longer than the timeouts"]
async fn new_wait_outlasts_a_slow_election_but_not_a_dead_cluster_in_real_time() {
    keep_defaults();
    let Some(mut cluster) = start_three_with_login() else { return };
    let url = format!("{}/app?user=app&password={PASSWORD}", cluster.url());
    cluster.freeze(0).unwrap();
    cluster.freeze(1).unwrap();
    let waiter = spawn_waiter(&open_url(&url).mutex("a"));
    assert_eq!(refusal(&open_url(&url)).await.kind(), ErrorKind::Unavailable);
    tokio::time::sleep(Duration::from_secs(2)).await;
    cluster.thaw(1).unwrap();
    granted(waiter).await.finish().await.unwrap();

    for member in 0..3 {
        cluster.kill(member).unwrap();
    }
    let waiter = spawn_waiter(&open_url(&url).mutex("a"));
    let error = wait::within("the wait fails", Duration::from_secs(3), waiter).await.unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
}

/// The follower goes on answering reads, so only the new term shows that its renewal is stuck at the old leader.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: a cluster, an election and three renewals"]
async fn busy_client_of_a_follower_renews_past_a_hung_leader_in_real_time() {
    keep_defaults();
    let Some(mut cluster) = start(3, &[]) else { return };
    let leader = cluster.leader().unwrap();
    let locks = open_url(&cluster.url_of(&[(leader + 1) % 3]));
    let guard = take(&locks.mutex("a").lease(Duration::from_secs(10))).await;
    renewals(&guard, 1).await;
    // Shortly before the next renewal.
    tokio::time::sleep(Duration::from_millis(2600)).await;
    cluster.freeze(leader).unwrap();
    let is_renewed = async || {
        guard.ensure_held().unwrap();
        locks.check().await.is_ok() && guard.renewals() >= 3
    };
    wait::until_async("the hold is renewed", is_renewed).await;
    guard.finish().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn release_goes_around_a_paused_member() {
    let Some(mut cluster) = start_three_with_login() else { return };
    let leader = cluster.leader().unwrap();
    let follower = (leader + 1) % 3;
    // With this timeout, the client doesn't leave the silent member.
    let options = format!("user=app&password={PASSWORD}&lease=1h&operation-timeout=10m");
    let (backend, options) =
        URL_FORMAT.open(&format!("{}/app?{options}", cluster.url_of(&[follower, leader]))).unwrap();
    let guard = take(&Locks::builder_shared(backend).options(options).build().mutex("a")).await;
    cluster.freeze(follower).unwrap();
    let release = tokio::spawn(guard.finish());
    wait_for_keys(&cluster, "/app/a/", 0);
    cluster.thaw(follower).unwrap();
    release.await.unwrap().unwrap();
}
