//! Tests that a server listed under two addresses gets only one vote, even if the user can't read its run id.

use pilotman_core::backend::Severity;
use pilotman_core::{ErrorKind, Locks};
use pilotman_redis::RedisNode;
use pilotman_testkit::proxy::Proxy;

use crate::common::{LONG, assert_error, at, ms, within};
use crate::redlock::quorum::{TestNodes, quorum_locks, redlock};

/// Starts servers with a user who lacks permission to run `INFO`, and so can't read the run id.
fn servers(count: usize) -> TestNodes {
    let quorum = TestNodes::start(count);
    for node in &quorum.0 {
        node.cli(&["ACL", "SETUSER", "job", "on", ">secret", "~*", "&pilotman:*", "+@all", "-info"]).unwrap();
    }
    quorum
}

/// Returns a node that logs in as the user who can't run `INFO`.
fn without_info(port: u16) -> RedisNode {
    at(port).username("job").password("secret")
}

async fn duplicate_findings(locks: &Locks) -> Vec<Severity> {
    let findings = locks.diagnose().await.unwrap();
    findings.iter().filter(|finding| finding.about == "same-server").map(|finding| finding.severity).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn duplicate_server_is_refused_without_info() {
    let quorum = servers(1);
    let port = quorum.0[0].port();
    let alias = Proxy::in_front_of(port).unwrap();
    for second in [without_info(alias.port()), without_info(alias.port()).database(1), at(alias.port())] {
        let locks = || quorum_locks(redlock([without_info(port), second.clone()]).quarantine(false));
        assert_error(&locks().mutex("m").try_acquire().await.unwrap_err(), ErrorKind::Misconfigured, &["same server"]);
        assert_error(&locks().check().await.unwrap_err(), ErrorKind::Misconfigured, &["same server"]);
        assert_eq!(duplicate_findings(&locks()).await, [Severity::Problem]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn distinct_servers_vote_without_info() {
    let quorum = servers(2);
    let locks = quorum_locks(redlock(quorum.ports().into_iter().map(without_info)).quarantine(false));
    locks.check().await.unwrap();
    assert_eq!(locks.mutex("m").acquire().await.unwrap().votes().unwrap().granted(), 2);
    assert_eq!(duplicate_findings(&locks).await, []);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: waits for a lease to end"]
async fn duplicate_that_connects_after_the_grant_renews_nothing() {
    let mut quorum = servers(2);
    let ports = quorum.ports();
    let alias = Proxy::in_front_of(ports[0]).unwrap();
    alias.refuse();
    let locks = quorum_locks(redlock([ports[0], alias.port(), ports[1]].map(without_info)).quarantine(false));
    locks.check().await.unwrap();
    let guard = locks.mutex("m").lease(ms(6000)).acquire().await.unwrap();
    alias.accept_again().unwrap();
    quorum.0[1].kill().unwrap();
    within("the hold is lost once only one distinct server has it", LONG, guard.lost()).await;
}
