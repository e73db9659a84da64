//! Tests what callers are told while nodes are quarantined, failing or slow, and after the nodes have recovered.

use std::time::{Duration, Instant};

use pilotman_core::backend::Severity;
use pilotman_core::{ErrorKind, JobOutcome, Locks, Primitive, Vote, blocking};
use pilotman_redis::RedlockBackend;
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::servers::redis::Cluster;

use crate::common::{LONG, THEIRS, assert_error, at, cluster_at, eventually, ms, waiter, within};
use crate::redlock::quorum::{TestNodes, checked, quorum_locks, redlock};

/// The nodes grant the lock to the first waiter, but two of them are quarantined, so that waiter doesn't hold it.
#[tokio::test(flavor = "multi_thread")]
async fn quarantine_is_not_contention_for_a_second_client() {
    let mut quorum = TestNodes::start_initialized(3).await;
    quorum.0[..2].iter_mut().for_each(|node| node.restart().unwrap());
    let proxies = quorum.proxies();
    let (first, second) = (quorum.ready().await, proxies.ready().await);
    // Delay one quarantined node, so that the refusals of the other nodes arrive first.
    proxies.0[0].delay(Duration::ZERO, ms(50));
    let waiting = waiter(&first.mutex("m"));
    quorum.held_on("m", 3).await;
    let error = second.mutex("m").acquire_timeout(ms(2000)).await.unwrap_err();
    assert_error(&error, ErrorKind::NoQuorum, &["quarantined"]);
    assert_error(&second.mutex("m").try_acquire().await.unwrap_err(), ErrorKind::NoQuorum, &["quarantined"]);
    waiting.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn job_that_skips_if_held_waits_out_a_quarantine_but_not_an_outage() {
    // A shorter lease would shorten the time that the nodes have to answer.
    const LONGEST_LEASE: Duration = Duration::from_secs(12);
    let mut quorum = TestNodes::start(3);
    let options = quorum.redlock().longest_lease(LONGEST_LEASE);
    quorum.initialize_with(options.clone()).await;
    quorum.0[..2].iter_mut().for_each(|node| node.restart().unwrap());
    let start = Instant::now();
    let mutex = checked(quorum_locks(options)).await.mutex("m");
    assert_error(&mutex.try_acquire().await.unwrap_err(), ErrorKind::NoQuorum, &["quarantined"]);
    let job = mutex.job().skip_if_held().at_least(LONG);
    let outcome = within("the job", LONGEST_LEASE + LONG, job.run(async |_| ())).await;
    assert!(matches!(outcome, Ok(JobOutcome::Ran(()))), "{outcome:?}");
    assert!(start.elapsed() >= LONGEST_LEASE - ms(10), "the quarantine was cut short");

    quorum.0[..2].iter_mut().for_each(|node| _ = node.kill().unwrap());
    assert_error(&within("the job", LONG, job.run(async |_| ())).await.unwrap_err(), ErrorKind::NoQuorum, &[]);
}

#[tokio::test(flavor = "multi_thread")]
async fn votes_name_only_the_restarted_nodes_as_quarantined() {
    let mut quorum = TestNodes::start_initialized(3).await;
    quorum.0[..2].iter_mut().for_each(|node| node.restart().unwrap());
    let proxies = quorum.proxies();
    let locks = proxies.ready().await;
    // The third node replies first.
    proxies.0[..2].iter().for_each(|proxy| proxy.delay(Duration::ZERO, ms(100)));
    let error = locks.mutex("m").try_acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::NoQuorum, &["quarantined"]);
    assert!(!matches!(error.votes().unwrap().nodes[2].vote, Vote::SetAside), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_client_does_not_restart_a_quarantine_that_has_ended() {
    const LONGEST_LEASE: Duration = Duration::from_secs(3);
    let mut quorum = TestNodes::start(3);
    let options = quorum.redlock().longest_lease(LONGEST_LEASE);
    quorum.initialize_with(options.clone()).await;
    let backend = RedlockBackend::new(options.clone()).unwrap();
    let watch = backend.watch();
    let idle = checked(Locks::new(backend)).await;
    quorum.0[..2].iter_mut().for_each(|node| node.restart().unwrap());
    eventually("the client notices that its connections ended", LONG, || watch.status().voting() <= 1).await;

    let backend = RedlockBackend::new(options).unwrap();
    let busy_watch = backend.watch();
    let _busy = checked(Locks::new(backend)).await;
    eventually("the quarantine ends", LONG, || busy_watch.status().voting() == 3).await;
    // On the nodes, a quarantine starts and ends a little later than the client estimates.
    tokio::time::sleep(ms(500)).await;
    checked(idle).await;
    assert!(watch.status().has_quorum(), "{}", watch.status());
}

#[tokio::test(flavor = "multi_thread")]
async fn slowest_node_is_reported_as_working_after_it_recovers() {
    let quorum = TestNodes::start_initialized(3).await;
    let proxies = quorum.proxies();
    let backend = RedlockBackend::new(proxies.redlock()).unwrap();
    let watch = backend.watch();
    let locks = checked(Locks::new(backend)).await;
    // The outcome depends on the last node, so the attempt waits for its error.
    quorum.0[0].cli(&["SET", "taken", THEIRS, "PX", "60000"]).unwrap();
    quorum.0[2].cli(&["CONFIG", "SET", "min-replicas-to-write", "1"]).unwrap();
    assert!(!matches!(locks.mutex("taken").try_acquire().await, Ok(Some(_))));
    assert!(watch.status().nodes[2].error.is_some(), "{}", watch.status());

    quorum.0[2].cli(&["CONFIG", "SET", "min-replicas-to-write", "0"]).unwrap();
    proxies.0[2].delay(Duration::ZERO, ms(50));
    let guard = locks.mutex("m").acquire().await.unwrap();
    eventually("all nodes have voted", LONG, || guard.votes().unwrap().granted() == 3).await;
    assert_eq!(watch.status().voting(), 3, "{}", watch.status());
}

/// The release can succeed once the hung node is back, so its error must be retryable.
#[tokio::test(flavor = "multi_thread")]
async fn one_misconfigured_node_and_one_hung_node_are_an_outage() {
    keep_defaults();
    let mut quorum = TestNodes::start_initialized(3).await;
    quorum.0[0].cli(&["CONFIG", "SET", "requirepass", "right-secret"]).unwrap();
    let guard = quorum.locks().mutex("m").acquire().await.unwrap();
    quorum.0[1].freeze().unwrap();
    let error = guard.release().await.unwrap_err();
    assert!(error.is_retryable(), "{error:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_password_is_retryable_only_if_it_can_rotate() {
    let quorum = TestNodes::start(1);
    quorum.0[0].cli(&["CONFIG", "SET", "requirepass", "right-secret"]).unwrap();
    let node = || at(quorum.0[0].port());
    for (node, can_rotate) in [(node().password("old"), false), (node().password_from(|| Ok("old".into())), true)] {
        let error = quorum_locks(redlock([node])).mutex("m").try_acquire().await.unwrap_err();
        assert_eq!((error.kind(), error.is_retryable()), (ErrorKind::Misconfigured, can_rotate), "{error}");
    }
}

/// Reading the votes resumes the request to the cluster, which needs timers.
#[test]
#[ignore = "long: it starts a cluster"]
fn late_vote_of_a_cluster_can_be_read_without_a_runtime() {
    keep_defaults();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let (mut cluster, quorum) = (Cluster::start(&[]).unwrap(), TestNodes::start(2));
    let options = redlock(quorum.ports().into_iter().map(at).chain([cluster_at(cluster.nodes[0].port())]));
    runtime.block_on(quorum.initialize_with(options.clone()));
    cluster.nodes.iter_mut().for_each(|node| node.freeze().unwrap());
    let guard = blocking::Locks::from(quorum_locks(options)).mutex("m").acquire().unwrap();
    // Wait until the follow-up renewal is over, so that only this thread polls the request.
    std::thread::sleep(ms(100));
    cluster.nodes.iter_mut().for_each(|node| node.thaw().unwrap());
    let start = Instant::now();
    while matches!(guard.votes().unwrap().nodes[2].vote, Vote::Open) {
        assert!(start.elapsed() < LONG, "the cluster never voted");
        std::thread::yield_now();
    }
    guard.ensure_held().unwrap();
}

async fn holder_count(locks: &Locks) -> usize {
    locks.inspect("m", Primitive::Mutex).await.unwrap().holders.len()
}

#[tokio::test(flavor = "multi_thread")]
async fn hold_that_depends_on_an_unreachable_node_is_shown_and_can_be_broken() {
    let quorum = TestNodes::start_initialized(3).await;
    for node in &quorum.0[..2] {
        node.cli(&["SET", "m", THEIRS, "PX", "600000"]).unwrap();
    }
    let proxies = quorum.proxies();
    proxies.cut(0);
    let locks = proxies.locks();
    assert_eq!(holder_count(&locks).await, 1);
    assert_eq!(locks.with_physical_names().force_release("m", Primitive::Mutex).await.unwrap().len(), 1);
    assert_eq!(holder_count(&locks).await, 0, "two nodes rule out a holder");
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_lost_its_data_does_not_rule_out_a_hold() {
    let mut quorum = TestNodes::start_initialized(3).await;
    for node in &quorum.0[..2] {
        node.cli(&["SET", "m", THEIRS, "PX", "600000"]).unwrap();
    }
    quorum.0[0].restart().unwrap();
    assert_eq!(holder_count(&quorum.locks()).await, 1, "no client has noticed the restart");
    assert_eq!(holder_count(&quorum.ready().await).await, 1, "the node is quarantined");
}

#[tokio::test(flavor = "multi_thread")]
async fn unused_nodes_rule_out_a_hold() {
    let quorum = TestNodes::start(3);
    quorum.0[0].cli(&["SET", "m", THEIRS, "PX", "600000"]).unwrap();
    assert_eq!(holder_count(&quorum.locks()).await, 0);
}

async fn quorum_finding(locks: Locks) -> Severity {
    locks.diagnose().await.unwrap().iter().find(|finding| finding.about == "quorum").unwrap().severity
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_counts_only_the_nodes_that_can_vote() {
    let quorum = TestNodes::start_initialized(3).await;
    for (node, severity) in quorum.0.iter().zip([Severity::Warning, Severity::Problem]) {
        node.cli(&["FLUSHALL"]).unwrap();
        assert_eq!(quorum_finding(quorum.locks()).await, severity);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_knows_that_new_nodes_vote_only_if_all_can_be_reached() {
    let quorum = TestNodes::start(3);
    let proxies = quorum.proxies();
    proxies.cut(0);
    assert_eq!(quorum_finding(proxies.locks()).await, Severity::Problem);
    assert_eq!(proxies.locks().mutex("m").try_acquire().await.unwrap_err().kind(), ErrorKind::NoQuorum);
    assert_eq!(quorum_finding(quorum.locks()).await, Severity::Fine, "the next client lifts the quarantine");
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_knows_that_a_new_node_is_quarantined_once_the_others_can_vote() {
    let mut quorum = TestNodes::start(3);
    quorum.0[2].kill().unwrap();
    let redlock = quorum.redlock().longest_lease(ms(2000));
    checked(quorum_locks(redlock.clone())).await.close().await;
    quorum.0[2].restart().unwrap();
    tokio::time::sleep(ms(2100)).await;
    assert_eq!(quorum_finding(quorum_locks(redlock)).await, Severity::Warning);
}

/// A client that has quarantine disabled must not end a node's quarantine for other clients.
#[tokio::test(flavor = "multi_thread")]
async fn disabling_quarantine_does_not_affect_other_clients() {
    let mut quorum = TestNodes::start_initialized(3).await;
    for node in &mut quorum.0[..2] {
        node.restart().unwrap();
    }
    let refused = async || {
        let locks = quorum.locks();
        // On a busy machine, connecting may take longer than one attempt.
        let _ = locks.check().await;
        locks.mutex("m").try_acquire().await.unwrap_err()
    };
    assert_error(&refused().await, ErrorKind::NoQuorum, &["quarantined"]);
    let without_quarantine = quorum_locks(quorum.redlock().quarantine(false));
    let guard = without_quarantine.mutex("m").try_acquire().await.unwrap().expect("this client ignores the quarantine");
    guard.release().await.unwrap();
    assert_error(&refused().await, ErrorKind::NoQuorum, &["quarantined"]);
}

/// A corrupt membership record counts as a loss of data, and the node recovers.
#[tokio::test(flavor = "multi_thread")]
async fn corrupt_membership_record_is_rewritten() {
    let quorum = TestNodes::start_initialized(3).await;
    let locks = quorum.ready().await;
    quorum.0[0].cli(&["SET", "pilotman:quorum", "garbage"]).unwrap();
    let record = || quorum.0[0].cli(&["GET", "pilotman:quorum"]).unwrap();
    let start = Instant::now();
    while !record().text().is_some_and(|record| record.starts_with("test/3|")) {
        assert!(start.elapsed() < LONG, "{:?}", record());
        let guard = within("two nodes are enough", LONG, locks.mutex("m").acquire()).await.unwrap();
        guard.release().await.unwrap();
    }
}
