//! Tests which nodes pruning deletes.

use std::time::Duration;

use pilotman_zookeeper::zookeeper_client::{Acls, CreateMode};

use crate::common::{children, client, create_node, locks_with, options, unique, zookeeper};

#[tokio::test]
async fn only_unused_marked_nodes_and_own_records_are_deleted() {
    let (port, directories) = (zookeeper(), ["/ours", "/theirs"].map(unique));
    let [ours, theirs] =
        directories.each_ref().map(|directory| locks_with(options(port).directory(directory).unwrap()));
    let job = theirs.mutex("job").job().at_least(Duration::from_micros(1));
    assert!(!job.run(async |_| ()).await.unwrap().is_skipped());
    let (admin, directory) = (client(port).await, &directories[0]);
    let guard = ours.mutex("held").acquire().await.unwrap();
    create_node(&admin, &format!("{directory}/unmarked")).await;
    // A killed client leaves such a node.
    let persistent = CreateMode::Persistent.with_acls(Acls::anyone_all());
    admin.create(&format!("{directory}/left"), b"pilotman", &persistent).await.unwrap();

    let pruned = ours.prune(Duration::ZERO).await.unwrap();
    assert_eq!(Vec::from_iter(pruned.iter().map(|leftover| leftover.name.as_deref())), [Some("left")]);
    assert_eq!(children(&admin, directory).await, ["held", "unmarked"]);
    assert!(job.last_run().await.unwrap().is_some());
    guard.release().await.unwrap();
}
