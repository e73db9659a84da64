//! Tests replicas without Sentinels: manual promotions, and sets without a primary.

use std::time::{Duration, Instant};

use pilotman_core::backend::Severity;
use pilotman_core::{ErrorKind, HoldState, Release};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::proxy::{Flow, Proxy};
use pilotman_testkit::servers::redis::{Node, Replicated, Reply, ServerVersion};

use crate::common::{
    LONG, SAFE_LEASE, SHORT_TIMEOUT, assert_error, at, considers_held, eventually, get, granted, keys, locks, locks_at,
    ms, queued, replica_set, retrying_waiter, waiter,
};

#[tokio::test(flavor = "multi_thread")]
async fn a_stale_lock_and_queue_on_a_promoted_server_are_gone_within_one_lease() {
    const LEASE: Duration = Duration::from_secs(3);
    let mut set = Replicated::start(1, &[]).unwrap();
    // These clients know only the first primary, so after the promotion the new primary sees them as dead.
    let (holding, waiting) = (locks_at(set.primary.port()), locks_at(set.primary.port()));
    let held = [
        holding.mutex("m").lease(LEASE).acquire().await.unwrap(),
        holding.rw_lock("rw").lease(LEASE).read().await.unwrap(),
    ];
    let dead = [waiter(&waiting.mutex("m").lease(LEASE)), waiter(waiting.rw_lock("rw").lease(LEASE).writer())];
    queued(&set.replicas[0], "m", 1).await;
    let locks = locks(replica_set(&[set.primary.port(), set.replicas[0].port()]));
    locks.check().await.unwrap();
    set.primary.kill().unwrap();
    set.promote(0).unwrap();
    let promoted = Instant::now();
    assert!(keys(&set.primary).len() >= 2, "nothing stale to get rid of: {:?}", keys(&set.primary));
    let next = [waiter(&locks.mutex("m")), waiter(locks.rw_lock("rw").writer())];
    for (next, held) in next.into_iter().zip(&held) {
        let limit = (LEASE * 4).saturating_sub(promoted.elapsed());
        let next = granted("a stale lock and a dead waiter block nobody", limit, next).await;
        assert!(!considers_held(&held.held()), "{} has two holders", held.name());
        next.ensure_held().unwrap();
    }
    dead.iter().for_each(tokio::task::JoinHandle::abort);
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_set_without_a_primary_fails_at_once_and_works_after_a_promotion_in_real_time() {
    let mut set = Replicated::start(2, &[]).unwrap();
    let ports = [set.primary.port(), set.replicas[0].port(), set.replicas[1].port()];
    let (used, unused) = (locks(replica_set(&ports)), locks(replica_set(&ports)));
    let guard = used.mutex("m").lease(ms(9000)).acquire().await.unwrap();
    eventually("the replicas have it", LONG, || get(&set.replicas[1], "m").is_some()).await;
    set.primary.kill().unwrap();
    for locks in [&used, &unused, &used] {
        let start = Instant::now();
        let error = locks.mutex("other").try_acquire().await.unwrap_err();
        assert!(start.elapsed() < ms(4000), "{:?}", start.elapsed());
        assert_error(&error, ErrorKind::Unavailable, &["primary", "a replica", "promote"]);
        assert!(error.is_retryable());
    }
    set.promote(1).unwrap();
    for locks in [&used, &unused] {
        let other = locks.mutex("other").try_acquire().await.unwrap().expect("the lock is free");
        assert_eq!(other.release().await.unwrap(), Release::Released);
    }
    eventually("the hold is renewed at the new primary", LONG, || {
        guard.state() == HoldState::Held && guard.remaining().unwrap() > ms(8000)
    })
    .await;
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    assert_eq!(set.primary.cli(&["EXISTS", "m"]).unwrap(), Reply::Integer(0));
}

/// The client waits only 500 ms for a second primary to answer.
#[tokio::test(flavor = "multi_thread")]
async fn two_primaries_are_refused_in_real_time() {
    let (one, other) = (Node::start(&[]).unwrap(), Node::start(&[]).unwrap());
    let start = Instant::now();
    let error = locks(replica_set(&[one.port(), other.port()])).mutex("m").try_acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, &["both", &one.port().to_string(), &other.port().to_string()]);
    assert!(start.elapsed() < ms(4000));
    assert_eq!([keys(&one), keys(&other)], [vec![""; 0], vec![""; 0]]);
}

#[tokio::test(flavor = "multi_thread")]
async fn client_leaves_a_demoted_primary() {
    let mut set = Replicated::start(1, &[]).unwrap();
    let ports = [set.primary.port(), set.replicas[0].port()];
    let (ours, others) = (locks(replica_set(&ports)), locks(replica_set(&ports)));
    let guard = ours.mutex("m").lease(ms(4500)).acquire().await.unwrap();
    let next = waiter(&others.mutex("m"));
    queued(&set.replicas[0], "m", 1).await;
    // Swap the roles while both servers run and all connections stay open.
    let new_primary_port = set.replicas[0].port().to_string();
    set.promote(0).unwrap();
    set.replicas[0].cli(&["REPLICAOF", "127.0.0.1", &new_primary_port]).unwrap();
    // Wait for two renewals, because one may have been in flight during the swap.
    let renewals_before = guard.renewals();
    eventually("the hold is renewed", LONG, || guard.renewals() >= renewals_before + 2).await;
    guard.ensure_held().unwrap();
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    drop(granted("the lock is handed off at the new primary", SHORT_TIMEOUT, next).await);
}

/// Starts a primary and a replica. The replica replicates through a proxy, which lets a test make it lag.
async fn start_with_proxied_replica() -> (Replicated, Proxy) {
    let set = Replicated::start(1, &[]).unwrap();
    let proxy = Proxy::in_front_of(set.primary.port()).unwrap();
    set.replicas[0].cli(&["REPLICAOF", "127.0.0.1", &proxy.port().to_string()]).unwrap();
    eventually("the replica copies through the proxy", LONG, || {
        proxy.open_connections() == 1 && set.replicas[0].info("master_link_status").is_ok_and(|link| link == "up")
    })
    .await;
    (set, proxy)
}

#[tokio::test(flavor = "multi_thread")]
async fn unreplicated_grant_fails_with_wait_replicas_in_real_time() {
    keep_defaults();
    let (set, proxy) = start_with_proxied_replica().await;
    let locks = locks(at(set.primary.port()).wait_replicas(1, ms(300)));
    let guard = granted("the replica confirms", LONG, retrying_waiter(&locks.mutex("held").lease(SAFE_LEASE))).await;
    assert_eq!(get(&set.replicas[0], "held"), get(&set.primary, "held"), "the replica has it");
    proxy.replies(Flow::Hold);
    let start = Instant::now();
    let error = locks.mutex("wanted").try_acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, &["0 of 1 replicas"]);
    assert!(start.elapsed() < SHORT_TIMEOUT, "{:?}", start.elapsed());
    eventually("the grant is released", SHORT_TIMEOUT, || get(&set.primary, "wanted").is_none()).await;
    eventually("a renewal is not confirmed", LONG, || guard.state() == HoldState::AtRisk).await;
    proxy.replies(Flow::Pass);
    eventually("a renewal is confirmed", LONG, || guard.state() == HoldState::Held).await;
    assert_eq!(guard.release().await.unwrap(), Release::Released);
}

#[tokio::test(flavor = "multi_thread")]
async fn promoting_a_lagging_replica_grants_unconfirmed_locks_twice_and_is_reported() {
    const COUNT: usize = 100;
    let (mut set, proxy) = start_with_proxied_replica().await;
    let ports = [set.primary.port(), set.replicas[0].port()];
    let gate = Proxy::in_front_of(ports[1]).unwrap();
    let (ours, others) = (locks(replica_set(&[ports[0], gate.port()])), locks(replica_set(&ports)));
    proxy.replies(Flow::Hold);
    let mut held = Vec::new();
    for nth in 0..COUNT {
        held.push(ours.mutex(format!("m{nth}")).acquire().await.unwrap());
    }
    // The holders can't learn of their loss until the gate opens.
    gate.requests(Flow::Hold);
    set.primary.kill().unwrap();
    set.promote(0).unwrap();
    let mut overlaps = 0;
    let mut taken = Vec::new();
    for guard in &held {
        taken.push(others.mutex(guard.name()).acquire_timeout(LONG).await.unwrap());
        overlaps += usize::from(considers_held(&guard.held()));
    }
    assert_eq!(overlaps, COUNT);
    gate.requests(Flow::Pass);
    eventually("every holder sees the loss within its lease", LONG, || {
        held.iter().all(|guard| guard.state() == HoldState::Lost)
    })
    .await;
    assert!(taken.iter().all(|guard| considers_held(&guard.held())));
}

/// Before Redis 6.2.7, scripts ignore `min-replicas-to-write`.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it starts the oldest and the newest servers"]
async fn doctor_says_whether_min_replicas_stops_locks() {
    for version in ServerVersion::available() {
        let node = Node::start_version(version, &["--min-replicas-to-write", "1"]).unwrap();
        let ours = locks_at(node.port());
        let expected = if ours.mutex("m").try_acquire().await.is_ok() { Severity::Warning } else { Severity::Problem };
        let findings = ours.diagnose().await.unwrap();
        let finding = findings.iter().find(|finding| finding.about == "min-replicas").unwrap();
        assert_eq!(finding.severity, expected, "{version:?}: {finding}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_warns_of_a_primary_that_would_grant_locks_after_its_demotion() {
    let set = Replicated::start(1, &["--replica-read-only", "no"]).unwrap();
    let options = || replica_set(&[set.primary.port(), set.replicas[0].port()]);
    let warns = async |options| {
        let findings = locks(options).diagnose().await.unwrap();
        findings.iter().any(|finding| (finding.about, finding.severity) == ("role", Severity::Warning))
    };
    assert!(warns(options()).await);
    assert!(!warns(options().wait_replicas(1, ms(1000))).await, "a replica refuses WAIT");
    set.primary.cli(&["CONFIG", "SET", "replica-read-only", "yes"]).unwrap();
    assert!(!warns(options()).await);
}

/// Redis 6.0 refuses `HELLO` without a protocol version, so there each replica looked like a primary.
#[tokio::test(flavor = "multi_thread")]
async fn role_is_queried_as_redis_6_0_requires_if_info_is_forbidden() {
    let node = Node::start(&["--slowlog-log-slower-than", "0"]).unwrap();
    node.cli(&["ACL", "SETUSER", "default", "-info"]).unwrap();
    locks_at(node.port()).check().await.unwrap();
    let log = node.cli(&["SLOWLOG", "GET", "-1"]).unwrap();
    let commands = log.items().iter().map(|entry| entry.items()[3].items());
    let hellos: Vec<_> = commands.filter(|words| words[0].text() == Some("HELLO")).collect();
    assert!(hellos.len() > 1 && hellos.iter().all(|words| words.len() > 1), "{hellos:?}");
}
