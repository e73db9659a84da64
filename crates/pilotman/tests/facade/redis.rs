//! Tests `Locks::connect` with Redis URLs against real servers.

use std::time::Duration;

use pilotman::{ErrorKind, Locks};
use pilotman_testkit::servers::redis::Node;
use pilotman_testkit::servers::shared;
use pilotman_testkit::wait::eventually;

#[tokio::test]
async fn redis_url_opens_redis_locks() {
    let server = shared("redis").unwrap();
    let port = server.ports()[0];
    let prefix = format!("prefix=facade-{}:", std::process::id());
    let url = format!("redis://127.0.0.1:{port}/0?lease=20s&client-name=facade&{prefix}");
    let locks = Locks::connect(&url).await.unwrap();
    locks.check().await.unwrap();
    let other = Locks::connect(&format!("{}?{prefix}", server.url())).await.unwrap();

    let guard = locks.mutex("invoice:42").acquire().await.unwrap();
    let remaining = guard.remaining().unwrap();
    assert!(remaining > Duration::ZERO && remaining <= Duration::from_secs(20), "{remaining:?}");
    assert!(other.mutex("invoice:42").try_acquire().await.unwrap().is_none());
    let token = guard.token().unwrap();
    guard.release().await.unwrap();
    let guard = other.mutex("invoice:42").acquire().await.unwrap();
    assert!(guard.token().unwrap() > token);
    assert!(guard.remaining().unwrap() > Duration::from_secs(20), "the default lease is longer");
    guard.release().await.unwrap();
}

/// .NET programs and cloud portals give a server as `host:port` or as a connection string.
#[tokio::test]
async fn bare_address_and_connection_string_name_the_same_server() {
    let server = shared("redis").unwrap();
    let port = server.ports()[0];
    let name = format!("facade-bare-{}", std::process::id());
    let bare = Locks::connect(&format!("127.0.0.1:{port}")).await.unwrap();
    let connection_string = format!("127.0.0.1:{port},ssl=False,abortConnect=False,connectTimeout=20000,name=facade");
    let other = Locks::connect(&connection_string).await.unwrap();
    let guard = bare.mutex(&name).acquire().await.unwrap();
    assert!(other.mutex(&name).try_acquire().await.unwrap().is_none());
    guard.release().await.unwrap();
    other.mutex(&name).acquire().await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn password_files_and_unix_sockets_work() {
    if pilotman_testkit::servers::is_skipped("redis") {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("redis.sock").display().to_string();
    // The test kit's health check connects as the default user, so leave that user alone and add another.
    let server = Node::start(&["--unixsocket", &socket]).unwrap();
    server.cli(&["ACL", "SETUSER", "job", "on", ">p+w/d @%", "~*", "&*", "+@all"]).unwrap();
    let secret = directory.path().join("secret");
    std::fs::write(&secret, "p+w/d @%\n").unwrap();
    let file = secret.display();

    let urls = [
        format!("redis+unix://{socket}?username=job&password-file={file}"),
        format!("redis://job@127.0.0.1:{}?password-file={file}", server.port()),
        format!("redis://job:p+w%2Fd%20%40%25@127.0.0.1:{}", server.port()),
        format!("redis://127.0.0.1:{}?username=job&password=p+w/d%20@%25", server.port()),
        format!("127.0.0.1:{},user=job,password=p+w/d @%", server.port()),
    ];
    for url in urls {
        let locks = Locks::connect(&url).await.unwrap();
        let guard = locks.mutex("a").acquire().await.unwrap_or_else(|error| panic!("{url}: {error}"));
        let clients = server.cli(&["CLIENT", "LIST"]).unwrap().to_string();
        assert!(clients.contains("user=job"), "{clients}");
        guard.release().await.unwrap();
        locks.close().await;
    }

    let wrong = Locks::connect(&format!("redis://job:hunter2@127.0.0.1:{}", server.port())).await.unwrap();
    let error = wrong.mutex("a").acquire().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Misconfigured, "{error}");
    assert!(error.has_no_effect() && !format!("{error:?}").contains("hunter2"), "{error:?}");
}

#[tokio::test]
async fn stopped_server_is_unavailable() {
    let port = pilotman_testkit::net::free_ports(1).unwrap()[0];
    let locks = Locks::connect(&format!("127.0.0.1:{port}")).await.unwrap();
    let error = locks.mutex("a").acquire().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert!(error.is_retryable() && error.has_no_effect(), "{error:?}");
}

/// Percent-encodes every byte except letters and digits.
fn encoded(url: &str) -> String {
    percent_encoding::utf8_percent_encode(url, percent_encoding::NON_ALPHANUMERIC).to_string()
}

/// Opens the same quorum with two URLs: one with shared options, and one with options for each node, such as a login.
#[tokio::test]
async fn redlock_url_opens_a_quorum() {
    if pilotman_testkit::servers::is_skipped("redis") {
        return;
    }
    let mut nodes: Vec<Node> = (0..3).map(|_| Node::start(&[]).unwrap()).collect();
    nodes[2].cli(&["ACL", "SETUSER", "job", "on", ">p+w/d @%", "~*", "&*", "+@all"]).unwrap();
    let ports: Vec<u16> = nodes.iter().map(Node::port).collect();
    let hosts = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect::<Vec<_>>().join(",");
    let shared_options_url =
        format!("redlock://{hosts}?lease=15s&key-format=jobs:{{}}&longest-lease=20s&quorum-name=facade");
    let per_node = [
        format!("redis://127.0.0.1:{}?key-format=jobs:{{}}", ports[0]),
        format!("redis://127.0.0.1:{}?prefix=jobs:", ports[1]),
        format!("redis://job:p+w%2Fd%20%40%25@127.0.0.1:{}?prefix=jobs:", ports[2]),
    ];
    let per_node = per_node.map(|url| format!("node={}", encoded(&url))).join("&");
    let per_node = format!("redlock://?{per_node}&longest-lease=20s&quorum-name=facade");
    let locks = Locks::connect(&shared_options_url).await.unwrap();
    locks.check().await.unwrap();
    let other = Locks::connect(&per_node).await.unwrap();
    other.check().await.unwrap();
    // A call returns once a majority has answered, so one node may lag.
    eventually("the client should log in", || {
        nodes[2].cli(&["CLIENT", "LIST"]).unwrap().to_string().contains("user=job")
    });

    let guard = locks.mutex("invoice:42").acquire().await.unwrap();
    assert!(guard.remaining().unwrap() <= Duration::from_secs(15));
    for node in &nodes {
        eventually("the node should get the hold", || {
            node.cli(&["EXISTS", "jobs:invoice:42"]).unwrap().integer() == Some(1)
        });
    }
    assert!(other.mutex("invoice:42").try_acquire().await.unwrap().is_none());
    let token = guard.token().unwrap();
    guard.release().await.unwrap();

    // The quorum survives one failed node, but not two.
    nodes[0].kill().unwrap();
    let guard = other.mutex("invoice:42").acquire().await.unwrap();
    assert!(guard.token().unwrap() > token);
    guard.release().await.unwrap();
    nodes[1].kill().unwrap();
    let error = other.mutex("invoice:42").acquire().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NoQuorum, "{error}");
    assert!(error.is_retryable() && error.votes().is_some(), "{error:?}");
    assert!(!format!("{error:?}").contains("p+w/d"), "{error:?}");
    locks.close().await;
    other.close().await;
}
