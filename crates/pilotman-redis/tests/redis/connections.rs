//! Tests refused connections, and connections that are slow or stop working.

use std::io::Write;
use std::net::TcpListener;
use std::pin::pin;
use std::sync::{Arc, Mutex};

use futures_util::FutureExt;
use pilotman_core::{ErrorKind, Release};
use pilotman_redis::RedisNode;
use pilotman_testkit::certificates::Certificates;
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::proxy::{Flow, Proxy};
use pilotman_testkit::servers::redis::{ADMIN_PASSWORD, Cluster, Node, Tls};

use crate::common::{LONG, assert_error, at, cluster_at, eventually, get, locks, ms, waiter, within};
use crate::tls::tls_cluster;

#[tokio::test]
async fn error_includes_the_reply_of_a_server_at_maxclients() {
    let node = Node::start(&[]).unwrap();
    let mut only_client = node.connect().unwrap();
    only_client.call(&["CONFIG", "SET", "maxclients", "1"]).unwrap();
    for options in [at(node.port()), at(node.port()).password("secret").database(1), cluster_at(node.port())] {
        let error = locks(options).mutex("m").try_acquire().await.unwrap_err();
        assert_error(&error, ErrorKind::Unavailable, &["max number of clients reached", "maxclients"]);
        assert!(error.is_retryable() && error.has_no_effect(), "{error:?}");
    }
}

/// Protected mode never refuses loopback clients, so a stand-in sends the start of the real error message.
#[tokio::test]
async fn error_includes_the_reply_of_a_server_in_protected_mode() {
    let listener = TcpListener::bind(pilotman_testkit::net::free_address()).unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        for client in listener.incoming() {
            client.unwrap().write_all(b"-DENIED Redis is running in protected mode\r\n").unwrap();
        }
    });
    let error = locks(at(port)).mutex("m").try_acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["running in protected mode", "set a password"]);
}

#[tokio::test]
#[ignore = "long: a cluster has to form, and a request to time out"]
async fn silent_connection_to_a_cluster_node_is_replaced() {
    keep_defaults();
    let cluster = Cluster::start(&[]).unwrap();
    let node = &cluster.nodes[cluster.owner(cluster.slot("m").unwrap()).unwrap()];
    let proxy = Proxy::in_front_of(node.port()).unwrap();
    node.cli(&["CONFIG", "SET", "cluster-announce-port", &proxy.port().to_string()]).unwrap();
    let knows_proxy =
        |node: &Node| node.cli(&["CLUSTER", "NODES"]).unwrap().to_string().contains(&format!(":{}@", proxy.port()));
    eventually("all nodes name the proxy", LONG, || cluster.nodes.iter().all(knows_proxy)).await;
    let locks = locks(cluster_at(proxy.port()));
    let held = locks.mutex("{m}held").acquire().await.unwrap();
    proxy.stall_existing();
    assert_eq!(locks.mutex("{m}stuck").try_acquire().await.unwrap_err().kind(), ErrorKind::Unavailable);
    let guard = locks.mutex("{m}stuck").retry_unreachable().acquire_timeout(LONG / 2).await.unwrap();
    for guard in [guard, held] {
        assert_eq!(guard.release().await.unwrap(), Release::Released);
    }
    let counter = node.cli(&["KEYS", "pilotman:token:{*}"]).unwrap().items()[0].to_string();
    let last_token = get(node, &counter);
    proxy.resume_existing();
    tokio::time::sleep(ms(300)).await;
    assert_eq!(get(node, &counter), last_token, "the node ran the acquire from the old connection");
}

#[tokio::test]
#[ignore = "long: a cluster has to form"]
async fn cluster_reads_rotated_certificates() {
    let Tls { node, certificates } = tls_cluster().await;
    let ca = Arc::new(Mutex::new(certificates.ca));
    let path = ca.clone();
    let read = move || Ok(std::fs::read(&*path.lock().unwrap()).unwrap());
    let locks = locks(cluster_at(node.port()).password(ADMIN_PASSWORD).ca_from(read));
    let held = locks.mutex("held").acquire().await.unwrap();

    let directory = node.directory().join("rotated");
    std::fs::create_dir(&directory).unwrap();
    let rotated = Certificates::make(&directory).unwrap();
    let (certificate, key) = (rotated.server.to_str().unwrap(), rotated.server_key.to_str().unwrap());
    node.cli(&["CONFIG", "SET", "tls-cert-file", certificate, "tls-key-file", key]).unwrap();
    *ca.lock().unwrap() = rotated.ca;
    node.cli(&["CLIENT", "KILL", "USER", "default"]).unwrap();
    drop(locks.mutex("m").retry_unreachable().acquire_timeout(LONG / 2).await.unwrap());
    assert_eq!(held.release().await.unwrap(), Release::Released);
}

/// The test re-runs itself in a child process, where `localhost` has two addresses.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn second_address_is_used_if_the_first_is_silent() {
    use pilotman_testkit::{needs, servers};
    use tokio::net::{TcpSocket, TcpStream, lookup_host};

    const ENDPOINT: &str = "PILOTMAN_TWO_ADDRESSES";
    if let Ok(endpoint) = std::env::var(ENDPOINT) {
        let first = lookup_host("localhost:1").await.unwrap().next().unwrap();
        assert_eq!(first.ip().to_string(), "127.0.0.2");
        let locks = locks(RedisNode::endpoint(endpoint).unwrap());
        let guard = locks.mutex("m").acquire_timeout(LONG).await.unwrap();
        assert_eq!(guard.release().await.unwrap(), Release::Released);
        return;
    }
    let node = Node::start(&[]).unwrap();
    // A listener with a full backlog drops new connections silently.
    let (socket, address) = (TcpSocket::new_v4().unwrap(), ([127, 0, 0, 2], node.port()).into());
    socket.bind(address).unwrap();
    let (_listener, mut backlog) = (socket.listen(0).unwrap(), Vec::new());
    while let Ok(stream) = tokio::time::timeout(ms(250), TcpStream::connect(address)).await {
        backlog.push(stream.unwrap());
    }
    let hosts = node.directory().join("hosts");
    std::fs::write(&hosts, "127.0.0.2 localhost\n127.0.0.1 localhost\n").unwrap();
    let child = std::process::Command::new(std::env::current_exe().unwrap())
        .arg("second_address_is_used_if_the_first_is_silent")
        .env("LD_PRELOAD", servers::program(&needs::NSS_WRAPPER).unwrap())
        .env("NSS_WRAPPER_HOSTS", hosts)
        .env(ENDPOINT, format!("localhost:{}", node.port()))
        .output()
        .unwrap();
    assert!(String::from_utf8_lossy(&child.stdout).contains("ok. 1 passed"), "{child:?}");
}

#[tokio::test]
#[ignore = "long: each round trip takes 0.4 s"]
async fn slow_link_connects_and_is_not_mistaken_for_a_silent_one() {
    keep_defaults();
    let node = Node::start(&[]).unwrap();
    let proxy = Proxy::in_front_of(node.port()).unwrap();
    proxy.delay(ms(0), ms(400));
    let locks = locks(at(proxy.port()));
    locks.check().await.unwrap();
    // The first request is still unanswered when the second is sent, so the client probes the connection.
    let second = async {
        tokio::time::sleep(ms(300)).await;
        locks.check().await
    };
    tokio::try_join!(locks.check(), second).unwrap();
    locks.check().await.unwrap();
    assert_eq!(proxy.connections(), 1);
}

#[tokio::test]
#[ignore = "long: a request has to time out"]
async fn silent_connection_is_killed_even_if_the_user_cannot_run_info() {
    keep_defaults();
    let node = Node::start(&[]).unwrap();
    node.cli(&["ACL", "SETUSER", "job", "on", ">secret", "~*", "&*", "+@all", "-info"]).unwrap();
    let proxy = Proxy::in_front_of(node.port()).unwrap();
    let locks = locks(at(proxy.port()).username("job").password("secret"));
    locks.check().await.unwrap();
    proxy.stall_existing();
    drop(locks.mutex("m").retry_unreachable().acquire_timeout(LONG).await.unwrap());
    assert_eq!(node.cli(&["CLIENT", "LIST"]).unwrap().to_string().matches("user=job").count(), 1);
}

#[tokio::test]
#[ignore = "long: it starts a server"]
async fn unlimited_connect_timeout_does_not_panic() {
    let node = Node::start(&[]).unwrap();
    locks(at(node.port()).connect_timeout(std::time::Duration::MAX)).check().await.unwrap();
}

#[tokio::test]
#[ignore = "long: a cluster has to form, and its seed is slow"]
async fn slow_cluster_seed_gets_the_whole_connect_timeout() {
    keep_defaults();
    let cluster = Cluster::start(&[]).unwrap();
    let proxy = Proxy::in_front_of(cluster.nodes[0].port()).unwrap();
    proxy.replies(Flow::Hold);
    let mutex = locks(cluster_at(proxy.port()).connect_timeout(ms(9000))).mutex("m");
    let (guard, ()) = tokio::join!(mutex.try_acquire(), async {
        tokio::time::sleep(ms(3500)).await;
        proxy.replies(Flow::Pass);
    });
    assert!(guard.unwrap().is_some());
}

/// The server has refused the first waiter's login, but the refusal is still in transit when the second waiter arrives.
#[tokio::test(flavor = "multi_thread")]
async fn late_waiter_does_not_get_the_error_of_an_attempt_that_was_already_failing() {
    let node = Node::start(&[]).unwrap();
    let proxy = Proxy::in_front_of(node.port()).unwrap();
    let mutex = locks(at(proxy.port()).username("job").password("secret").connect_timeout(LONG)).mutex("m");
    proxy.replies(Flow::Hold);
    let first = waiter(&mutex);
    eventually("the login is refused", LONG, || !node.cli(&["ACL", "LOG"]).unwrap().items().is_empty()).await;
    node.cli(&["ACL", "SETUSER", "job", "on", ">secret", "~*", "&*", "+@all"]).unwrap();
    let mut late = pin!(mutex.acquire());
    assert!(late.as_mut().now_or_never().is_none());
    proxy.replies(Flow::Pass);
    let error = within("the first waiter fails", LONG, first).await.unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Misconfigured, "{error}");
    let guard = within("the late waiter gets the lock", LONG, late).await.unwrap();
    assert!(guard.token().is_some());
    assert_eq!(guard.release().await.unwrap(), Release::Released);
}
