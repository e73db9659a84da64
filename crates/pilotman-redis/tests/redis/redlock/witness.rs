//! A holder witnesses the restarts of its nodes, so that no later client takes them for a new quorum.

use pilotman_core::{ErrorKind, Primitive};
use pilotman_testkit::servers::redis::Node;

use super::quorum::{TestNodes, checked, quorum_locks, redlock};
use crate::common::setups::{user_without_info, without_info};
use crate::common::{SHORT_TIMEOUT, assert_error, at, eventually, get};

#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_restart_in_turn_between_two_renewals_stay_quarantined() {
    let mut nodes = TestNodes::start_initialized(3).await;
    let guard = nodes.ready().await.mutex("m").lease(std::time::Duration::from_secs(60)).acquire().await.unwrap();
    nodes.held_on("m", 3).await;
    for node in &mut nodes.0 {
        node.restart().unwrap();
        // The holder has no quorum after the second restart, and then no reason to come back.
        if guard.ensure_held().is_ok() {
            let has_record = || get(node, "pilotman:quorum").is_some() || guard.ensure_held().is_err();
            eventually("the holder is back before its next renewal", SHORT_TIMEOUT, has_record).await;
        }
    }
    assert!(nodes.locks().mutex("m").try_acquire().await.unwrap_err().is_quarantine());
    drop(guard);
}

#[tokio::test(flavor = "multi_thread")]
async fn user_without_info_gets_no_lock_but_can_inspect_and_break_one() {
    let nodes = [(); 3].map(|()| Node::start(&user_without_info()).unwrap());
    let all = || nodes.iter().map(|node| at(node.port()));
    let _guard = checked(quorum_locks(redlock(all()))).await.mutex("m").acquire().await.unwrap();

    let blind = quorum_locks(redlock(all().map(without_info)));
    assert_error(&blind.check().await.unwrap_err(), ErrorKind::Misconfigured, &["+info"]);
    assert_error(&blind.mutex("other").try_acquire().await.unwrap_err(), ErrorKind::Misconfigured, &["+info"]);
    assert_eq!(blind.list().await.unwrap().len(), 1);
    assert_eq!(blind.force_release("m", Primitive::Mutex).await.unwrap().len(), 1);
}
