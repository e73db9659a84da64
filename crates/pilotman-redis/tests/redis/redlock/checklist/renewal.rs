//! Tests that a lease is renewed while its guard lives, and never after a release or a loss.

use std::time::{Duration, Instant};

use pilotman_core::{Guard, HoldState, LossReason, Release};
use pilotman_redis::{RedisBackend, Redlock};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::servers::redis::{Node, Replicated, Reply};

use crate::common::{
    LONG, SAFE_LEASE, SHORT_TIMEOUT, THEIRS, at, considers_held, eventually, get, granted, ms, retrying_waiter,
    run_isolated, waiter, within,
};
use crate::redlock::history::History;
use crate::redlock::quorum::{TestNodes, detach, queued, quorum_locks, scripts_run};

/// RedLock.net #97: a lock acquired at the second attempt was never extended.
#[tokio::test(flavor = "multi_thread")]
async fn lock_acquired_on_a_retry_is_renewed() {
    /// Another program's lock value. It is set on two nodes, so that our client gets no quorum.
    const FOREIGN_VALUE: &str = "0123456789abcdef0123456789abcdef";
    let quorum = TestNodes::start_initialized(3).await;
    let locks = quorum.ready().await;
    let set_foreign_lock = |name: &str, nodes: &[Node]| {
        for node in nodes.iter() {
            drop(node.cli(&["SET", name, FOREIGN_VALUE]).unwrap());
        }
    };
    let delete_key = |name: &str, nodes: &[Node]| nodes.iter().for_each(|node| drop(node.cli(&["DEL", name]).unwrap()));
    set_foreign_lock("m", &quorum.0[..2]);
    let wait = waiter(&locks.mutex("m").lease(SAFE_LEASE));
    // The waiter only queues after its first round has failed.
    queued(&quorum.0[0], "m", 1).await;
    delete_key("m", &quorum.0[..2]);
    let waited = granted("the waiter gets the freed lock", LONG, wait).await;
    // The same with single attempts.
    set_foreign_lock("tried", &quorum.0[1..]);
    let tried = locks.mutex("tried").lease(SAFE_LEASE);
    assert!(tried.try_acquire().await.unwrap().is_none());
    delete_key("tried", &quorum.0[1..]);
    let start = Instant::now();
    let tried = loop {
        if let Some(guard) = tried.try_acquire().await.unwrap() {
            break guard;
        }
        assert!(start.elapsed() < LONG);
        tokio::time::sleep(ms(20)).await;
    };
    for guard in [waited, tried] {
        eventually("the hold is renewed", LONG, || guard.renewals() >= 3).await;
        guard.ensure_held().unwrap();
    }
}

/// RedLock.net #48: a holder must not regain a lock that another client has held in between.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: a lease has to pass twice"]
async fn renewal_never_restores_a_hold_after_another_holder() {
    keep_defaults();
    let quorum = TestNodes::start_initialized(3).await;
    let proxies = quorum.proxies();
    let (hung, others) = (proxies.ready().await, quorum.ready().await);
    let guard = hung.mutex("m").lease(SAFE_LEASE).acquire().await.unwrap();
    quorum.held_on("m", 3).await;
    for proxy in &proxies.0 {
        proxy.requests(pilotman_testkit::proxy::Flow::Hold);
    }
    let next = within("the lease ends", LONG, others.mutex("m").lease(SAFE_LEASE).acquire()).await.unwrap();
    assert_eq!(guard.state(), HoldState::Lost);
    assert!(next.token() > guard.token());
    assert_eq!(next.release().await.unwrap(), Release::Released);
    quorum.held_on("m", 0).await;
    // The delayed renewals arrive now.
    for proxy in &proxies.0 {
        proxy.pass().unwrap();
    }
    let start = Instant::now();
    while start.elapsed() < SAFE_LEASE {
        assert_eq!(quorum.holding("m"), 0, "it was recreated");
        assert_eq!(guard.state(), HoldState::Lost);
        tokio::time::sleep(ms(20)).await;
    }
    assert_eq!(guard.release().await.unwrap(), Release::AlreadyLost(LossReason::Expired));
}

/// A renewal doesn't recreate deleted keys, even if no other client held the lock.
#[tokio::test(flavor = "multi_thread")]
async fn renewal_recreates_no_deleted_keys() {
    let quorum = TestNodes::start_initialized(3).await;
    let locks = quorum.ready().await;
    let guard = locks.mutex("m").lease(SAFE_LEASE).acquire().await.unwrap();
    quorum.granted_by_all(&guard).await;
    for node in &quorum.0[..2] {
        assert_eq!(node.cli(&["DEL", "m"]).unwrap(), Reply::Integer(1));
    }
    assert_eq!(within("the next renewal reports the loss", LONG, guard.lost()).await, LossReason::Gone);
    // The client deletes its key on the third node, and doesn't recreate the other two.
    eventually("nothing is left", LONG, || quorum.holding("m") == 0).await;
    tokio::time::sleep(SAFE_LEASE / 2).await;
    assert_eq!(quorum.holding("m"), 0);
    assert_eq!(guard.release().await.unwrap(), Release::AlreadyLost(LossReason::Gone));
}

/// The hold is restored on a node that has lost it.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: several renewals for each node"]
async fn lost_vote_is_restored() {
    let quorum = TestNodes::start_initialized(3).await;
    let locks = quorum.ready().await;
    let guard = locks.mutex("m").lease(SAFE_LEASE).acquire().await.unwrap();
    for node in &quorum.0 {
        quorum.held_on("m", 3).await;
        // After the hold is restored on a node, that node counts only once a renewal succeeds on it and on a quorum.
        let before = guard.renewals();
        eventually("renewed", LONG, || guard.renewals() >= before + 2).await;
        guard.ensure_held().unwrap();
        assert_eq!(node.cli(&["DEL", "m"]).unwrap(), Reply::Integer(1));
    }
    quorum.held_on("m", 3).await;
    guard.ensure_held().unwrap();
    assert_eq!(guard.state(), HoldState::Held);
}

/// One node loses the hold right after the acquire, which returned without waiting for the third vote.
#[tokio::test(flavor = "multi_thread")]
async fn vote_lost_before_the_first_renewal_is_restored() {
    let quorum = TestNodes::start_initialized(3).await;
    let locks = quorum.ready().await;
    let mut guards = Vec::new();
    for nth in 0..12 {
        let guard = locks.mutex(format!("m{nth}")).lease(SAFE_LEASE).acquire().await.unwrap();
        quorum.held_on(guard.name(), 3).await;
        assert_eq!(quorum.0[nth % 3].cli(&["DEL", guard.name()]).unwrap(), Reply::Integer(1));
        guards.push(guard);
    }
    let settled = |guard: &Guard| guard.renewals() >= 1 || guard.ensure_held().is_err();
    eventually("all are renewed, or lost", LONG, || guards.iter().all(settled)).await;
    guards.retain(|guard| guard.ensure_held().is_ok());
    // If the third vote didn't count, about two thirds of the holds would be lost: those deleted on one of the first
    // two voters. The limit of 9 allows for a busy machine, where a third vote can arrive too late.
    assert!(guards.len() >= 9, "only {} of 12 holds survived, though each is on two of three nodes", guards.len());
    for guard in guards {
        quorum.held_on(guard.name(), 3).await;
        assert_eq!(guard.release().await.unwrap(), Release::Released);
    }
    quorum.nothing_left(SHORT_TIMEOUT).await;
}

fn set_maxmemory(node: &Node, bytes: &str) {
    node.cli(&["CONFIG", "SET", "maxmemory", bytes]).unwrap();
}

/// In rslock, a transient failure of a renewal released the lock on all nodes.
#[tokio::test(flavor = "multi_thread")]
async fn transient_oom_in_renew_does_not_release() {
    let quorum = TestNodes::start_initialized(3).await;
    let (locks, other) = (quorum.ready().await, quorum.ready().await);
    let guard = locks.mutex("m").lease(SAFE_LEASE).acquire().await.unwrap();
    quorum.held_on("m", 3).await;
    quorum.0[..2].iter().for_each(|node| set_maxmemory(node, "1"));
    let before = guard.renewals();
    eventually("two renewals", LONG, || {
        guard.ensure_held().unwrap();
        assert!(quorum.holding("m") >= 2);
        guard.renewals() >= before + 2
    })
    .await;
    quorum.0[..2].iter().for_each(|node| set_maxmemory(node, "0"));
    assert!(other.mutex("m").try_acquire().await.unwrap().is_none());
    assert_eq!(guard.release().await.unwrap(), Release::Released);
}

#[tokio::test(flavor = "multi_thread")]
async fn out_of_memory_nodes_renew_a_reader_while_another_has_a_longer_lease() {
    let quorum = TestNodes::start_initialized(3).await;
    let locks = quorum.ready().await;
    let _longer = locks.rw_lock("m").lease(3 * SAFE_LEASE).read().await.unwrap();
    let guard = locks.rw_lock("m").lease(SAFE_LEASE).read().await.unwrap();
    quorum.0.iter().for_each(|node| set_maxmemory(node, "1"));
    let before = guard.renewals();
    eventually("a renewal", LONG, || {
        guard.ensure_held().unwrap();
        guard.renewals() > before
    })
    .await;
}

/// Two of three nodes briefly refuse writes, like a demoted primary.
#[tokio::test(flavor = "multi_thread")]
async fn transient_readonly_in_renew_does_not_release() {
    keep_defaults();
    let quorum = TestNodes::start_initialized(3).await;
    let locks = quorum.ready().await;
    let guard = locks.mutex("m").lease(SAFE_LEASE).acquire().await.unwrap();
    quorum.held_on("m", 3).await;
    let _silent: Vec<_> = quorum.0[..2].iter().map(detach).collect();
    eventually("a renewal is refused", LONG, || guard.state() == HoldState::AtRisk).await;
    assert_eq!(quorum.holding("m"), 3, "nothing is released");
    for node in &quorum.0[..2] {
        node.cli(&["REPLICAOF", "NO", "ONE"]).unwrap();
    }
    eventually("a renewal succeeds", LONG, || guard.state() == HoldState::Held).await;
    assert!(guard.renewals() >= 1);
    assert_eq!(guard.release().await.unwrap(), Release::Released);
}

/// The shortest lease works, even where the backend's own delays and timeouts are longer.
#[tokio::test(flavor = "multi_thread")]
async fn shortest_lease_is_kept_and_handed_off_in_real_time() {
    let quorum = TestNodes::start_initialized(3).await;
    let (ours, others) = (quorum.ready().await, quorum.ready().await);
    let lock = |locks: &pilotman_core::Locks| locks.mutex("tiny").lease(RedisBackend::SHORTEST_LEASE);
    let history = History::default();
    // On a busy machine, such a lease may really expire. The loss must then be reported before the waiter gets the
    // lock, and the test tries again.
    let (mut failed_tries, start) = (0, Instant::now());
    loop {
        let guard = granted("ours", LONG, retrying_waiter(&lock(&ours))).await;
        let tracker = history.acquired("ours", &guard);
        let next = retrying_waiter(&lock(&others));
        while tracker.considers_held() && guard.renewals() < 5 {
            tokio::time::sleep(ms(1)).await;
        }
        let renewals = guard.renewals();
        let released = guard.release().await;
        let next = granted("the waiter gets it", LONG, next).await;
        history.acquired("the waiter", &next).considers_held();
        drop(next);
        if renewals >= 5 && matches!(released, Ok(Release::Released)) {
            break;
        }
        failed_tries += 1;
        assert!(start.elapsed() < LONG, "a lease of 100 ms was never renewed five times");
    }
    history.check();
    println!("leases of 100 ms that ended before one was renewed five times: {failed_tries}");
    quorum.nothing_left(SHORT_TIMEOUT).await;
}

/// Renewing many holds takes only a few script calls.
#[tokio::test(flavor = "multi_thread")]
async fn holds_are_renewed_in_batches() {
    renewed_in_batches(200, SAFE_LEASE).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: ten thousand holds, and a lease of 30 s"]
async fn ten_thousand_holds_are_renewed_in_batches_under_load_in_real_time() {
    if run_isolated(module_path!(), "ten_thousand_holds_are_renewed_in_batches_under_load_in_real_time") {
        renewed_in_batches(10_000, LONG).await;
    }
}

async fn renewed_in_batches(holds: usize, lease: Duration) {
    let quorum = TestNodes::start_initialized(3).await;
    let locks = quorum.ready().await;
    let mut guards = Vec::with_capacity(holds);
    let start = Instant::now();
    for chunk in 0..holds / 100 {
        let tries: Vec<_> = (0..100)
            .map(|nth| {
                let mutex = locks.mutex(format!("m{}", chunk * 100 + nth)).lease(lease);
                tokio::spawn(async move { mutex.acquire().await.unwrap() })
            })
            .collect();
        for one in tries {
            guards.push(one.await.unwrap());
        }
    }
    println!("{holds} locks acquired in {:?}", start.elapsed());
    assert!(start.elapsed() < lease, "{:?}", start.elapsed());
    // Wait until all holds were renewed once, so that the next renewal is far off.
    let renewed = |times: u64| guards.iter().all(|guard| guard.renewals() >= times);
    eventually("all are renewed", LONG, || renewed(1)).await;
    let before: Vec<_> = quorum.0.iter().map(scripts_run).collect();
    let renewal_count = guards.iter().map(Guard::renewals).sum::<u64>();
    eventually("all are renewed again", LONG, || renewed(2)).await;
    let after: Vec<_> = quorum.0.iter().map(scripts_run).collect();
    let renewal_count = guards.iter().map(Guard::renewals).sum::<u64>() - renewal_count;
    assert!(guards.iter().all(|guard| guard.state() == HoldState::Held));
    // One script call per 100 renewals, plus some slack.
    let max_scripts = renewal_count / 100 + 60;
    for (before, after) in before.iter().zip(&after) {
        println!("{} scripts for {renewal_count} renewals", after - before);
        assert!(after - before <= max_scripts, "{} scripts for {renewal_count} renewals", after - before);
    }
    let start = Instant::now();
    drop(guards);
    locks.close().await;
    println!("released and closed in {:?}", start.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn dropped_guard_stops_renewal() {
    let quorum = TestNodes::start_initialized(3).await;
    let locks = quorum.ready().await;
    let guard = locks.mutex("m").lease(SAFE_LEASE).acquire().await.unwrap();
    eventually("the hold is renewed", LONG, || guard.renewals() >= 1).await;
    drop(guard);
    quorum.nothing_left(SHORT_TIMEOUT).await;
    let before: Vec<_> = quorum.0.iter().map(scripts_run).collect();
    tokio::time::sleep(SAFE_LEASE / 2).await;
    let after: Vec<_> = quorum.0.iter().map(scripts_run).collect();
    assert_eq!(before, after, "nothing is renewed any more");
}

/// Another client has taken the keys, as if this process had paused beyond its lease. The holder must not believe that
/// it still holds the lock.
#[tokio::test(flavor = "multi_thread")]
async fn a_renewal_that_comes_late_extends_nothing() {
    let quorum = TestNodes::start_initialized(3).await;
    let locks = quorum.ready().await;
    let guard = locks.mutex("m").lease(SAFE_LEASE).acquire().await.unwrap();
    quorum.held_on("m", 3).await;
    for node in &quorum.0 {
        node.cli(&["SET", "m", THEIRS, "PX", "60000"]).unwrap();
    }
    assert_eq!(within("the next renewal reports the loss", LONG, guard.lost()).await, LossReason::Gone);
    assert!(!considers_held(&guard.held()));
    tokio::time::sleep(SAFE_LEASE / 2).await;
    for node in &quorum.0 {
        assert_eq!(get(node, "m").as_deref(), Some(THEIRS));
        let left = node.cli(&["PTTL", "m"]).unwrap().integer().unwrap();
        assert!((50_000..=60_000).contains(&left), "{left}");
    }
}

/// The primary of one node fails. The hold is renewed on the other nodes, and later also on the new primary.
#[tokio::test(flavor = "multi_thread")]
async fn promoted_replica_rejoins() {
    let mut set = Replicated::start(1, &[]).unwrap();
    let quorum = TestNodes::start(2);
    let replica_set = crate::common::replica_set(&[set.primary.port(), set.replicas[0].port()]);
    let nodes = || quorum.ports().into_iter().map(at).chain([replica_set.clone()]);
    let locks = quorum_locks(Redlock::new(nodes()).name("test"));
    locks.check().await.unwrap();
    let guard = locks.mutex("m").lease(SAFE_LEASE).acquire().await.unwrap();
    quorum.held_on("m", 2).await;
    set.primary.kill().unwrap();
    set.promote(0).unwrap();
    // The new primary gets the lock by replication or because the client restores it there.
    eventually("the new primary has it", LONG, || get(&set.primary, "m").is_some()).await;
    guard.ensure_held().unwrap();
    let before = guard.renewals();
    eventually("the hold is renewed", LONG, || guard.renewals() > before + 1).await;
    let other = quorum_locks(Redlock::new(nodes()).name("test"));
    let next = waiter(&other.mutex("m"));
    queued(&quorum.0[0], "m", 1).await;
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    drop(granted("the lock is handed off", LONG, next).await);
}

/// A flushed node rejoins the quorum, and renewals restore the hold on it even if there are no new acquires.
#[tokio::test(flavor = "multi_thread")]
async fn renewals_restore_hold_on_a_flushed_node() {
    let quorum = TestNodes::start_initialized(3).await;
    let locks = quorum.ready().await;
    let guard = locks.mutex("m").lease(SAFE_LEASE).acquire().await.unwrap();
    quorum.held_on("m", 3).await;
    eventually("the hold is renewed", LONG, || guard.renewals() >= 1).await;
    quorum.0[1].cli(&["FLUSHALL"]).unwrap();
    quorum.held_on("m", 3).await;
    guard.ensure_held().unwrap();
}

/// New holds that are missing from one node are renewed early, in one batch (a follow-up renewal). Each hold must keep
/// its own lease.
#[tokio::test(flavor = "multi_thread")]
async fn follow_up_keeps_the_lease_of_each_hold() {
    let quorum = TestNodes::start_initialized(3).await;
    let locks = quorum.ready().await;
    let leases = [20_000, 60_000].repeat(5);
    let name = |nth: usize| format!("m{nth}");
    for nth in 0..leases.len() {
        quorum.0[2].cli(&["SET", &name(nth), THEIRS, "PX", "60000"]).unwrap();
    }
    let mutexes: Vec<_> =
        leases.iter().enumerate().map(|(nth, lease)| locks.mutex(name(nth)).lease(ms(*lease))).collect();
    let _guards = futures_util::future::join_all(mutexes.iter().map(|mutex| mutex.try_acquire())).await;
    for (nth, lease) in leases.into_iter().enumerate() {
        queued(&quorum.0[2], &name(nth), 1).await;
        let left = quorum.0[0].cli(&["PTTL", &name(nth)]).unwrap().integer().unwrap();
        assert!(left > 0 && (left > 20_000) == (lease > 20_000), "{left} ms are left of {lease}");
    }
}
