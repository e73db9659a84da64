//! Tests the resources that stand for a semaphore's permits.

use std::time::Duration;

use crate::common::{assert_no_locks, locks, server, until, with_timeout};

#[tokio::test]
async fn caller_gets_no_permit_while_the_holders_reach_its_limit() {
    let server = server();
    let (holders, other) = (locks(&server), locks(&server));
    let mut held = Vec::new();
    for _ in 0..5 {
        let before: Vec<_> = server.locks().into_iter().map(|row| row.resource).collect();
        let guard = holders.semaphore("s", 5).acquire().await.unwrap();
        held.push((server.locks().into_iter().map(|row| row.resource).find(|new| !before.contains(new)), guard));
    }
    held.sort_by(|one, other| one.0.cmp(&other.0));
    let mut held = held.into_iter().map(|(_, guard)| guard);
    // The server grants permit 0 to this waiter. The waiter must release it again, because its limit is one holder and
    // other permits are still held.
    let one = other.semaphore("s", 1);
    let waiter = tokio::spawn(async move { one.try_acquire_for(Duration::from_secs(1)).await });
    until("the waiter queues", || waiter.is_finished() || server.locks().iter().any(|row| !row.granted)).await;
    for guard in held.by_ref().take(3) {
        guard.release().await.unwrap();
    }
    assert!(!matches!(waiter.await.unwrap(), Ok(Some(_))), "a caller with limit 1 was admitted despite other holders");
    until("the waiter has left", || server.locks().len() == 2).await;
    for locks in [&holders, &other] {
        assert!(locks.semaphore("s", 2).try_acquire().await.unwrap().is_none());
        locks.semaphore("s", 3).try_acquire().await.unwrap().unwrap().release().await.unwrap();
    }
    let two = other.semaphore("s", 2);
    let waiter = tokio::spawn(async move { two.acquire().await });
    until("the waiter has the gate", || server.locks().len() > 2).await;
    held.next().unwrap().release().await.unwrap();
    drop((with_timeout("one holder is left", waiter).await.unwrap().unwrap(), held));
    assert_no_locks(&server).await;
}

/// Permits use the same resource names as the .NET library's semaphore tickets.
#[tokio::test]
async fn permits_use_dotnet_resource_names() {
    let server = server();
    let permit = locks(&server).semaphore("a", 1).acquire().await.unwrap();
    let rows = server.locks();
    assert_eq!(rows[0].resource, "aca978112ca1bbdcafac231b39a23dc4da786eff8147c4e72b9807785afee48bbsemaphore0");
    permit.release().await.unwrap();
}
