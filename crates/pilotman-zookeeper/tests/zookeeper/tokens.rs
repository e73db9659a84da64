//! Tests the fencing tokens of holders that share a lock.

use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::proxy::Proxy;

use crate::common::{
    children, client, create_node, eventually, locks, locks_with, ms, options, unique, wait_for_grant, wait_for_queue,
    waiter, zookeeper,
};

/// After a second without a reply, the engine makes a second attempt for the same waiter. A semaphore grants both
/// attempts, and the spare permit goes to the next caller.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: each reply takes 0.8 s"]
async fn spare_permit_has_a_newer_token_than_earlier_holders() {
    keep_defaults();
    let (client, name) = (client(zookeeper()).await, unique("spare"));
    let path = format!("/{name}");
    create_node(&client, &path).await;
    let proxy = Proxy::in_front_of(zookeeper()).unwrap();
    let (slow, fast) = (locks_with(options(proxy.port()).session_timeout(ms(60_000))), locks(zookeeper()));
    slow.check().await.unwrap();
    fast.check().await.unwrap();
    proxy.delay(ms(0), ms(800));
    let semaphore = slow.semaphore(&name, 5);
    let _first = semaphore.acquire().await.unwrap();
    eventually("each permit has its token", || async {
        let Some(last) = children(&client, &path).await.pop() else { return false };
        client.get_data(&format!("{path}/{last}")).await.is_ok_and(|(data, _)| data == b"ACQUIRED")
    })
    .await;
    let earlier = fast.semaphore(&name, 5).acquire().await.unwrap();
    let later = semaphore.acquire().await.unwrap();
    assert!(later.token() > earlier.token(), "{:?} came after {:?}", later.token(), earlier.token());
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_that_one_release_admits_have_different_tokens() {
    let (client, name) = (client(zookeeper()).await, unique("readers"));
    let writer = locks(zookeeper()).rw_lock(&name).write().await.unwrap();
    let [one, other] = [(); 2].map(|()| waiter(locks(zookeeper()).rw_lock(&name).reader()));
    wait_for_queue(&client, &format!("/{name}"), 3).await;
    let before = writer.token();
    writer.release().await.unwrap();
    let (one, other) = (wait_for_grant(one).await.0, wait_for_grant(other).await.0);
    assert_ne!(one.token(), other.token());
    assert!(one.token().min(other.token()) > before);
}
