//! `doctor` tells a full cache, which works, from a full server that has nothing left to evict.

use pilotman_core::Locks;
use pilotman_core::backend::Severity;
use pilotman_testkit::servers::redis::Node;

use crate::common::setups::{cache, fill};
use crate::common::*;
use crate::redlock::quorum::{checked, quorum_locks, redlock};

async fn severity_of_memory(locks: &Locks) -> Severity {
    locks.diagnose().await.unwrap().iter().find(|finding| finding.about == "memory").unwrap().severity
}

#[tokio::test(flavor = "multi_thread")]
async fn full_memory_is_a_problem_only_if_no_key_expires() {
    let node = Node::start(&cache("volatile-lru")).unwrap();
    let clients = [checked(locks_at(node.port())).await, checked(quorum_locks(redlock([at(node.port())]))).await];
    fill(&node, "full", 1000);
    for locks in &clients {
        assert_eq!(severity_of_memory(locks).await, Severity::Fine);
    }

    node.cli(&["SETRANGE", "backlog", "3000000", "x"]).unwrap();
    node.cli(&["CONFIG", "SET", "maxmemory", "2mb"]).unwrap();
    eventually("the cache is evicted", LONG, || node.info("db0").unwrap().contains("expires=0")).await;
    for locks in &clients {
        assert_eq!(severity_of_memory(locks).await, Severity::Problem);
    }
}
