//! Tests that physical names interoperate with the .NET library and other programs.

use pilotman_core::{ErrorKind, Primitive};

use crate::common::{assert_no_locks, connection, has_holders_and_waiters, locks, server, until, with_timeout};

/// `dotnet-names.jsonl` has the resource names that the .NET library produced for 511 lock names. Each line is
/// `[name, physical name]`; the physical name is omitted if it equals the name.
#[test]
fn names_match_the_dotnet_library() {
    let server = server();
    let locks = locks(&server);
    for line in include_str!("../dotnet-names.jsonl").lines() {
        let row: Vec<String> = serde_json::from_str(line).unwrap();
        assert_eq!(locks.physical_name(&row[0], Primitive::Mutex).unwrap(), *row.last().unwrap(), "{:?}", row[0]);
    }
}

#[tokio::test]
async fn physical_name_selects_the_lock_of_another_program() {
    let server = server();
    let (ours, mut other) = (locks(&server), connection(&server).await);
    let physical = ours.with_physical_names();
    let long = "Migrations of the shop, all of them together";
    for resource in ["Migrations", long] {
        let acquire =
            format!("DECLARE @r int; EXEC @r = sp_getapplock N'{resource}', 'Exclusive', 'Session', 0; SELECT @r");
        other.simple_query(acquire).await.unwrap().into_results().await.unwrap();
        let mutex = physical.mutex(resource);
        assert!(mutex.try_acquire().await.unwrap().is_none());
        assert_eq!(physical.inspect(resource, Primitive::Mutex).await.unwrap().holders.len(), 1);
        let listed = &ours.list().await.unwrap()[0].physical;
        if resource == long {
            // The server lists only the start of a long name. That is refused as a name: it would be a different lock.
            let error = physical.mutex(listed).try_acquire().await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidName, "{listed}: {error}");
        } else {
            assert_eq!(listed, resource);
        }
        let waiting = tokio::spawn(async move { mutex.acquire().await });
        until("the waiter queues", || has_holders_and_waiters(&server, resource, 1, 1)).await;
        let release = format!("DECLARE @r int; EXEC @r = sp_releaseapplock N'{resource}', 'Session'; SELECT @r");
        other.simple_query(release).await.unwrap().into_results().await.unwrap();
        with_timeout("the waiter gets the lock", waiting).await.unwrap().unwrap().release().await.unwrap();
    }
    other.close().await.unwrap();
    assert_no_locks(&server).await;
}
