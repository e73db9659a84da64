//! Tests that bad options, servers and keys give clear errors, leak no secrets and leave no keys behind.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::thread;
use std::time::{Duration, Instant};

use pilotman_core::{ErrorKind, Lock, Locks};
use pilotman_redis::{RedisBackend, RedisNode};
use pilotman_testkit::servers::redis::{LOCKER, LOCKER_PASSWORD, Node, Replicated, Reply, Tls};

use crate::common::{
    LONG, SHORT_TIMEOUT, assert_error, at, get, granted, keys, locks, locks_at, ms, nothing_left, retrying_waiter,
};

async fn acquire_error(locks: &Locks) -> pilotman_core::Error {
    let start = Instant::now();
    let error = locks.mutex("m").try_acquire().await.unwrap_err();
    assert!(start.elapsed() < SHORT_TIMEOUT, "{:?}: {error}", start.elapsed());
    // A waiter gets the same error, after retries if it is transient.
    let wait_error = locks.mutex("m").acquire_timeout(LONG).await.unwrap_err();
    assert_eq!(wait_error.kind(), error.kind(), "{wait_error}");
    error
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_password_is_misconfigured() {
    let node = Node::start(&[]).unwrap();
    let mut admin = node.connect().unwrap();
    admin.call(&["CONFIG", "SET", "requirepass", "right-secret"]).unwrap();
    let words = ["user name or password", "set the right"];
    let missing = acquire_error(&locks(at(node.port()))).await;
    assert_error(&missing, ErrorKind::Misconfigured, &["requires a password, but none is set"]);
    assert!(!missing.is_retryable() && missing.has_no_effect());
    let wrong = [at(node.port()).password("wrong-secret"), at(node.port()).username("nobody").password("right-secret")];
    for node in wrong {
        let error = acquire_error(&locks(node)).await;
        assert_error(&error, ErrorKind::Misconfigured, &words);
        assert!(!error.is_retryable() && error.has_no_effect());
    }
    assert_eq!(admin.call(&["KEYS", "*"]).unwrap().items(), []);
    let right = locks(at(node.port()).password("right-secret"));
    assert!(right.mutex("m").try_acquire().await.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_and_plain_text_are_told_apart() {
    let (plain, tls) = (Node::start(&[]).unwrap(), Tls::start(&[]).unwrap());
    let ca = std::fs::read(&tls.certificates.ca).unwrap();
    let user = |node: RedisNode| node.username(LOCKER).password(LOCKER_PASSWORD);
    // Depending on the random bytes in the TLS hello, a plaintext server either rejects it or waits for more input.
    let error = acquire_error(&locks(at(plain.port()).ca(ca.clone()).connect_timeout(ms(1500)))).await;
    assert!([ErrorKind::Misconfigured, ErrorKind::Unavailable].contains(&error.kind()));
    assert_error(&error, error.kind(), &["port speaks TLS"]);
    assert!(error.has_no_effect());
    let error = acquire_error(&locks(user(at(tls.node.port())).connect_timeout(ms(1500)))).await;
    assert_error(&error, ErrorKind::Unavailable, &["rediss://"]);
    assert!(error.has_no_effect());
    // An untrusted CA, then a mismatched server name.
    let untrusted_ca = std::fs::read(&Tls::start(&[]).unwrap().certificates.ca).unwrap();
    for (node, words) in [
        (at(tls.node.port()).ca(untrusted_ca), ["TLS", "authority", "ca-file"]),
        (at(tls.node.port()).ca(ca.clone()).server_name("example.com"), ["TLS", "another name", "server-name"]),
    ] {
        let error = acquire_error(&locks(user(node))).await;
        assert_error(&error, ErrorKind::Misconfigured, &words);
    }
    let error = acquire_error(&locks(user(at(tls.node.port())).ca(&b"no certificate"[..]))).await;
    assert_error(&error, ErrorKind::Misconfigured, &[]);
    let named = user(at(tls.node.port())).ca(ca).server_name("localhost").key_format("lock:{}").unwrap();
    tls.node.cli(&["ACL", "SETUSER", LOCKER, "&lock:*"]).unwrap();
    assert!(locks(named).mutex("m").try_acquire().await.unwrap().is_some());
    assert_eq!(keys(&plain), [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn error_names_the_missing_permission() {
    let node = Node::start(&[]).unwrap();
    let rules = ["on", ">user-secret", "~mine:*", "&mine:*", "+@all"];
    node.cli(&[&["ACL", "SETUSER", "narrow"], &rules[..]].concat()).unwrap();
    let user =
        |format: &str| locks(at(node.port()).username("narrow").password("user-secret").key_format(format).unwrap());
    let error = acquire_error(&user("{}")).await;
    assert_error(&error, ErrorKind::Misconfigured, &["lacks a permission", "keys and channels", "prefix"]);
    assert_eq!(keys(&node), [""; 0]);
    let locks = user("mine:{}");
    let (rw, semaphore, mutex) = (locks.rw_lock("rw"), locks.semaphore("s", 1), locks.mutex("m"));
    for lock in [&*mutex, rw.reader(), rw.writer(), &*semaphore] {
        lock.acquire().await.unwrap().release().await.unwrap();
    }
}

/// Starts a server that replies to every command with `bytes`, and returns its port.
fn start_fake_server(bytes: &'static [u8]) -> u16 {
    let listener = TcpListener::bind(pilotman_testkit::net::free_address()).unwrap();
    let port = listener.local_addr().unwrap().port();
    thread::spawn(move || {
        for stream in listener.incoming() {
            let Ok(mut stream) = stream else { return };
            thread::spawn(move || {
                let mut buffer = [0; 4096];
                while let Ok(length @ 1..) = stream.read(&mut buffer) {
                    // Send the reply once for each command in the buffer.
                    let lines = buffer[..length].split(|byte| *byte == b'\n');
                    let commands = lines.filter(|line| line.starts_with(b"*")).count();
                    if stream.write_all(&bytes.repeat(commands.max(1))).is_err() {
                        return;
                    }
                }
            });
        }
    });
    port
}

#[tokio::test(flavor = "multi_thread")]
async fn non_redis_server_causes_an_error_not_a_panic_in_real_time() {
    let answers: [&'static [u8]; 12] = [
        b"",
        b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n",
        b"\0\0\0\0\0\0",
        b"+OK\r\n",
        b"$-1\r\n",
        b":1\r\n",
        b"*-5\r\n",
        b"*2147483647\r\n",
        b"%2147483647\r\n",
        b"$999999999999999999999\r\n",
        b">2\r\n$7\r\nmessage\r\n",
        b"-ERR unknown command 'HELLO', with args beginning with: '3' 'AUTH' 'default' \r\n",
    ];
    let attempts = answers.map(|answer| {
        tokio::spawn(async move {
            let locks = locks(at(start_fake_server(answer)).password("a-secret").connect_timeout(ms(1500)));
            let start = Instant::now();
            let error = locks.mutex("m").try_acquire().await.unwrap_err();
            assert!(start.elapsed() < SHORT_TIMEOUT, "{:?} after {answer:?}", start.elapsed());
            let wait_error = locks.mutex("m").acquire_timeout(ms(3000)).await.unwrap_err();
            for error in [error, wait_error] {
                let shown = format!("{error} {error:?}");
                assert!(!shown.contains("secret"), "{shown}");
                println!("{:?}: {error}", String::from_utf8_lossy(answer));
                use ErrorKind::{Internal, Misconfigured, TimedOut, Unavailable};
                assert!([Internal, Misconfigured, TimedOut, Unavailable].contains(&error.kind()), "{shown}");
                assert!(error.advice().is_some() || error.kind() == TimedOut, "{shown}");
                assert!(!shown.contains("panicked"), "{shown}");
            }
        })
    });
    for attempt in attempts {
        attempt.await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unreachable_server_is_unavailable_at_once_in_real_time() {
    // The socket refuses connections, and keeps the servers of other tests off its port.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let port = socket.local_addr().unwrap().port();
    let start = Instant::now();
    let error = locks_at(port).mutex("m").try_acquire().await.unwrap_err();
    assert!(start.elapsed() < ms(4000), "{:?}", start.elapsed());
    assert_error(&error, ErrorKind::Unavailable, &[&port.to_string(), "runs"]);
    assert!(error.is_retryable() && error.has_no_effect());
    // The two dots form an empty DNS label, which the resolver rejects without sending a query.
    let error = locks(RedisNode::endpoint("no-such-host..invalid").unwrap()).check().await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, &["no-such-host..invalid"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_of_another_kind_is_left_alone() {
    let node = Node::start(&[]).unwrap();
    let locks = locks_at(node.port());
    // The Java library Redisson stores a lock as such a hash.
    node.cli(&["HSET", "m", "uuid:1", "1"]).unwrap();
    node.cli(&["SET", "pilotman:rw:{rw}", "text"]).unwrap();
    node.cli(&["HSET", "pilotman:semaphore:{s}", "field", "1"]).unwrap();
    let before = keys(&node);
    let (rw, semaphore, mutex) = (locks.rw_lock("rw"), locks.semaphore("s", 1), locks.mutex("m"));
    let all: [&Lock; 4] = [&mutex, rw.reader(), rw.writer(), &semaphore];
    for lock in all {
        let try_error = lock.try_acquire().await.unwrap_err();
        let wait_error = lock.acquire_timeout(LONG).await.unwrap_err();
        for error in [try_error, wait_error] {
            assert_error(&error, ErrorKind::Misconfigured, &["other than a lock of this kind", "another name"]);
            assert!(error.has_no_effect(), "{error:?}");
        }
    }
    assert_eq!(keys(&node).len(), before.len(), "{:?}", keys(&node));
    assert_eq!(node.cli(&["HGET", "m", "uuid:1"]).unwrap(), Reply::Text("1".to_owned()));
    assert_eq!(get(&node, "pilotman:rw:{rw}").as_deref(), Some("text"));
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_as_only_endpoint_is_refused_at_once_in_real_time() {
    let set = Replicated::start(1, &[]).unwrap();
    let start = Instant::now();
    let error = locks_at(set.replicas[0].port()).mutex("m").try_acquire().await.unwrap_err();
    assert!(start.elapsed() < ms(4000), "{:?}", start.elapsed());
    assert_error(&error, ErrorKind::Unavailable, &["read-only replica", "connect to the primary"]);
    assert!(error.has_no_effect());
    assert_eq!(keys(&set.primary), [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_out_of_bounds_reaches_no_server() {
    let node = Node::start(&[]).unwrap();
    let locks = locks_at(node.port());
    let bad =
        [Duration::ZERO, RedisBackend::SHORTEST_LEASE - ms(1), RedisBackend::LONGEST_LEASE + ms(1), Duration::MAX];
    for lease in bad {
        let error = locks.mutex("m").lease(lease).try_acquire().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Misconfigured, "{error}");
        assert!(error.to_string().contains("lease") && error.to_string().contains("100ms"), "{error}");
        assert!(error.has_no_effect());
    }
    let connected = node.info("total_connections_received").unwrap();
    let connection_count: u32 = connected.parse().unwrap();
    // The limit leaves room for the test kit's own connections.
    assert!(connection_count <= 10, "{connection_count}");
    for lease in [RedisBackend::SHORTEST_LEASE, RedisBackend::LONGEST_LEASE] {
        let guard = granted("a lease within bounds", LONG, retrying_waiter(&locks.mutex("m").lease(lease))).await;
        guard.release().await.unwrap();
    }
    nothing_left(&node, SHORT_TIMEOUT).await;
}

#[test]
fn a_key_format_without_one_placeholder_is_refused() {
    for format in ["", "locks:", "{}{}", "{0}:{0}", "{}{0}", "x{1}"] {
        let error = at(6379).key_format(format).unwrap_err();
        assert_error(&error, ErrorKind::Misconfigured, &["placeholder", "redlock:{}"]);
    }
}

#[tokio::test]
async fn echoed_unknown_command_leaks_no_password() {
    let server = Node::start(&["--rename-command", "HELLO", ""]).unwrap();
    let locks = locks(at(server.port()).password("hunter2"));
    let error = acquire_error(&locks).await;
    let shown = format!("{error} {error:?} {:?}", std::error::Error::source(&error));
    assert!(!shown.contains("hunter2"), "{shown}");
}

#[tokio::test]
async fn echoed_lock_name_is_not_mistaken_for_an_error_code() {
    let server = Node::start(&["--rename-command", "EVALSHA", ""]).unwrap();
    let error = locks_at(server.port()).mutex("ROOM").try_acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["renamed"]);
}

#[cfg(unix)]
#[tokio::test]
async fn socket_that_can_never_be_opened_is_misconfigured() {
    let server = Node::start(&[]).unwrap();
    let at_socket = |name: &str| locks(RedisNode::endpoint(server.directory().join(name).to_str().unwrap()).unwrap());
    assert_error(&acquire_error(&at_socket(&"x".repeat(120))).await, ErrorKind::Misconfigured, &["can't be opened"]);
    let missing = at_socket("missing").mutex("m").try_acquire().await.unwrap_err();
    assert_error(&missing, ErrorKind::Unavailable, &["can't connect"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_string_behind_a_scheme_shows_no_part_of_its_password() {
    // The name is invalid, so it never reaches a name server.
    for login in ["host:6379,password=a", "host:6379,ssl=false, Password=a", "host,password=a:b"] {
        let locks = locks(RedisNode::from_url(&format!("redis://{login}@secret..tail")).unwrap());
        for error in [acquire_error(&locks).await, locks.diagnose().await.unwrap_err()] {
            assert_error(&error, ErrorKind::Unavailable, &["connection string"]);
        }
    }

    let node = Node::start(&[]).unwrap();
    node.cli(&["ACL", "SETUSER", "host", "on", ">6379,password=a", "~*", "&*", "+@all"]).unwrap();
    let url = format!("redis://host:6379,password=a@127.0.0.1:{}", node.port());
    locks(RedisNode::from_url(&url).unwrap()).check().await.unwrap();
}
