//! Tests recovery when the server executes a request but its reply is lost.

use pilotman_core::{ErrorKind, Release};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::proxy::Proxy;
use pilotman_zookeeper::Layout;
use pilotman_zookeeper::zookeeper_client::{Acl, Acls, AuthId, CreateMode, Permission};

use crate::common::{
    WAIT_LIMIT, children, client, locks_with, ms, options, unique, wait_for_grant, wait_for_queue, waiter, zookeeper,
};
use crate::gate::{CREATE, Gate};

/// The opcode of a delete request. In the request, it precedes the path.
const DELETE_OPCODE: [u8; 4] = [0, 0, 0, 2];

#[tokio::test(flavor = "multi_thread")]
async fn node_is_found_after_lost_reply() {
    let port = zookeeper();
    let client = client(port).await;
    for (layout, needle) in [(Layout::DotNet, "lock-"), (Layout::Curator, "-lock-")] {
        let name = unique("reply");
        let path = format!("/{name}");
        crate::common::create_node(&client, &path).await;
        let proxy = Proxy::in_front_of(port).unwrap();
        let ours = locks_with(options(proxy.port()).layout(layout).session_timeout(ms(20_000)));
        ours.check().await.unwrap();
        // `ours` must not mistake the node of this other holder for its own.
        let other = locks_with(options(port).layout(layout));
        let held = other.mutex(&name).acquire().await.unwrap();
        proxy.lose_reply(needle, 0);
        let waiting = waiter(&ours.mutex(&name));
        assert!(proxy.wait_lost_replies(1, WAIT_LIMIT), "the proxy should have dropped a reply");
        wait_for_queue(&client, &path, 2).await;
        held.release().await.unwrap();
        let (guard, _) = wait_for_grant(waiting).await;
        assert_eq!(children(&client, &path).await.len(), 1, "there is one node, not two");
        assert!(other.mutex(&name).try_acquire().await.unwrap().is_none());
        assert!(guard.token().is_some());
        assert_eq!(guard.release().await.unwrap(), Release::Released);
        wait_for_queue(&client, &path, 0).await;
        ours.close().await;
        other.close().await;
    }
}

/// The client can't tell a lost request from a lost reply, so it searches for a node that was never created.
#[tokio::test(flavor = "multi_thread")]
async fn search_does_not_find_another_permit_of_the_same_session() {
    for layout in [Layout::DotNet, Layout::Curator] {
        let (gate, name) = (Gate::new(), unique("search"));
        let [ours, theirs] = [gate.port(), zookeeper()]
            .map(|port| locks_with(options(port).layout(layout).session_timeout(ms(40_000))).semaphore(&name, 2));
        let _held = [ours.try_acquire().await.unwrap().unwrap(), theirs.try_acquire().await.unwrap().unwrap()];
        gate.close_for(CREATE, &name);
        let (third, ()) = tokio::join!(ours.try_acquire(), async {
            gate.wait_for_request().await;
            gate.lose();
        });
        assert!(third.unwrap().is_none(), "two permits have three holders");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelled_acquire_leaves_no_node_after_lost_reply() {
    let port = zookeeper();
    let (client, name) = (client(port).await, unique("cancel"));
    let path = format!("/{name}");
    crate::common::create_node(&client, &path).await;
    let proxy = Proxy::in_front_of(port).unwrap();
    let ours = locks_with(options(proxy.port()).session_timeout(ms(20_000)));
    ours.check().await.unwrap();
    proxy.lose_reply("lock-", 0);
    let waiting = waiter(&ours.mutex(&name));
    assert!(proxy.wait_lost_replies(1, WAIT_LIMIT), "the proxy should have dropped a reply");
    waiting.abort();
    wait_for_queue(&client, &path, 0).await;
    ours.mutex(&name).acquire().await.unwrap().release().await.unwrap();
    ours.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_permission_is_reported_after_lost_reply() {
    let (name, acl) = (unique("closed"), [Acl::new(Permission::WRITE, AuthId::anyone())]);
    let closed = CreateMode::Persistent.with_acls(Acls::new(&acl));
    client(zookeeper()).await.create(&format!("/{name}"), b"", &closed).await.unwrap();
    let proxy = Proxy::in_front_of(zookeeper()).unwrap();
    let ours = locks_with(options(proxy.port()).session_timeout(ms(20_000)));
    ours.check().await.unwrap();
    proxy.lose_reply("lock-", 0);
    let error = tokio::time::timeout(WAIT_LIMIT, ours.mutex(&name).acquire()).await.unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Misconfigured, "{error}");
    assert!(proxy.wait_lost_replies(1, WAIT_LIMIT), "the proxy should have dropped a reply");
}

#[tokio::test(flavor = "multi_thread")]
async fn release_succeeds_after_lost_reply() {
    let port = zookeeper();
    let (client, name) = (client(port).await, unique("release"));
    let path = format!("/{name}");
    let proxy = Proxy::in_front_of(port).unwrap();
    let ours = locks_with(options(proxy.port()).session_timeout(ms(20_000)));
    let guard = ours.mutex(&name).acquire().await.unwrap();
    let node = format!("{path}/{}", children(&client, &path).await[0]);
    // Match the opcode followed by the length-prefixed path.
    let mut needle = DELETE_OPCODE.to_vec();
    needle.extend(u32::try_from(node.len()).unwrap().to_be_bytes());
    needle.extend(node.as_bytes());
    proxy.lose_reply(needle, 0);
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    assert!(proxy.wait_lost_replies(1, WAIT_LIMIT), "the proxy should have dropped a reply");
    assert_eq!(children(&client, &path).await.len(), 0);
    ours.close().await;
}

/// The job's start is recorded even though the reply is lost. All other clients will skip the job, so this client must
/// run it.
#[tokio::test(flavor = "multi_thread")]
async fn job_runs_after_lost_reply() {
    let proxy = Proxy::in_front_of(zookeeper()).unwrap();
    let ours = locks_with(options(proxy.port()).session_timeout(ms(20_000)));
    proxy.lose_reply(" running ", 0);
    let job = ours.mutex(unique("job")).job().at_least(WAIT_LIMIT);
    assert!(!job.run(|_| async {}).await.unwrap().is_skipped());
    assert!(proxy.wait_lost_replies(1, WAIT_LIMIT), "the proxy should have dropped a reply");
}

/// The first attempt is stuck in the old connection, and arrives after its undo.
#[tokio::test(flavor = "multi_thread")]
async fn repeated_request_gets_a_new_connection_in_real_time() {
    keep_defaults();
    let (client, name) = (client(zookeeper()).await, unique("silent"));
    let proxy = Proxy::in_front_of(zookeeper()).unwrap();
    let ours = locks_with(options(proxy.port()).session_timeout(ms(30_000)));
    // The reader keeps the lock's node, without which a late creation would fail anyway.
    let reader = ours.rw_lock(&name).read().await.unwrap();
    proxy.stall_existing();
    assert_eq!(ours.mutex(&name).try_acquire().await.unwrap_err().kind(), ErrorKind::Unavailable);
    assert!(ours.election(&name).leader().await.unwrap().is_none());
    let guard = ours.mutex(&name).try_acquire().await.unwrap().expect("there is no rival");
    guard.release().await.unwrap();
    proxy.resume_existing();
    crate::common::eventually("the old connection ends", || async { proxy.open_connections() == 1 }).await;
    assert_eq!(reader.release().await.unwrap(), Release::Released);
    assert_eq!(children(&client, &format!("/{name}")).await, [""; 0]);
}
