//! Runs the code of `docs/rust-projects.md`, before and after each move, as two replicas in a rolling update.

#![allow(clippy::future_not_send, reason = "the futures of async closures can't be required to be Send")]

use std::sync::Arc;
use std::time::Duration;

use examples::Error;
use pilotman::{ErrorKind, Locks, NameRule};
use pilotman_sqlx::postgres::{AdvisoryLock, Wait, advisory_lock_on};
use pilotman_testkit::servers::postgres::Postgres;
use pilotman_testkit::servers::redis::Node;
use sqlx::PgPool;
use sqlx::postgres::{PgAdvisoryLock, PgAdvisoryLockKey};
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

/// How long a replica gets to take a lock that it shouldn't get.
const CHANCE: Duration = Duration::from_secs(1);
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

tokio::task_local! {
    /// What `send_invoice` reports to, and waits for.
    static WORK: Arc<Work>;
}

#[derive(Default)]
struct Work {
    has_begun: watch::Sender<bool>,
    may_end: Notify,
}

pub(super) async fn send_invoice(_number: u32) -> std::io::Result<()> {
    let work = WORK.get();
    work.has_begun.send_replace(true);
    work.may_end.notified().await;
    Ok(())
}

/// Lets the replica work, and calls `meanwhile` while it has the lock.
async fn while_working(replica: impl AsyncFn() -> Result<(), Error>, meanwhile: impl Future<Output = ()>) {
    let work = Arc::new(Work::default());
    let billing = async {
        WORK.scope(work.clone(), replica()).await.unwrap();
        assert!(*work.has_begun.borrow(), "a replica didn't get a free lock");
    };
    let watching = async {
        work.has_begun.subscribe().wait_for(|has_begun| *has_begun).await.unwrap();
        meanwhile.await;
        work.may_end.notify_one();
    };
    timeout(TEST_TIMEOUT, async { tokio::join!(billing, watching) }).await.expect("a replica hangs");
}

/// Returns what the replica reports if `trouble` happens during its work.
async fn outcome_after<T>(replica: impl Future<Output = T>, trouble: impl FnOnce()) -> T {
    let work = Arc::new(Work::default());
    let watching = async {
        work.has_begun.subscribe().wait_for(|has_begun| *has_begun).await.unwrap();
        trouble();
        work.may_end.notify_one();
    };
    let billing = WORK.scope(work.clone(), replica);
    timeout(TEST_TIMEOUT, async { tokio::join!(billing, watching) }).await.expect("a replica hangs").0
}

/// Returns what the replica reports if its Redis is away at the release.
pub(super) async fn outcome_without_server<T>(replica: impl AsyncFnOnce(&Locks) -> T) -> T {
    let (mut nodes, _, locks) = redis_clients(1).await;
    outcome_after(replica(&locks), || _ = nodes[0].kill().unwrap()).await
}

/// Returns what the replica reports if a rival has taken its lock. Only the release can find that out.
pub(super) async fn outcome_after_loss<T>(replica: impl AsyncFnOnce(&Locks) -> T) -> T {
    let (nodes, _, locks) = redis_clients(1).await;
    outcome_after(replica(&locks), || _ = nodes[0].cli(&["SET", "send-invoice:42", "a rival"]).unwrap()).await
}

fn assert_lost(outcome: Result<(), Error>) {
    assert_eq!(outcome.unwrap_err().downcast_ref::<pilotman::Error>().unwrap().kind(), ErrorKind::Lost);
}

/// Returns whether the second replica works beside the first. Each must also work while the lock is free.
async fn overlaps(first: impl AsyncFn() -> Result<(), Error>, second: impl AsyncFn() -> Result<(), Error>) -> bool {
    // This also connects, which would use up the replica's chance.
    while_working(&second, async {}).await;
    let work = Arc::new(Work::default());
    work.may_end.notify_one();
    let mut rival = Box::pin(WORK.scope(work.clone(), second()));
    let (mut has_ended, mut has_worked) = (false, false);
    while_working(&first, async {
        has_ended = timeout(CHANCE, &mut rival).await.is_ok();
        has_worked = *work.has_begun.borrow();
    })
    .await;
    if !has_ended {
        // A waiter gets its turn, and a slow attempt may still be refused.
        timeout(TEST_TIMEOUT, rival).await.expect("a waiter hangs").ok();
    }
    has_worked
}

async fn assert_exclusion(old: impl AsyncFn() -> Result<(), Error>, new: impl AsyncFn() -> Result<(), Error>) {
    assert!(!overlaps(&old, &new).await, "a new replica worked while an old one had the lock");
    assert!(!overlaps(&new, &old).await, "an old replica worked while a new one had the lock");
}

/// Starts the servers, and returns them with rslock's client and ours.
async fn redis_clients(servers: usize) -> (Vec<Node>, rslock::LockManager, Locks) {
    let nodes = Vec::from_iter((0..servers).map(|_| Node::start(&[]).unwrap()));
    let manager = rslock::LockManager::new(nodes.iter().map(Node::url).collect());
    let hosts = Vec::from_iter(nodes.iter().map(|node| format!("127.0.0.1:{}", node.port()))).join(",");
    let scheme = if servers == 1 { "redis" } else { "redlock" };
    let locks = Locks::connect(&format!("{scheme}://{hosts}")).await.unwrap();
    locks.check().await.unwrap();
    (nodes, manager, locks)
}

#[tokio::test]
async fn rslock_and_its_port_exclude_each_other_on_one_server_and_on_three() {
    for servers in [1, 3] {
        let (_nodes, manager, locks) = redis_clients(servers).await;
        let old = async || {
            rslock_before!();
            bill(&manager).await
        };
        let new = async || {
            rslock_after!();
            bill(&locks).await
        };
        assert_exclusion(&old, &new).await;
        while_working(&old, async {
            let error = new().await.unwrap_err();
            assert_eq!(error.downcast_ref::<pilotman::Error>().unwrap().kind(), ErrorKind::TimedOut);
        })
        .await;
    }
}

#[tokio::test]
async fn port_from_rslock_fails_after_the_work_only_if_the_lock_was_lost() {
    rslock_after!();
    outcome_without_server(bill).await.unwrap();
    assert_lost(outcome_after_loss(bill).await);
}

#[tokio::test]
async fn port_from_set_nx_fails_after_the_work_only_if_the_lock_was_lost() {
    set_nx_after!();
    outcome_without_server(bill).await.unwrap();
    assert_lost(outcome_after_loss(bill).await);
}

#[tokio::test]
async fn port_from_sqlx_fails_after_the_work_only_if_the_lock_was_lost() {
    sqlx_key!();
    sqlx_after!();
    // The port names no backend, and on PostgreSQL a server that is away ends the session, which is a loss.
    outcome_without_server(bill).await.unwrap();
    let server = Postgres::start(&[]).unwrap();
    let locks = Locks::connect(&server.url()).await.unwrap();
    let end_session = "SELECT pg_terminate_backend(pid, 10000) FROM pg_locks WHERE locktype = 'advisory'";
    assert_lost(outcome_after(bill(&locks), || _ = server.sql(end_session).unwrap()).await);
}

/// The ports link to this code in `docs/library.md`.
#[tokio::test]
async fn code_of_the_library_page_fails_after_the_work_only_if_the_lock_was_lost() {
    after_the_work!();
    outcome_without_server(bill).await.unwrap();
    assert_lost(outcome_after_loss(bill).await);
}

#[tokio::test]
async fn rslocks_calls_that_wait_and_their_ports_exclude_each_other() {
    let (_nodes, manager, locks) = redis_clients(1).await;
    let ttl = Duration::from_secs(30);
    let mutex = locks.mutex("send-invoice:42").lease(ttl).retry_unreachable();
    let old = async || Ok(manager.using(b"send-invoice:42", ttl, async || send_invoice(42).await).await??);
    assert_exclusion(old, async || Ok(mutex.run(async |_| send_invoice(42).await).await??)).await;
}

#[tokio::test]
async fn set_nx_and_its_port_exclude_each_other() {
    let (nodes, _, locks) = redis_clients(1).await;
    let connection = redis::Client::open(nodes[0].url()).unwrap().get_multiplexed_async_connection().await.unwrap();
    let old = async || {
        set_nx_before!();
        bill(connection.clone(), &pilotman_testkit::unique()).await
    };
    let new = async || {
        set_nx_after!();
        bill(&locks).await
    };
    assert_exclusion(old, new).await;
}

#[tokio::test]
async fn sqlx_and_its_port_exclude_each_other_only_on_the_plain_url() {
    sqlx_key!();
    let server = Postgres::start(&[]).unwrap();
    let pool = PgPool::connect(&server.url()).await.unwrap();
    let old = async || {
        sqlx_before!();
        bill(&pool).await
    };
    let new = async |locks: &Locks| {
        sqlx_after!();
        bill(locks).await
    };
    let locks = Locks::connect(&server.url()).await.unwrap();
    assert_exclusion(&old, async || new(&locks).await).await;

    for option in ["names=strict", "scope=lease"] {
        let locks = Locks::connect(&format!("{}?{option}", server.url())).await.unwrap();
        while_working(&old, while_working(async || new(&locks).await, async {})).await;
    }
    while_working(&old, async { assert!(locks.mutex("send-invoice:42").try_acquire().await.unwrap().is_some()) }).await;
}

#[tokio::test]
async fn sqlx_and_its_port_on_the_same_pool_exclude_each_other() {
    sqlx_key!();
    let server = Postgres::start(&[]).unwrap();
    let pool = PgPool::connect(&server.url()).await.unwrap();
    let old = async || {
        sqlx_before!();
        bill(&pool).await
    };
    let new = async || {
        sqlx_after_on_connection!();
        bill(&pool).await
    };
    assert_exclusion(old, new).await;
}

#[tokio::test]
async fn keys_of_sqlx_translate_to_names_also_if_they_are_negative() {
    let server = Postgres::start(&[]).unwrap();
    let pool = PgPool::connect(&server.url()).await.unwrap();
    let locks = Locks::connect(&server.url()).await.unwrap();
    for (key, a, b) in [(42_i64, 1_i32, 2_i32), (-42, -1, -2)] {
        let big = (PgAdvisoryLockKey::BigInt(key), format!("{key:016x}"));
        let pair = (PgAdvisoryLockKey::IntPair(a, b), format!("{a:08x},{b:08x}"));
        for (key, name) in [big, pair] {
            let lock = PgAdvisoryLock::with_key(key);
            let old = lock.acquire(pool.acquire().await.unwrap()).await.unwrap();
            assert!(locks.mutex(&name).try_acquire().await.unwrap().is_none(), "{name}");
            let on_connection = AdvisoryLock::mutex(&name, NameRule::DotNet);
            let connection = pool.acquire().await.unwrap();
            assert!(advisory_lock_on(connection, on_connection, Wait::No).await.unwrap().is_none(), "{name}");
            old.release_now().await.unwrap();

            let _new = locks.mutex(&name).acquire().await.unwrap();
            assert!(lock.try_acquire(pool.acquire().await.unwrap()).await.unwrap().is_right(), "{name}");
        }
    }
}
