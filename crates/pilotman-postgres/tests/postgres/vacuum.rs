//! Tests that no hold keeps a transaction id or a snapshot. Either would stop `VACUUM` in the whole database.

use pilotman_core::{ErrorKind, Locks, Primitive};
use pilotman_postgres::Scope;
use pilotman_postgres::tokio_postgres::Client;
use pilotman_testkit::servers::postgres::{LOCKER, PgBouncer, Pooling, Postgres as Cluster};

use crate::common::{TIMEOUT, assert_error, client, eventually, locks, ms, options_for_port, value, within};
use crate::pooler::run_on_console;

const ANY_LOCK: &str = "select 1 from pg_locks where locktype='advisory'";

/// Asserts that there is a holder, and that no holder has a transaction id or a snapshot.
async fn assert_holds_allow_vacuum(admin: &Client, case: &str) {
    let sql = "select count(backend_xid)||' '||count(backend_xmin) from pg_stat_activity join pg_locks using (pid) \
               where locktype='advisory' and granted having count(*)>0";
    assert!(value(admin, sql).await.expect("nobody holds a lock").starts_with("0 "), "{case}: a transaction id");
    // A heartbeat has a snapshot for a moment.
    eventually(case, || async { value(admin, sql).await.as_deref() == Some("0 0") }).await;
}

/// Gets a token at once, by a local hand-off, and after a wait.
async fn check_tokens(admin: &Client, [own, other]: &[Locks; 2], primitive: Primitive, case: &str) {
    let [lock, rival] = [own, other].map(|locks| locks.lock("m", primitive).retry(ms(20)).fenced().unwrap());
    let mut guard = lock.acquire().await.unwrap();
    assert_holds_allow_vacuum(admin, case).await;
    for next in [&lock, &rival] {
        let (token, release) = (guard.token(), async {
            // Lets the next acquire find the lock taken.
            tokio::time::sleep(ms(30)).await;
            guard.release().await.unwrap();
        });
        guard = within("the next hold", TIMEOUT, async { tokio::join!(next.acquire(), release) }).await.0.unwrap();
        assert!(guard.token() > token, "{case}");
        assert_holds_allow_vacuum(admin, case).await;
    }
    assert_eq!(lock.try_acquire().await.unwrap().is_some(), primitive == Primitive::Read, "{case}");
    guard.release().await.unwrap();
    eventually("no lock is left", || async { value(admin, ANY_LOCK).await.is_none() }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn holds_leaders_and_jobs_keep_no_transaction_id_or_snapshot() {
    let server = Cluster::start(&[]).unwrap();
    let admin = client(server.port()).await;
    for level in ["read committed", "serializable"] {
        admin.batch_execute(&format!("alter role {LOCKER} set default_transaction_isolation='{level}'")).await.unwrap();
        let pool = PgBouncer::start(Pooling::Transaction, &server).unwrap();
        for (port, scope) in
            [(pool.port(), Scope::Transaction), (server.port(), Scope::Transaction), (server.port(), Scope::Session)]
        {
            let case = format!("{level}, {scope:?}, pooled: {}", port == pool.port());
            let clients = [(); 2].map(|()| locks(options_for_port(port).scope(scope)));
            let permit = Primitive::Permit(std::num::NonZeroU32::MIN);
            for primitive in [Primitive::Mutex, Primitive::Write, Primitive::Read, permit] {
                check_tokens(&admin, &clients, primitive, &format!("{case}, {primitive:?}")).await;
            }
            // The next token has to create the sequence again.
            admin.batch_execute("drop sequence pilotman_fencing_token").await.unwrap();
            let leadership = clients[0].election("leader").campaign("first").await.unwrap();
            assert_holds_allow_vacuum(&admin, &case).await;
            leadership.proclaim("second").await.unwrap();
            assert_holds_allow_vacuum(&admin, &case).await;
            leadership.resign().await.unwrap();

            let job = clients[0].mutex(&case).job().at_least(ms(1));
            assert!(!job.run(|_| assert_holds_allow_vacuum(&admin, &case)).await.unwrap().is_skipped());
        }
    }
}

/// A hold moves to a new transaction after each token. It must keep its own key, without a gap.
#[tokio::test(flavor = "multi_thread")]
async fn hold_keeps_its_lock_while_it_gets_a_token() {
    let server = Cluster::start(&[]).unwrap();
    let pool = PgBouncer::start(Pooling::Transaction, &server).unwrap();
    let (admin, rival) = (client(server.port()).await, client(server.port()).await);
    let locks = locks(options_for_port(pool.port()).scope(Scope::Transaction));

    let semaphore = locks.semaphore("s", 2).fenced().unwrap();
    let permits = [semaphore.acquire().await.unwrap(), semaphore.acquire().await.unwrap()];
    assert!(locks.semaphore("s", 2).try_acquire().await.unwrap().is_none());
    drop(permits);

    let mutex = locks.with_physical_names().mutex("255").fenced().unwrap();
    let first = mutex.acquire().await.unwrap();
    let wait = tokio::spawn(async move { rival.batch_execute("select pg_advisory_lock(255)").await.unwrap() });
    let is_waiting = || async { value(&admin, &format!("{ANY_LOCK} and not granted")).await.is_some() };
    eventually("the rival waits", is_waiting).await;
    let (second, _) = tokio::join!(biased; mutex.acquire(), first.release());
    assert!(is_waiting().await, "the rival got the lock during a local hand-off");
    second.unwrap().release().await.unwrap();
    within("the rival gets the lock", TIMEOUT, wait).await.unwrap();
}

/// A lock of the session would stay on the pooler's connection, and block its name for everybody.
#[tokio::test(flavor = "multi_thread")]
async fn failed_move_to_a_new_transaction_leaves_no_lock() {
    let server = Cluster::start(&[]).unwrap();
    let pool = PgBouncer::start(Pooling::Transaction, &server).unwrap();
    let admin = client(server.port()).await;
    admin.batch_execute("alter function pg_catalog.pg_advisory_xact_lock(int8) rename to gone").await.unwrap();
    let locks = locks(options_for_port(pool.port()).scope(Scope::Transaction));
    let error = locks.with_physical_names().mutex("255").fenced().unwrap().try_acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["pg_advisory_xact_lock"]);
    assert_eq!(value(&admin, ANY_LOCK).await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn record_that_fails_after_its_commit_loses_the_hold_and_leaves_no_lock() {
    let server = Cluster::start(&[]).unwrap();
    let pool = PgBouncer::start(Pooling::Transaction, &server).unwrap();
    let admin = client(server.port()).await;
    let locks = locks(options_for_port(pool.port()).scope(Scope::Transaction));
    let guard = locks.mutex("with one key").fenced().unwrap().acquire().await.unwrap();
    let term = locks.election("with one key").lead(&guard, "first").await.unwrap();

    admin.batch_execute("alter function pg_catalog.pg_advisory_xact_lock(int8) rename to gone").await.unwrap();
    let error = term.proclaim("second").await.unwrap_err();
    assert!(!error.has_no_effect(), "{error}");
    within("the loss is reported", TIMEOUT, guard.lost()).await;
    assert_eq!(value(&admin, ANY_LOCK).await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn last_connection_of_a_pooler_gives_a_token_and_a_full_pooler_an_error() {
    let server = Cluster::start(&[]).unwrap();
    let pool = PgBouncer::start(Pooling::Transaction, &server).unwrap();
    run_on_console(&pool, "set default_pool_size=1").await;
    let connect = || locks(options_for_port(pool.port()).scope(Scope::Transaction).connect_timeout(ms(3000)));
    let guard = connect().mutex("m").fenced().unwrap().acquire().await.unwrap();
    let second = connect().mutex("other").fenced().unwrap();
    assert_error(&within("an error", TIMEOUT, second.acquire()).await.unwrap_err(), ErrorKind::Unavailable, &[]);
    guard.release().await.unwrap();

    // The leader's hold takes the last connection, which also serves its record.
    let leadership = connect().election("leader").campaign("a").await.unwrap();
    leadership.resign().await.unwrap();
    eventually("the connection is free", || async { second.try_acquire().await.is_ok_and(|guard| guard.is_some()) })
        .await;
}
