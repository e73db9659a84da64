//! Runs the guard's tests on each pool.

use pilotman::Result;
use pilotman_session::sql::{self, AdvisoryLock, Wait};

use crate::guard::{Adapter, Fixture, LONG, adapter, guard_tests};

mod sqlx08 {
    use pilotman_sqlx08::{mysql, postgres};
    use sqlx::pool::PoolConnection;
    use sqlx::{Executor, MySql, MySqlPool, PgPool, Postgres};

    use super::*;

    fn pool<D: sqlx::Database>(url: &str) -> sqlx::Pool<D> {
        clients_tests::sqlx08(url, 1)
    }

    adapter!(
        PgPool,
        PoolConnection<Postgres>,
        postgres::AdvisoryGuard,
        pool,
        acquire,
        postgres::advisory_lock_on,
        execute
    );
    adapter!(MySqlPool, PoolConnection<MySql>, mysql::AdvisoryGuard, pool, acquire, mysql::advisory_lock_on, execute);
    guard_tests!(on_postgres, PgPool, "postgres");
    guard_tests!(on_mariadb, MySqlPool, "mariadb");

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn transaction_leaves_no_lock() {
        let Some(fixture) = Fixture::<PgPool>::new("postgres") else { return };
        fixture
            .assert_transaction_leaves_no_lock(|mut connection, lock, work| async move {
                let mut transaction = sqlx::Connection::begin(&mut *connection).await.unwrap();
                assert!(postgres::advisory_lock_in(&mut transaction, lock, LONG).await.unwrap());
                work();
                transaction.commit().await.unwrap();
            })
            .await;
    }
}

mod asynchronous {
    use clients_tests::manager;
    use diesel_async::pooled_connection::{bb8, deadpool};
    use diesel_async::{AsyncConnection, AsyncMysqlConnection, AsyncPgConnection, SimpleAsyncConnection};
    use pilotman_diesel::{AdvisoryGuard, advisory_lock_in, advisory_lock_on};

    use super::*;

    macro_rules! both_pools {
        ($connection:ty) => {
            adapter!(
                bb8::Pool<$connection>,
                bb8::PooledConnection<'static, $connection>,
                AdvisoryGuard<bb8::PooledConnection<'static, $connection>>,
                |url| Self::builder().max_size(1).build_unchecked(manager(url)),
                get_owned,
                advisory_lock_on,
                batch_execute
            );
            adapter!(
                deadpool::Pool<$connection>,
                deadpool::Object<$connection>,
                AdvisoryGuard<deadpool::Object<$connection>>,
                |url| Self::builder(manager(url)).max_size(1).build().unwrap(),
                get,
                advisory_lock_on,
                batch_execute
            );
        };
    }

    both_pools!(AsyncPgConnection);
    both_pools!(AsyncMysqlConnection);
    guard_tests!(bb8_on_postgres, bb8::Pool<AsyncPgConnection>, "postgres");
    guard_tests!(bb8_on_mariadb, bb8::Pool<AsyncMysqlConnection>, "mariadb");
    guard_tests!(deadpool_on_postgres, deadpool::Pool<AsyncPgConnection>, "postgres");
    guard_tests!(deadpool_on_mysql, deadpool::Pool<AsyncMysqlConnection>, "mysql");

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn bb8_transaction_leaves_no_lock() {
        let Some(fixture) = Fixture::<bb8::Pool<AsyncPgConnection>>::new("postgres") else { return };
        fixture
            .assert_transaction_leaves_no_lock(|mut connection, lock, work| async move {
                let done = connection.transaction(async |transaction| {
                    assert!(advisory_lock_in(transaction, lock, LONG).await.unwrap());
                    work();
                    diesel::QueryResult::Ok(())
                });
                done.await.unwrap();
            })
            .await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn deadpool_transaction_leaves_no_lock_after_the_idle_timeout() {
        let Some(fixture) = Fixture::<deadpool::Pool<AsyncPgConnection>>::new("postgres") else { return };
        fixture
            .assert_transaction_leaves_no_lock(|mut connection, lock, work| async move {
                connection.batch_execute("SET idle_in_transaction_session_timeout=1000").await.unwrap();
                let done = connection.transaction(async |transaction| {
                    assert!(advisory_lock_in(transaction, lock, LONG).await.unwrap());
                    work();
                    diesel::QueryResult::Ok(())
                });
                done.await.unwrap();
            })
            .await;
    }
}

mod recipe {
    use clients_tests::recipe;
    use deadpool_postgres::{Object, Pool};

    use super::*;

    adapter!(
        Pool,
        Object,
        sql::AdvisoryGuard<recipe::Adapter<Object>>,
        |url| recipe(url, 1),
        get,
        |connection, lock, wait| sql::advisory_lock_on(recipe::Adapter(connection), lock, wait),
        batch_execute
    );
    guard_tests!(on_postgres, Pool, "postgres");

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn transaction_leaves_no_lock() {
        let Some(fixture) = Fixture::<Pool>::new("postgres") else { return };
        fixture
            .assert_transaction_leaves_no_lock(|mut connection, lock, work| async move {
                let transaction = connection.transaction().await.unwrap();
                assert!(sql::advisory_lock_in(&mut recipe::Adapter(&transaction), lock, LONG).await.unwrap());
                work();
                transaction.commit().await.unwrap();
            })
            .await;
    }
}

mod r2d2 {
    use diesel::r2d2::{ConnectionManager, Pool, PooledConnection};
    use diesel::{Connection, MysqlConnection, PgConnection};
    use pilotman_diesel::blocking::{AdvisoryGuard, Poolable, advisory_lock_in, advisory_lock_on};

    use super::*;

    impl<C: Poolable> Adapter for Pool<ConnectionManager<C>> {
        type Connection = PooledConnection<ConnectionManager<C>>;
        type Guard = AdvisoryGuard<C>;

        const BLOCKS: bool = true;

        fn open(url: &str) -> Self {
            clients_tests::r2d2(url, 1)
        }

        async fn connection(&self) -> Self::Connection {
            self.get().unwrap()
        }

        async fn lock(
            connection: Self::Connection,
            lock: AdvisoryLock<'static>,
            wait: Wait,
        ) -> Result<Option<Self::Guard>> {
            tokio::task::block_in_place(|| advisory_lock_on(connection, lock, wait))
        }

        async fn finish(guard: Self::Guard) -> Result<()> {
            guard.finish()
        }

        async fn run(guard: &mut Self::Guard, sql: &'static str) -> bool {
            guard.batch_execute(sql).is_ok()
        }

        async fn run_unlocked(connection: &mut Self::Connection, sql: &'static str) {
            (**connection).batch_execute(sql).unwrap();
        }
    }

    guard_tests!(on_postgres, Pool<ConnectionManager<PgConnection>>, "postgres");
    guard_tests!(on_mariadb, Pool<ConnectionManager<MysqlConnection>>, "mariadb");
    guard_tests!(on_mysql, Pool<ConnectionManager<MysqlConnection>>, "mysql");

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn transaction_leaves_no_lock() {
        let Some(fixture) = Fixture::<Pool<ConnectionManager<PgConnection>>>::new("postgres") else { return };
        fixture
            .assert_transaction_leaves_no_lock(|mut connection, lock, work| async move {
                let done = connection.transaction(|transaction| {
                    assert!(advisory_lock_in(transaction, lock, LONG).unwrap());
                    work();
                    diesel::QueryResult::Ok(())
                });
                done.unwrap();
            })
            .await;
    }
}
