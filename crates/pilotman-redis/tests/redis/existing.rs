//! Locks on connections that the program already has.

use std::time::Duration;

use pilotman_core::{ErrorKind, HoldState, Lock, Locks};
use pilotman_redis::{RedisBackend, RedisNode};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::proxy::Proxy;
use pilotman_testkit::servers::redis::{Node, Reply};
use redis::aio::{ConnectionLike, ConnectionManager, ConnectionManagerConfig, MultiplexedConnection};
use redis::{AsyncConnectionConfig, Client};
use tokio::runtime::{Builder, Runtime};

use crate::common::*;

fn url(port: u16) -> String {
    format!("redis://127.0.0.1:{port}")
}

/// Returns a manager that connects on first use. The driver's default timeouts are too short for a busy machine.
fn manager_with(url: &str, response_timeout: Duration) -> ConnectionManager {
    let config =
        ConnectionManagerConfig::new().set_connection_timeout(Some(LONG)).set_response_timeout(Some(response_timeout));
    ConnectionManager::new_lazy_with_config(Client::open(url).unwrap(), config).unwrap()
}

pub(crate) fn manager(port: u16) -> ConnectionManager {
    manager_with(&url(port), LONG)
}

async fn multiplexed(url: String) -> redis::RedisResult<MultiplexedConnection> {
    let config = AsyncConnectionConfig::new().set_connection_timeout(Some(LONG)).set_response_timeout(Some(LONG));
    Client::open(url)?.get_multiplexed_async_connection_with_config(&config).await
}

/// Returns a runtime like that of a program. One blocked task blocks all of it.
pub(crate) fn program_runtime() -> Runtime {
    Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

/// Asserts that the server has run no command that changes a connection since `CONFIG RESETSTAT`.
pub(crate) fn assert_no_connection_changed(node: &Node) {
    let stats = node.cli(&["INFO", "commandstats"]).unwrap().to_string();
    assert!(stats.contains("cmdstat_evalsha"), "{stats}");
    for command in ["subscribe", "hello", "select", "client", "multi", "reset", "quit"] {
        assert!(!stats.contains(&format!("cmdstat_{command}")), "{command}: {stats}");
    }
}

/// Asserts that `ours` and `theirs` exclude each other, and get the lock in the order in which they queued.
pub(crate) async fn assert_take_turns([ours, theirs, last]: [Lock; 3], queued: impl AsyncFn(i64)) {
    let first = theirs.acquire().await.unwrap();
    assert!(ours.try_acquire().await.unwrap().is_none());
    let polling = waiter(&ours);
    queued(1).await;
    let notified = waiter(&last);
    queued(2).await;
    let first_token = first.token();
    first.release().await.unwrap();
    let second = granted("the polling waiter came first", SHORT_TIMEOUT, polling).await;
    assert!(!notified.is_finished() && second.token() > first_token);
    let second_token = second.token();
    second.release().await.unwrap();
    let third = granted("the release hands the lock off", SHORT_TIMEOUT, notified).await;
    assert!(third.token() > second_token);
    let cancelled = waiter(&ours);
    queued(1).await;
    cancelled.abort();
    within("a cancelled waiter leaves the queue", SHORT_TIMEOUT, queued(0)).await;
    third.release().await.unwrap();
}

async fn use_and_close(node: &Node, mut connection: impl ConnectionLike + Clone + Send + Sync + 'static) {
    let id: i64 = redis::cmd("CLIENT").arg("ID").query_async(&mut connection).await.unwrap();
    node.cli(&["CONFIG", "RESETSTAT"]).unwrap();
    let locks = locks(RedisNode::connection(connection.clone()));
    assert!(locks.capabilities().polls_queue && locks.capabilities().needs_runtime);
    let guard = locks.mutex("m").acquire().await.unwrap();
    assert!(redis::cmd("EXISTS").arg("m").query_async::<bool>(&mut connection).await.unwrap(), "in its database");
    assert_eq!(get(node, "m"), None);
    assert!(locks.diagnose().await.unwrap().iter().any(|finding| finding.about == "rights"));
    drop(guard);
    locks.close().await;
    drop(locks);
    assert_no_connection_changed(node);
    assert!(!redis::cmd("EXISTS").arg("m").query_async::<bool>(&mut connection).await.unwrap());
    assert_eq!(redis::cmd("CLIENT").arg("ID").query_async::<i64>(&mut connection).await.unwrap(), id);
}

#[tokio::test]
async fn connection_is_left_as_it_was() {
    let node = Node::start(&[]).unwrap();
    for protocol in ["resp2", "resp3"] {
        let url = format!("{}/3?protocol={protocol}", node.url());
        use_and_close(&node, manager_with(&url, LONG)).await;
        use_and_close(&node, multiplexed(url).await.unwrap()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn polling_and_notified_waiters_take_turns() {
    let node = Node::start(&[]).unwrap();
    let clients = [locks(RedisNode::connection(manager(node.port()))), locks_at(node.port()), locks_at(node.port())];
    assert!(!clients[1].capabilities().polls_queue && !clients[1].capabilities().needs_runtime);
    let mutexes = clients.each_ref().map(|locks| Lock::clone(&locks.mutex("m")));
    assert_take_turns(mutexes, async |count| queued(&node, "m", count).await).await;
    let permits = clients.each_ref().map(|locks| Lock::clone(&locks.semaphore("s", 1)));
    let queue_length = || node.cli(&["ZCARD", "pilotman:queue:semaphore:{s}"]).unwrap();
    assert_take_turns(permits, async |count| {
        eventually("the waiters are queued", LONG, || queue_length() == Reply::Integer(count)).await;
    })
    .await;
    nothing_left(&node, SHORT_TIMEOUT).await;
}

#[test]
fn blocked_runtime_loses_the_hold_before_another_client_gets_it() {
    let (node, program) = (Node::start(&[]).unwrap(), program_runtime());
    let guard = program.block_on(async {
        let locks = locks(RedisNode::connection(manager(node.port())));
        granted("the lock is free", LONG, retrying_waiter(&locks.mutex("m").lease(ms(1500)))).await
    });
    let (_unblock, blocked) = std::sync::mpsc::channel::<()>();
    program.spawn(async move { blocked.recv_timeout(LONG * 2) });
    program_runtime().block_on(async {
        let _next = granted("the lease ends", LONG, waiter(&locks_at(node.port()).mutex("m"))).await;
        assert!(!considers_held(&guard.held()));
        within("the loss is reported", SHORT_TIMEOUT, guard.lost()).await;
    });
}

/// Asserts that locks fail for good once the runtime on which `create` ran has ended.
pub(crate) fn assert_fails_at_once_without_its_runtime(create: impl AsyncFnOnce() -> Locks) {
    let program = program_runtime();
    let (locks, released, dropped) = program.block_on(async {
        let locks = create().await;
        (locks.clone(), locks.mutex("a").acquire().await.unwrap(), locks.mutex("b").acquire().await.unwrap())
    });
    drop(program);
    program_runtime().block_on(async {
        drop(dropped);
        // A retryable error would be retried for the whole lease.
        for error in [released.release().await.unwrap_err(), locks.mutex("c").acquire().await.unwrap_err()] {
            assert!(!error.is_retryable() && error.to_string().contains("runtime"), "{error}");
        }
        within("nothing is pending", SHORT_TIMEOUT, locks.close()).await;
    });
}

#[test]
fn release_fails_at_once_after_the_runtime_has_ended() {
    let node = Node::start(&[]).unwrap();
    assert_fails_at_once_without_its_runtime(async || locks(RedisNode::connection(manager(node.port()))));
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_work_after_a_restart_unless_the_connection_cannot_reconnect() {
    let mut node = Node::start(&[]).unwrap();
    let port = node.port();
    let fixed = locks(RedisNode::connection(multiplexed(url(port)).await.unwrap()));
    let managed = locks(RedisNode::connection(manager(port)));
    let replaced = locks(RedisNode::connection_from(move || multiplexed(url(port))));
    for locks in [&fixed, &managed, &replaced] {
        locks.check().await.unwrap();
    }
    node.restart().unwrap();
    for locks in [managed, replaced] {
        locks.mutex("m").try_acquire().await.unwrap().unwrap().release().await.unwrap();
    }
    let error = fixed.mutex("m").try_acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, &["never reconnects", "ConnectionManager"]);
    assert!(!error.is_retryable());
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_connection_from_a_function_is_replaced() {
    keep_defaults();
    let node = Node::start(&[]).unwrap();
    let proxy = Proxy::in_front_of(node.port()).unwrap();
    let port = proxy.port();
    let locks = locks(RedisNode::connection_from(move || async move {
        // With the driver's default timeouts.
        Client::open(url(port))?.get_multiplexed_async_connection().await
    }));
    drop(granted("the lock is free", LONG, retrying_waiter(&locks.mutex("before"))).await);
    proxy.stall_existing();
    drop(granted("a new connection works", LONG, retrying_waiter(&locks.mutex("after"))).await);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: a renewal has to fail, and another to succeed"]
async fn response_timeout_of_the_connection_only_puts_a_hold_at_risk() {
    keep_defaults();
    let node = Node::start(&[]).unwrap();
    let proxy = Proxy::in_front_of(node.port()).unwrap();
    let locks = locks(RedisNode::connection(manager_with(&url(proxy.port()), ms(500))));
    let guard = granted("the lock is free", LONG, retrying_waiter(&locks.mutex("m").lease(SAFE_LEASE))).await;
    proxy.stall_existing();
    eventually("a renewal times out", LONG, || guard.state() == HoldState::AtRisk).await;
    proxy.resume_existing();
    eventually("a renewal succeeds", LONG, || guard.state() == HoldState::Held).await;
    assert_eq!(proxy.connections(), 1);
}

#[tokio::test]
async fn unusable_options_are_refused_before_any_traffic() {
    let node = || RedisNode::connection_from(async || -> redis::RedisResult<ConnectionManager> { panic!("connected") });
    let error = |node| RedisBackend::new(node).unwrap_err();
    for node in [node().wait_replicas(1, LONG), node().wait_on_disk(0, LONG)] {
        assert_error(&error(node), ErrorKind::Unsupported, &["wait-replicas and wait-on-disk"]);
    }
    for node in [node().password("secret"), node().tls(true), node().database(1), node().client_name("a").unwrap()] {
        assert_error(&error(node), ErrorKind::Misconfigured, &["has its own"]);
    }
    let cluster =
        RedisNode::connection_from(async || -> redis::RedisResult<redis::cluster_async::ClusterConnection> {
            panic!("connected")
        });
    assert_error(&error(cluster), ErrorKind::Unsupported, &["cluster_client"]);
}

#[tokio::test]
async fn failure_of_the_function_is_an_outage() {
    let locks = locks(RedisNode::connection_from(async || Err::<ConnectionManager, _>("the pool is empty")));
    let error = locks.mutex("m").try_acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, &["the pool is empty"]);
}
