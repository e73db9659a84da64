//! Requests and transactions stay within the servers' default size limits (`jute.maxbuffer`).

use pilotman_core::{ErrorKind, Name, Primitive};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::proxy::{Cut, Proxy};
use pilotman_testkit::servers::zookeeper::ZooKeeper as Server;
use pilotman_zookeeper::zookeeper_client::{Acls, CreateMode};

use crate::common::{client, create_node, locks_with, ms, options, unique, wait_for_queue, zookeeper};

fn longest_name() -> String {
    let name = unique("long");
    format!("{name}{}", "x".repeat(Name::MAX_BYTES - name.len()))
}

/// `inspect` reads nodes with the same code as a renewal and as the search for a node after a lost reply, so this
/// test covers all three.
#[tokio::test(flavor = "multi_thread")]
async fn reads_of_long_paths_are_split() {
    let (client, name) = (client(zookeeper()).await, longest_name());
    create_node(&client, &format!("/{name}")).await;
    let mode = CreateMode::EphemeralSequential.with_acls(Acls::anyone_all());
    // 17 paths of 64 KiB each exceed the 1 MiB limit of a request.
    for _ in 0..17 {
        client.create(&format!("/{name}/read-"), b"", &mode).await.unwrap();
    }
    // On a busy machine, a request this large can outlast the connection timeout of a short session.
    let ours = locks_with(options(zookeeper()).session_timeout(ms(30_000)));
    let inspection = ours.inspect(&name, Primitive::Read).await;
    for child in client.list_children(&format!("/{name}")).await.unwrap() {
        client.delete(&format!("/{name}/{child}"), None).await.unwrap();
    }
    client.delete(&format!("/{name}"), None).await.unwrap();
    assert_eq!(inspection.map(|inspection| inspection.holders.len()).map_err(|error| error.kind()), Ok(17));
}

/// The transaction that ends a session lists all of that session's nodes. If it is too large, the server can't read it
/// back from its log, and fails to restart.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it waits for a session to expire, and restarts a server"]
async fn server_can_restart_after_a_session_at_its_lock_limit_expires() {
    keep_defaults();
    let mut server = Server::start(&[]).unwrap();
    let proxy = Proxy::in_front_of(server.port()).unwrap();
    let ours = locks_with(options(proxy.port()).session_timeout(ms(30_000)));
    let (mut guards, mut errors) = (Vec::new(), Vec::new());
    for _ in 0..35 {
        match ours.mutex(longest_name()).acquire().await {
            Ok(guard) => guards.push(guard),
            Err(error) => errors.push((error.kind(), error.to_string().contains("too many locks"))),
        }
    }
    // Releases make room for another hold.
    guards.pop().unwrap().release().await.unwrap();
    guards.pop().unwrap().release().await.unwrap();
    let name = longest_name();
    guards.push(ours.mutex(&name).acquire().await.unwrap());
    proxy.refuse();
    proxy.cut(Cut::Reset);
    wait_for_queue(&client(server.port()).await, &format!("/{name}"), 0).await;
    server.restart().unwrap();
    // A session has room for 30 such nodes, so 5 of the 35 acquires fail. Up to 2 more can fail, because a slow acquire
    // can briefly use two nodes.
    assert!((5..=7).contains(&errors.len()), "{errors:?}");
    assert!(errors.iter().all(|error| *error == (ErrorKind::Unavailable, true)), "{errors:?}");
}
