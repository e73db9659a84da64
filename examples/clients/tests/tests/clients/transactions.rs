//! Tests locks and fences in diesel's transactions, which have no type of their own.

use std::time::Duration;

use diesel::connection::SimpleConnection;
use diesel::{MysqlConnection, PgConnection};
use pilotman::{ErrorKind, Fence, NameRule};
use pilotman_diesel::blocking::{Poolable, admit, advisory_lock_in, create_table};
use pilotman_diesel::{AdvisoryLock, Wait};
use pilotman_testkit::wait::LIMIT;

use crate::{assert_error, url_of};

type Error = Box<dyn std::error::Error + Send + Sync>;

fn connect<C: Poolable>(server: &str) -> C {
    C::establish(&url_of(server)).unwrap()
}

fn assert_fences_are_ordered<C: Poolable>(server: &str) {
    let mut connection = connect::<C>(server);
    let fence = |token| Fence::new("🚂 '\\ ? $2", "redis/mutex", token).unwrap();
    let write = |connection: &mut C, fence| {
        connection
            .transaction(|transaction| Ok::<_, Error>(admit(transaction, &fence)?))
            .map_err(|error| *error.downcast::<pilotman::Error>().unwrap())
    };
    assert_error(&write(&mut connection, fence(1)).unwrap_err(), ErrorKind::Misconfigured, "create_table");
    create_table(&mut connection).unwrap();
    assert_error(&admit(&mut connection, &fence(9)).unwrap_err(), ErrorKind::Misconfigured, "begin a transaction");
    for token in [2, 2, 3] {
        write(&mut connection, fence(token)).unwrap();
    }
    assert_error(&write(&mut connection, fence(2)).unwrap_err(), ErrorKind::Stale, "token 3");
    write(&mut connection, fence(1).with_epoch(1)).unwrap();
}

#[test]
fn fence_needs_a_transaction_and_rejects_older_tokens() {
    assert_fences_are_ordered::<PgConnection>("postgres");
    assert_fences_are_ordered::<MysqlConnection>("mariadb");
    assert_fences_are_ordered::<MysqlConnection>("mysql");
}

#[test]
fn lock_needs_a_postgres_transaction() {
    let lock = AdvisoryLock::mutex("outside", NameRule::DotNet);
    let refused = advisory_lock_in(&mut connect::<PgConnection>("postgres"), lock, Wait::No);
    assert_error(&refused.unwrap_err(), ErrorKind::Misconfigured, "begin a transaction");
    let refused = advisory_lock_in(&mut connect::<MysqlConnection>("mariadb"), lock, Wait::No);
    assert_error(&refused.unwrap_err(), ErrorKind::Unsupported, "advisory_lock_on");
}

#[test]
fn transaction_behind_a_pooler_survives_a_deadlock_with_its_settings() {
    let barrier = std::sync::Barrier::new(2);
    let cross = |own, other| {
        diesel::Connection::transaction(&mut connect::<PgConnection>("pgbouncer"), |transaction| {
            transaction.batch_execute("SET LOCAL lock_timeout=10")?;
            let first = advisory_lock_in(transaction, AdvisoryLock::write(own, NameRule::DotNet), Wait::No);
            barrier.wait();
            let read = AdvisoryLock::read(other, NameRule::DotNet);
            let second = advisory_lock_in(transaction, read, Wait::For(Duration::from_millis(50)));
            barrier.wait();
            assert!(first? && !second?);
            let locked = advisory_lock_in(transaction, read, Wait::For(LIMIT));
            transaction.batch_execute("SELECT 1/(current_setting('lock_timeout')='10ms')::int4")?;
            Ok::<_, Error>(locked.map_err(|error| error.kind()))
        })
    };
    let results = std::thread::scope(|scope| {
        [scope.spawn(|| cross("a", "b")), scope.spawn(|| cross("b", "a"))].map(|thread| thread.join().unwrap().unwrap())
    });
    assert!(results.contains(&Ok(true)) && results.contains(&Err(ErrorKind::Deadlock)), "{results:?}");
}

/// The compiler must see that these futures are `Send`, although the connection borrows its pool.
#[tokio::test]
async fn async_locks_work_in_a_spawned_task() {
    use diesel_async::pooled_connection::bb8::Pool;
    use diesel_async::{AsyncConnection, AsyncPgConnection};
    use pilotman_diesel::{advisory_lock_in, advisory_lock_on};

    let pool = Pool::builder().build_unchecked(clients_tests::manager::<AsyncPgConnection>(&url_of("postgres")));
    let task = tokio::spawn(async move {
        let lock = AdvisoryLock::mutex("spawned", NameRule::DotNet);
        let guard = advisory_lock_on(pool.get().await?, lock, Wait::No).await?.unwrap();
        let mut connection = pool.get().await?;
        let wait = Wait::For(Duration::from_millis(50));
        assert!(
            !connection
                .transaction(async |transaction| Ok::<_, Error>(advisory_lock_in(transaction, lock, wait).await?))
                .await?
        );
        Ok::<_, Error>(guard.finish().await?)
    });
    task.await.unwrap().unwrap();
}
