//! Tests leader failure, partitioned followers and local sessions on a three-server ensemble.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use pilotman_core::backend::Finding;
use pilotman_core::{ErrorKind, HoldState, Locks, LossReason, Primitive, Release};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::proxy::{Cut, Flow, Proxy};
use pilotman_testkit::servers::is_skipped;
use pilotman_testkit::servers::zookeeper::{Ensemble, Mode};
use pilotman_zookeeper::ZooKeeper;

use crate::common::{
    WAIT_LIMIT, client, create_node, eventually, locks_with, ms, options, wait_for_grant, wait_for_queue, waiter,
};

fn ensemble_locks(ensemble: &Ensemble, timeout: Duration) -> Locks {
    locks_with(ZooKeeper::hosts(ensemble.addresses()).unwrap().session_timeout(timeout).connect_timeout(ms(60_000)))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: 20 s; faults::hold_survives_server_restart shows the same for one server"]
async fn holds_and_waits_outlive_the_leader() {
    keep_defaults();
    if is_skipped("zookeeper") {
        return;
    }
    let mut ensemble = Ensemble::start().unwrap();
    let timeout = Duration::from_secs(30);
    let (ours, others, third) =
        (ensemble_locks(&ensemble, timeout), ensemble_locks(&ensemble, timeout), ensemble_locks(&ensemble, timeout));
    let mutex = ours.mutex("m").acquire().await.unwrap();
    let write = ours.rw_lock("rw").write().await.unwrap();
    let permit = ours.semaphore("s", 1).acquire().await.unwrap();
    let tokens: Vec<u64> = [&mutex, &write, &permit].iter().map(|guard| guard.token().unwrap()).collect();
    let waits = [waiter(&others.mutex("m")), waiter(others.rw_lock("rw").writer()), waiter(&others.semaphore("s", 1))];
    for round in 0..2 {
        let leader = ensemble.leader().unwrap();
        let (killed, remaining) = (Instant::now(), mutex.remaining());
        ensemble.members[leader].kill().unwrap();
        ensemble.leader().unwrap();
        // Holds are only sure to survive an outage of up to a quarter of the session timeout.
        println!("round {round}: the election took {:?}, and the holds had {remaining:?} left", killed.elapsed());
        for guard in [&mutex, &write, &permit] {
            eventually("the hold is no longer at risk", || async { guard.state() != HoldState::AtRisk }).await;
            assert_eq!(guard.state(), HoldState::Held, "{} in round {round}: {:?}", guard.name(), guard.ensure_held());
        }
        let (new_guard, _) = wait_for_grant(waiter(&third.mutex(format!("new-{round}")))).await;
        new_guard.release().await.unwrap();
        assert!(third.mutex("m").try_acquire().await.unwrap().is_none());
        assert!(waits.iter().all(|wait| !wait.is_finished()), "no waiter should have got its lock");
        ensemble.members[leader].restart().unwrap();
    }
    for guard in [mutex, write, permit] {
        assert_eq!(guard.release().await.unwrap(), Release::Released);
    }
    for (wait, token) in waits.into_iter().zip(tokens) {
        let (guard, _) = wait_for_grant(wait).await;
        assert!(guard.token().unwrap() > token, "tokens should keep increasing across leader changes");
        guard.release().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn error_for_local_sessions_names_the_setting_to_change() {
    if is_skipped("zookeeper") {
        return;
    }
    let ensemble = Ensemble::start_configured(&["localSessionsEnabled=true"], |_, _, port| port).unwrap();
    let locks = ensemble_locks(&ensemble, Duration::from_secs(30));
    let error = locks.mutex("m").acquire().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Misconfigured, "{error}");
    assert!(error.to_string().contains("localSessionsUpgradingEnabled"), "{error}");
    let is_found = |finding: &Finding| finding.about == "rights" && finding.what.contains("local session");
    // Retry, because a local session ends whenever its connection does, which can interrupt the diagnosis.
    eventually("`doctor` reports the local session, too", || async {
        locks.diagnose().await.is_ok_and(|findings| findings.iter().any(is_found))
    })
    .await;
    locks.close().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: another ensemble; it shows that the advice of the test above helps"]
async fn local_sessions_that_are_upgraded_hold_locks() {
    if is_skipped("zookeeper") {
        return;
    }
    let lines = ["localSessionsEnabled=true", "localSessionsUpgradingEnabled=true"];
    let ensemble = Ensemble::start_configured(&lines, |_, _, port| port).unwrap();
    ensemble_locks(&ensemble, Duration::from_secs(30)).mutex("m").acquire().await.unwrap().release().await.unwrap();
}

/// Returns an ensemble, the proxies between its members, and the indices of its leader and of one follower.
fn ensemble_with_proxies(lines: &[&str]) -> (Ensemble, HashMap<(usize, usize), Proxy>, usize, usize) {
    let mut proxies: HashMap<(usize, usize), Proxy> = HashMap::new();
    let ensemble = Ensemble::start_configured(lines, |own, other, port| {
        let proxy = Proxy::in_front_of(port).unwrap();
        let port = proxy.port();
        proxies.insert((own, other), proxy);
        port
    })
    .unwrap();
    let leader = ensemble.leader().unwrap();
    let follower = (0..3).find(|&member| ensemble.members[member].mode() == Some(Mode::Follower)).unwrap();
    (ensemble, proxies, leader, follower)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it starts an ensemble"]
async fn lagging_member_does_not_show_a_held_lock_as_free() {
    keep_defaults();
    if is_skipped("zookeeper") {
        return;
    }
    let (ensemble, proxies, leader, follower) = ensemble_with_proxies(&[]);
    let [ours, others] = [follower, leader]
        .map(|member| locks_with(options(ensemble.members[member].port()).session_timeout(WAIT_LIMIT)));
    ours.check().await.unwrap();
    others.check().await.unwrap();
    let link = &proxies[&(follower, leader)];
    link.replies(Flow::Hold);
    let _guards = others.acquire_all(["m", "n"]).await.unwrap();
    let catch_up = async {
        tokio::time::sleep(ms(300)).await;
        link.pass().unwrap();
    };
    let (inspection, listed, released, ()) = tokio::join!(
        ours.inspect("m", Primitive::Mutex),
        ours.list(),
        ours.force_release("n", Primitive::Mutex),
        catch_up
    );
    let is_listed = listed.unwrap().iter().any(|lock| lock.physical == "/m");
    assert_eq!((inspection.unwrap().holders.len(), is_listed, released.unwrap().len()), (1, true, 1));
}

/// A follower that is cut off from its leader keeps answering reads and pings until it notices the partition, which
/// here takes twenty seconds. Meanwhile, the leader expires the session.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: 20 s; faults::expiry_is_reported_before_next_grant shows the same for one server"]
async fn loss_on_isolated_member_is_reported_before_next_grant() {
    keep_defaults();
    if is_skipped("zookeeper") {
        return;
    }
    let (ensemble, proxies, leader, follower) = ensemble_with_proxies(&[]);
    let timeout = Duration::from_secs(8);
    let ours = locks_with(options(ensemble.members[follower].port()).session_timeout(timeout));
    let others = ensemble_locks(&ensemble, Duration::from_secs(30));
    let guard = ours.mutex("m").acquire().await.unwrap();
    let lost = guard.lost();
    let reported = tokio::spawn(async move { (lost.await, Instant::now()) });
    let next = waiter(&others.mutex("m"));
    tokio::time::sleep(timeout / 2).await;
    assert!(!next.is_finished() && guard.ensure_held().is_ok());
    let link = &proxies[&(follower, leader)];
    link.requests(Flow::Hold);
    link.replies(Flow::Hold);
    let (reason, reported) = tokio::time::timeout(WAIT_LIMIT, reported).await.unwrap().unwrap();
    assert_eq!(reason, LossReason::Expired);
    let (next, granted_at) = wait_for_grant(next).await;
    assert!(reported <= granted_at, "reported {:?} too late", reported - granted_at);
    next.ensure_held().unwrap();
    link.pass().unwrap();
    drop(guard);
    next.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it starts an ensemble"]
async fn lagging_member_does_not_show_a_resigned_election_winner() {
    keep_defaults();
    if is_skipped("zookeeper") {
        return;
    }
    let (ensemble, proxies, leader, follower) = ensemble_with_proxies(&[]);
    let [ours, others] = [follower, leader]
        .map(|member| locks_with(options(ensemble.members[member].port()).session_timeout(WAIT_LIMIT)));
    let first = others.election("e").campaign("first").await.unwrap();
    ours.check().await.unwrap();
    let link = &proxies[&(follower, leader)];
    link.replies(Flow::Hold);
    first.resign().await.unwrap();
    let _second = others.election("e").campaign("second").await.unwrap();
    let catch_up = async {
        tokio::time::sleep(ms(300)).await;
        link.pass().unwrap();
    };
    let election = ours.election("e");
    let (shown, ()) = tokio::join!(election.leader(), catch_up);
    assert_eq!(shown.unwrap().unwrap().value(), "second");
}

/// With this setting, a leader answers a session's reads and `sync` before it has committed a write that the session
/// sent through a follower.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it starts an ensemble"]
async fn node_is_found_if_its_session_moves_to_the_leader_before_the_commit() {
    keep_defaults();
    if is_skipped("zookeeper") {
        return;
    }
    let (ensemble, links, leader, follower) =
        ensemble_with_proxies(&["forward_learner_requests_to_commit_processor_disabled=true"]);
    let client = client(ensemble.members[leader].port()).await;
    create_node(&client, "/m").await;
    let [first, second] = [follower, leader].map(|member| Proxy::in_front_of(ensemble.members[member].port()).unwrap());
    second.refuse();
    let hosts = ZooKeeper::hosts([&first, &second].map(|proxy| format!("127.0.0.1:{}", proxy.port()))).unwrap();
    let ours = locks_with(hosts.session_timeout(WAIT_LIMIT).connect_timeout(WAIT_LIMIT));
    ours.check().await.unwrap();
    second.accept_again().unwrap();
    // The followers get no proposals, so the leader can't commit.
    for link in links.values() {
        link.replies(Flow::Hold);
    }
    let waiting = waiter(&ours.mutex("m"));
    tokio::time::sleep(ms(1000)).await;
    first.refuse();
    first.cut(Cut::Reset);
    eventually("the session moves", || async { second.reply_bytes() > 0 }).await;
    tokio::time::sleep(ms(1000)).await;
    for link in links.values() {
        link.pass().unwrap();
    }
    // A second node would wait behind the first one for as long as the session lives.
    wait_for_grant(waiting).await.0.release().await.unwrap();
    wait_for_queue(&client, "/m", 0).await;
}
