//! Tests holders and waiters in a cluster during slot migrations, failovers and hangs.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use pilotman_core::backend::{Attempt, AttemptId, Backend, Holding, Renewal, Spec};
use pilotman_core::clock::ManualClock;
use pilotman_core::{ErrorKind, Guard, LockOptions, Locks, Name, Primitive, Release, Target};
use pilotman_redis::{RedisBackend, RedisNode};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::servers::redis::{Cluster, Reply};
use pilotman_testkit::timing::mostly_within;

use crate::common::{
    LONG, SHORT_TIMEOUT, assert_error, at, cluster_at, eventually, granted, locks, ms, run_isolated, waiter, within,
};

const LOCK_COUNT: usize = 100;
const LEASE: Duration = Duration::from_secs(10);

fn locks_of(cluster: &Cluster) -> Locks {
    locks(RedisNode::cluster(cluster.nodes.iter().map(|node| format!("127.0.0.1:{}", node.port()))).unwrap())
}

fn lock_keys(cluster: &Cluster) -> Vec<String> {
    let all = cluster.nodes.iter().map(|node| node.cli(&["KEYS", "*"]).unwrap());
    let all: Vec<String> =
        all.flat_map(|reply| reply.items().iter().map(Reply::to_string).collect::<Vec<_>>()).collect();
    all.into_iter().filter(|key| !key.starts_with("pilotman:token:") && !key.starts_with("pilotman:mark:")).collect()
}

async fn nothing_left(cluster: &Cluster) {
    let start = Instant::now();
    while !lock_keys(cluster).is_empty() {
        assert!(start.elapsed() < SHORT_TIMEOUT, "left behind: {:?}", lock_keys(cluster));
        tokio::time::sleep(ms(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "long: a hundred slots are moved one by one"]
async fn resharding_loses_none_of_100_locks_and_serves_their_100_waiters() {
    if !run_isolated(module_path!(), "resharding_loses_none_of_100_locks_and_serves_their_100_waiters") {
        return;
    }
    let cluster = Cluster::start(&[]).unwrap();
    let (ours, others) = (locks_of(&cluster), locks_of(&cluster));
    let names: Vec<String> = (0..LOCK_COUNT).map(|nth| format!("m{nth}")).collect();
    let mutexes: Vec<_> = names.iter().map(|name| ours.mutex(name).lease(LEASE)).collect();
    let held: Vec<Guard> =
        join_all(mutexes.iter().map(|mutex| mutex.acquire())).await.into_iter().map(Result::unwrap).collect();
    let mut waits: Vec<_> = names.iter().map(|name| waiter(&others.mutex(name).lease(LEASE))).collect();
    let queues = || lock_keys(&cluster).iter().filter(|key| key.contains("queue:mutex:")).count();
    eventually("all wait", LONG, || queues() == LOCK_COUNT).await;

    let slots: BTreeSet<u16> = names.iter().map(|name| cluster.slot(name).unwrap()).collect();
    let start = Instant::now();
    let cluster = tokio::task::spawn_blocking(move || {
        for slot in &slots {
            let from = cluster.owner(*slot).unwrap();
            cluster.reshard(*slot..slot + 1, from, (from + 1) % 3).unwrap();
        }
        println!("{} slots moved in {:?}", slots.len(), start.elapsed());
        cluster
    })
    .await
    .unwrap();
    // Each hold is renewed on its new node.
    let until = Instant::now() + LEASE;
    while Instant::now() < until {
        let lost: Vec<_> = held.iter().filter(|guard| guard.ensure_held().is_err()).map(Guard::name).collect();
        assert!(lost.is_empty(), "lost: {lost:?}");
        if let Some(ended) = waits.iter_mut().find(|wait| wait.is_finished()) {
            panic!("a wait ended although the lock is still held: {:?}", ended.await);
        }
        tokio::time::sleep(ms(100)).await;
    }
    let start = Instant::now();
    for guard in held {
        assert_eq!(guard.release().await.unwrap(), Release::Released);
    }
    let mut slowest = Duration::ZERO;
    let mut served = Vec::new();
    for wait in waits {
        served.push(granted("every waiter is served", LONG, wait).await);
        slowest = start.elapsed();
    }
    println!("all waiters served within {slowest:?}");
    for guard in served {
        assert_eq!(guard.release().await.unwrap(), Release::Released);
    }
    nothing_left(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn locks_and_notifications_survive_slot_migration_in_real_time() {
    let cluster = Cluster::start(&[]).unwrap();
    let (ours, others) = (locks_of(&cluster), locks_of(&cluster));
    let slot = cluster.slot("m").unwrap();
    let from = cluster.owner(slot).unwrap();
    let to = (from + 1) % 3;
    let guard = ours.mutex("m").lease(ms(4500)).acquire().await.unwrap();
    let wait_for_renewal = async || {
        let before = guard.renewals();
        eventually("the hold is renewed", LONG, || guard.renewals() > before).await;
        guard.ensure_held().unwrap();
    };
    let next = waiter(&others.mutex("m"));
    eventually("the waiter is queued", LONG, || lock_keys(&cluster).iter().any(|key| key.contains("queue:mutex:")))
        .await;
    cluster.begin_move(slot, from, to).unwrap();
    wait_for_renewal().await;
    cluster.finish_move(slot, from, to).unwrap();
    // By the next renewal, the waiter has queried the new node too.
    wait_for_renewal().await;
    assert!(!next.is_finished());
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    let guard = granted("the waiter is served on the new node", SHORT_TIMEOUT, next).await;
    // Check that notifications work again, by requiring a hand-off that is too fast for polling.
    let mut times = Vec::new();
    let mut guard = guard;
    for turn in 0..4 {
        let locks = if turn % 2 == 0 { &ours } else { &others };
        let next = waiter(&locks.mutex("m"));
        tokio::time::sleep(ms(300)).await;
        let start = Instant::now();
        assert_eq!(guard.release().await.unwrap(), Release::Released);
        guard = granted("the lock is handed off", SHORT_TIMEOUT, next).await;
        times.push(start.elapsed());
    }
    mostly_within("a hand-off after the migration", ms(500), &times);
    drop(guard);
    nothing_left(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "long: a lease has to pass after the failover"]
async fn holds_and_waiters_survive_shard_failover() {
    let mut cluster = Cluster::start(&[]).unwrap();
    let owner_index = cluster.owner(cluster.slot("m").unwrap()).unwrap();
    let replica = cluster.add_replica(owner_index).unwrap();
    let (ours, others) = (locks_of(&cluster), locks_of(&cluster));
    let guard = ours.mutex("m").lease(LEASE).acquire().await.unwrap();
    let next = waiter(&others.mutex("m"));
    eventually("the waiter is queued", LONG, || lock_keys(&cluster).iter().any(|key| key.contains("queue:mutex:")))
        .await;
    let cluster = tokio::task::spawn_blocking(move || {
        cluster.failover(replica).unwrap();
        cluster
    })
    .await
    .unwrap();
    tokio::time::sleep(LEASE).await;
    guard.ensure_held().unwrap();
    assert!(!next.is_finished());
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    let next = granted("the lock is handed off after the failover", SHORT_TIMEOUT, next).await;
    // A notification that arrives through a replica, whose subscribers aren't counted, must not act as a grant.
    let third = locks_of(&cluster);
    assert!(third.mutex("m").try_acquire().await.unwrap().is_none(), "two holders");
    next.ensure_held().unwrap();
    assert_eq!(next.release().await.unwrap(), Release::Released);
    nothing_left(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "long: a lease has to pass while the node hangs"]
async fn holds_on_other_nodes_survive_a_hung_node() {
    keep_defaults();
    // With full coverage required, the other nodes would refuse all requests once they notice the hung one.
    let mut cluster = Cluster::start(&["--cluster-require-full-coverage", "no"]).unwrap();
    let ours = locks_of(&cluster);
    let lease = Duration::from_secs(6);
    let names: Vec<String> = (0..60).map(|nth| format!("hung{nth}")).collect();
    let mutexes: Vec<_> = names.iter().map(|name| ours.mutex(name).lease(lease)).collect();
    let held: Vec<Guard> =
        join_all(mutexes.iter().map(|mutex| mutex.acquire())).await.into_iter().map(Result::unwrap).collect();
    let is_on_node = |node: usize, name: &str| cluster.owner(cluster.slot(name).unwrap()).unwrap() == node;
    let hung: BTreeSet<&String> = names.iter().filter(|name| is_on_node(0, name)).collect();
    assert!(!hung.is_empty() && hung.len() < names.len());
    let hung: BTreeSet<String> = hung.into_iter().cloned().collect();
    cluster.nodes[0].freeze().unwrap();
    tokio::time::sleep(lease + ms(1000)).await;
    let lost: BTreeSet<String> =
        held.iter().filter(|guard| guard.ensure_held().is_err()).map(|guard| guard.name().to_owned()).collect();
    cluster.nodes[0].thaw().unwrap();
    assert_eq!(lost, hung, "holds on other nodes must survive");
}

/// Servers close idle command connections, but not subscribed ones.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn hold_survives_the_closing_of_idle_connections() {
    let cluster = Cluster::start(&["--timeout", "1"]).unwrap();
    let (ours, others) = (locks_of(&cluster), locks_of(&cluster));
    let guard = ours.mutex("m").acquire().await.unwrap();
    let next = waiter(&others.mutex("m"));
    let is_idle_connection_closed = || {
        let lists =
            cluster.nodes.iter().map(|node| node.cli(&["CLIENT", "LIST", "TYPE", "normal"]).unwrap().to_string());
        // Only the waiter sends periodic requests, so only its connection stays open.
        lists.map(|list| list.lines().filter(|line| line.contains("cmd=evalsha")).count()).sum::<usize>() <= 1
    };
    eventually("the server closes the idle connection", LONG, is_idle_connection_closed).await;
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    let next = granted("the lock is handed off", LONG, next).await;
    assert_eq!(next.release().await.unwrap(), Release::Released);
}

/// Returns the names whose slots belong to this node.
fn names_on(cluster: &Cluster, node: usize) -> impl Iterator<Item = String> {
    let is_on_node = move |name: &String| cluster.owner(cluster.slot(name).unwrap()).unwrap() == node;
    (0..).map(|nth| format!("m{nth}")).filter(is_on_node)
}

/// The clock stands still, so no request times out. The pending renewals need over a minute to pass through a shared
/// queue, and a busy machine only makes that longer.
#[tokio::test(flavor = "multi_thread")]
async fn pending_renewals_delay_neither_releases_nor_renewals_on_other_nodes() {
    let cluster = Cluster::start(&[]).unwrap();
    let backend = Arc::new(RedisBackend::new(cluster_at(cluster.nodes[0].port()).connect_timeout(LONG * 10)).unwrap());
    let ours = Locks::builder_shared(backend.clone()).clock(ManualClock::new()).build();
    let released = ours.mutex(names_on(&cluster, 1).nth(1).unwrap()).lease(LONG * 10).acquire().await.unwrap();
    let hold_on = async |node| {
        let name = Name::new(names_on(&cluster, node).next().unwrap()).unwrap();
        let (target, options) = (Target { name, primitive: Primitive::Mutex }, LockOptions::default());
        let prepared = backend.prepare(&target, &options).unwrap();
        let spec = Arc::new(Spec { target, options, lease: Some(LONG * 10), prepared });
        let attempt = Attempt { id: AttemptId(1), spec, waits: false };
        backend.try_acquire(&attempt).await.unwrap();
        [Arc::new(Holding { attempt, state: None })]
    };
    let (paused, renewed) = (hold_on(0).await, hold_on(1).await);

    cluster.nodes[0].cli(&["CLIENT", "PAUSE", "600000", "WRITE"]).unwrap();
    let mut pending: FuturesUnordered<_> = (0..20_000).map(|_| backend.renew(&paused)).collect();
    // The first poll queues all of them.
    assert!(tokio::task::unconstrained(pending.next()).now_or_never().is_none());
    let others = async {
        assert_eq!(released.release().await.unwrap(), Release::Released);
        assert!(matches!(backend.renew(&renewed).await[..], [Ok(Renewal::Renewed { .. })]));
    };
    tokio::select! {
        () = within("the requests to another node end", LONG, others) => {}
        ended = pending.next() => panic!("a renewal on the paused node ended: {ended:?}"),
    }
    cluster.nodes[0].cli(&["CLIENT", "UNPAUSE"]).unwrap();
}

/// Users are not replicated. The clock stands still, so the request can't time out before the reason is known.
#[tokio::test(flavor = "multi_thread")]
async fn primary_that_rejects_the_login_is_misconfigured() {
    let cluster = Cluster::start(&[]).unwrap();
    let add_user =
        |node: usize| cluster.nodes[node].cli(&["ACL", "SETUSER", "job", "on", ">secret", "~*", "&*", "+@all"]);
    add_user(0).unwrap();
    let options = cluster_at(cluster.nodes[0].port()).username("job").password("secret").connect_timeout(LONG);
    // The clock must run, because a primary that is first seen after a failed request pauses the acquires.
    let patient = LockOptions::default().operation_timeout(LONG);
    let ours = Locks::builder(RedisBackend::new(options).unwrap()).options(patient).build();
    let mutex = ours.mutex(names_on(&cluster, 1).next().unwrap());
    let error = within("the attempt fails", LONG, mutex.try_acquire()).await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["user name or password", &cluster.nodes[1].port().to_string()]);
    assert!(ours.mutex(names_on(&cluster, 0).next().unwrap()).try_acquire().await.unwrap().is_some());

    add_user(1).unwrap();
    let mutex = ours.mutex(names_on(&cluster, 1).nth(1).unwrap());
    assert!(within("the attempt succeeds", LONG, mutex.try_acquire()).await.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn error_says_why_the_cluster_does_not_serve_a_key() {
    let cluster = Cluster::start(&[]).unwrap();
    let slot = cluster.slot("m").unwrap();
    let from = cluster.owner(slot).unwrap();
    cluster.begin_move(slot, from, (from + 1) % 3).unwrap();
    // Unlike an acquire, an inspection has a timeout that leaves a busy machine enough time to report the reason.
    let error = locks_of(&cluster).inspect("m", Primitive::Mutex).await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, &["can't serve this key"]);

    cluster.nodes[from].cli(&["CLUSTER", "RESET"]).unwrap();
    let error = locks(cluster_at(cluster.nodes[from].port())).mutex("m").try_acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, &["CLUSTER SLOTS"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_replica_addressed_as_a_server_is_misconfigured() {
    let mut cluster = Cluster::start(&[]).unwrap();
    let replica = cluster.add_replica(0).unwrap();
    let error = locks(at(cluster.nodes[replica].port())).mutex("m").try_acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["redis-cluster://"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "long: it waits for a failover and a renewal"]
async fn hold_survives_a_failover_from_the_only_seed_that_hangs() {
    keep_defaults();
    let mut cluster = Cluster::start(&[]).unwrap();
    let owner = cluster.owner(cluster.slot("m").unwrap()).unwrap();
    let replica = cluster.add_replica(owner).unwrap();
    let guard = locks(cluster_at(cluster.nodes[owner].port())).mutex("m").acquire().await.unwrap();
    let has_lock = || cluster.nodes[replica].cli(&["KEYS", "m"]).unwrap().items().len() == 1;
    eventually("the replica has the lock", LONG, has_lock).await;
    cluster.nodes[owner].freeze().unwrap();
    let before = guard.renewals();
    cluster.nodes[replica].cli(&["CLUSTER", "FAILOVER", "TAKEOVER"]).unwrap();
    eventually("the new primary renews the hold", LONG, || guard.renewals() > before).await;
    assert_eq!(guard.release().await.unwrap(), Release::Released);
}

/// A node that has never met another one lists no address either.
#[tokio::test(flavor = "multi_thread")]
async fn doctor_finds_the_host_of_nodes_that_list_no_address() {
    let cluster = Cluster::start(&[]).unwrap();
    for node in &cluster.nodes {
        node.cli(&["CONFIG", "SET", "cluster-preferred-endpoint-type", "unknown-endpoint"]).unwrap();
    }
    let findings = locks_of(&cluster).diagnose().await.unwrap();
    let mut servers = findings.iter().filter_map(|finding| finding.node.as_deref());
    assert!(servers.all(|server| server.starts_with("127.0.0.1:")), "{findings:?}");
    assert!(findings.iter().all(|finding| finding.about != "tls"), "{findings:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_right_to_list_the_slots_is_named_with_its_rule() {
    let cluster = Cluster::start(&[]).unwrap();
    for node in &cluster.nodes {
        node.cli(&["ACL", "SETUSER", "default", "-cluster|slots"]).unwrap();
    }
    let error = locks_of(&cluster).diagnose().await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["+cluster|slots"]);
}
