//! Tests the deletion of the node of a lock.

use pilotman_core::Release;

use crate::common::{client, locks, unique, wait_for_grant, wait_for_queue, waiter, zookeeper};

#[tokio::test(flavor = "multi_thread")]
async fn first_release_deletes_the_lock_node_unless_others_use_it() {
    let (client, ours, others) = (client(zookeeper()).await, locks(zookeeper()), locks(zookeeper()));
    let [unused, written, awaited] = ["unused", "written", "awaited"].map(unique);
    let all = ours.acquire_all([&unused, &written, &awaited]).await.unwrap();
    client.set_data(&format!("/{written}"), b"a flag", None).await.unwrap();
    let waiting = waiter(&others.mutex(&awaited));
    wait_for_queue(&client, &format!("/{awaited}"), 2).await;
    assert_eq!(all.release().await.unwrap(), Release::Released);
    assert_eq!(client.check_stat(&format!("/{unused}")).await.unwrap(), None);
    assert_eq!(client.get_data(&format!("/{written}")).await.unwrap().0, b"a flag");
    assert_eq!(wait_for_grant(waiting).await.0.release().await.unwrap(), Release::Released);
}
