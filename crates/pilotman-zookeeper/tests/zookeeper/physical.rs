//! Tests that physical names match the .NET library's, and can address other programs' nodes.

use pilotman_core::{ErrorKind, Primitive};
use pilotman_zookeeper::Layout;
use pilotman_zookeeper::zookeeper_client::{Acls, CreateMode};

use crate::common::{
    client, create_node, locks, locks_with, options, unique, wait_for_grant, wait_for_queue, waiter, zookeeper,
};

/// Each of the file's 511 rows has a name and the physical name that the .NET library derives from it. If the two are
/// equal, the row has only the name.
#[test]
fn names_are_those_of_the_dotnet_library() {
    let locks = locks(1);
    for line in include_str!("../dotnet-names.jsonl").lines() {
        let row: Vec<String> = serde_json::from_str(line).unwrap();
        assert_eq!(locks.physical_name(&row[0], Primitive::Mutex).unwrap(), *row.last().unwrap(), "{:?}", row[0]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_of_another_program_is_named_by_its_path() {
    let port = zookeeper();
    let (other, directory) = (client(port).await, format!("/{}", unique("physical")));
    let path = format!("{directory}/import");
    create_node(&other, &directory).await;
    create_node(&other, &path).await;
    // go-zookeeper names its nodes like this.
    let node = format!("{path}/_c_0123456789abcdef0123456789abcdef-lock-");
    let sequential = CreateMode::EphemeralSequential.with_acls(Acls::anyone_all());
    let number = other.create(&node, b"", &sequential).await.unwrap().1;
    let locks = locks_with(options(port).layout(Layout::Curator)).with_physical_names();
    assert!(locks.mutex(&path).try_acquire().await.unwrap().is_none());
    assert_eq!(locks.inspect(&path, Primitive::Mutex).await.unwrap().holders.len(), 1);
    let waiting = waiter(&locks.mutex(&path));
    wait_for_queue(&other, &path, 2).await;
    other.delete(&format!("{node}{number}"), None).await.unwrap();
    wait_for_grant(waiting).await.0.release().await.unwrap();
    for bad in ["import", "/", "/a/", "/a/../b"] {
        assert_eq!(locks.mutex(bad).try_acquire().await.unwrap_err().kind(), ErrorKind::InvalidName, "{bad}");
    }
    locks.close().await;
}
