//! Tests waiters that stop running. To the server, a client behind a stalled proxy looks like a stopped process.

use pilotman_core::{Guard, Locks};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::proxy::{Flow, Proxy};
use tokio::task::JoinHandle;

use crate::common::{
    Server, TIMEOUT, count_locks, eventually, locks, ms, options_for_port, session_options, unique, value, within,
};

fn spawn_acquire(locks: &Locks, kind: &'static str, name: &str) -> JoinHandle<Guard> {
    let (locks, name) = (locks.clone(), name.to_owned());
    tokio::spawn(async move {
        let acquired = match kind {
            "mutex" => locks.mutex(name).acquire().await,
            "read" => locks.rw_lock(name).read().await,
            "write" => locks.rw_lock(name).write().await,
            _ => locks.semaphore(name, 1).acquire().await,
        };
        acquired.unwrap()
    })
}

/// Starts a waiter behind its own proxy. Once the waiter is queued, returns the proxy, and the waiter's application
/// name and task.
async fn queue_waiter(
    server: &Server,
    kind: &'static str,
    name: &str,
    heartbeat_ms: u64,
) -> (Proxy, String, JoinHandle<Guard>) {
    let (proxy, application) = (Proxy::in_front_of(server.port()).unwrap(), unique("stopped"));
    let options = options_for_port(proxy.port()).application_name(&application).connect_timeout(2 * TIMEOUT);
    let wait = spawn_acquire(
        &locks(options.sessions(session_options(|options| options.heartbeat = ms(heartbeat_ms)))),
        kind,
        name,
    );
    let admin = server.admin().await;
    // The first waiter for a permit isn't blocked: it holds the lock at which the others queue, and polls.
    let sql = format!(
        "select 1 from pg_locks join pg_stat_activity using(pid) where locktype='advisory' \
         and application_name='{application}' and (not granted or state='idle')"
    );
    eventually("the waiter queues", || async { value(&admin, &sql).await.is_some() }).await;
    (proxy, application, wait)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: waits for the server's idle timeout"]
async fn stopped_waiter_loses_its_turn_and_queues_again() {
    keep_defaults();
    let server = Server::get();
    let idle_timeout_query = "select current_setting('idle_session_timeout',true)";
    let permit_case = value(&server.admin().await, idle_timeout_query).await.map(|_| ("permit", "permit"));
    for (holder_kind, waiter_kind) in
        [("mutex", "mutex"), ("read", "write"), ("write", "read")].into_iter().chain(permit_case)
    {
        let (others, name) = (locks(server.options("others")), unique(waiter_kind));
        let guard = spawn_acquire(&others, holder_kind, &name).await.unwrap();
        let (proxy, _, stopped) = queue_waiter(&server, waiter_kind, &name, 2000).await;
        proxy.requests(Flow::Hold);
        proxy.replies(Flow::Hold);
        guard.release().await.unwrap();
        let guard =
            within("another client gets the lock", TIMEOUT, spawn_acquire(&others, holder_kind, &name)).await.unwrap();
        proxy.pass().unwrap();
        tokio::time::sleep(ms(300)).await;
        assert!(!stopped.is_finished(), "{waiter_kind}: the expired grant must not end the wait");
        guard.release().await.unwrap();
        within("the waiter gets the lock", TIMEOUT, stopped).await.unwrap().finish().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: outlasts the server's idle timeout"]
async fn stopped_holder_keeps_the_lock_that_it_waited_for() {
    keep_defaults();
    let server = Server::get();
    for kind in ["mutex", "permit"] {
        let (others, name) = (locks(server.options("others")), unique(kind));
        let guard = spawn_acquire(&others, kind, &name).await.unwrap();
        let (proxy, application, wait) = queue_waiter(&server, kind, &name, 2000).await;
        guard.release().await.unwrap();
        let _guard = within("the waiter gets the lock", TIMEOUT, wait).await.unwrap();
        proxy.requests(Flow::Hold);
        tokio::time::sleep(ms(3000)).await;
        assert_eq!(count_locks(&server.admin().await, &application).await, 1, "{kind}");
    }
}

/// The server sends periodic notices during a wait. If nobody read them, they would eventually fill the socket. The
/// server process would then block without giving up its queue position.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: waits for twenty slices"]
async fn stopped_waiter_leaves_the_queue_and_the_others_keep_their_order() {
    keep_defaults();
    let (server, name) = (Server::get(), unique("long"));
    let admin = server.admin().await;
    let guard = spawn_acquire(&locks(server.options("others")), "read", &name).await.unwrap();
    let (_first_proxy, first_application, first) = queue_waiter(&server, "write", &name, 10_000).await;
    let (proxy, application, _stopped) = queue_waiter(&server, "write", &name, 2000).await;
    proxy.requests(Flow::Hold);
    tokio::time::sleep(ms(8000)).await;
    let (_last_proxy, _, last) = queue_waiter(&server, "write", &name, 10_000).await;
    eventually("the stopped waiter leaves", || async { count_locks(&admin, &application).await == 0 }).await;
    assert!(!first.is_finished() && !last.is_finished(), "the lock is still held");
    guard.release().await.unwrap();
    let guard = within("the first waiter gets the lock", TIMEOUT, first).await.unwrap();
    assert_eq!(count_locks(&admin, &first_application).await, 1, "the wait left helper locks behind");
    guard.finish().await.unwrap();
    within("the last waiter gets the lock", TIMEOUT, last).await.unwrap().finish().await.unwrap();
}
