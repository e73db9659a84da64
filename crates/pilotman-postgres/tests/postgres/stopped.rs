//! Tests waiters that stop running. To the server, a client behind a stalled proxy looks like a stopped process.

use pilotman_core::Guard;
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::proxy::{Flow, Proxy};
use tokio::task::JoinHandle;

use crate::common::{
    Server, TIMEOUT, count_locks, eventually, locks, ms, options_for_port, session_options, unique, value, within,
};

/// Starts a writer behind its own proxy. Once it is queued, returns the proxy, and its application name and task.
async fn queue_writer(server: &Server, name: &str, heartbeat_ms: u64) -> (Proxy, String, JoinHandle<Guard>) {
    let (proxy, application) = (Proxy::in_front_of(server.port()).unwrap(), unique("stopped"));
    let options = options_for_port(proxy.port()).application_name(&application).connect_timeout(2 * TIMEOUT);
    let lock = locks(options.sessions(session_options(|options| options.heartbeat = ms(heartbeat_ms)))).rw_lock(name);
    let wait = tokio::spawn(async move { lock.write().await.unwrap() });
    let admin = server.admin().await;
    let sql =
        format!("select 1 from pg_stat_activity where application_name='{application}' and wait_event='advisory'");
    eventually("the waiter queues", || async { value(&admin, &sql).await.is_some() }).await;
    (proxy, application, wait)
}

/// The server sends periodic notices during a wait. If nobody read them, they would eventually fill the socket. The
/// server process would then block without giving up its queue position.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: waits for twenty slices"]
async fn stopped_waiter_leaves_the_queue_and_the_others_keep_their_order() {
    keep_defaults();
    let (server, name) = (Server::get(), unique("long"));
    let admin = server.admin().await;
    let guard = locks(server.options("others")).rw_lock(&name).read().await.unwrap();
    let (_first_proxy, first_application, first) = queue_writer(&server, &name, 10_000).await;
    let (proxy, application, _stopped) = queue_writer(&server, &name, 2000).await;
    proxy.requests(Flow::Hold);
    tokio::time::sleep(ms(8000)).await;
    let (_last_proxy, _, last) = queue_writer(&server, &name, 10_000).await;
    eventually("the stopped waiter leaves", || async { count_locks(&admin, &application).await == 0 }).await;
    assert!(!first.is_finished() && !last.is_finished(), "the lock is still held");
    guard.release().await.unwrap();
    let guard = within("the first waiter gets the lock", TIMEOUT, first).await.unwrap();
    assert_eq!(count_locks(&admin, &first_application).await, 1, "the wait left helper locks behind");
    guard.finish().await.unwrap();
    within("the last waiter gets the lock", TIMEOUT, last).await.unwrap().finish().await.unwrap();
}
