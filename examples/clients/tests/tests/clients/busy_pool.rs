//! Runs the scenarios of a busy service on diesel's pools.

use clients_tests::manager;
use diesel::r2d2::{self, ConnectionManager};
use diesel::{MysqlConnection, PgConnection};
use diesel_async::pooled_connection::{bb8, deadpool};
use diesel_async::{AsyncMysqlConnection, AsyncPgConnection, SimpleAsyncConnection};
use pilotman::backend::Backend;
use pilotman_diesel::blocking::{self, Poolable};

use crate::service::{Pool, assert_locks_share_the_pool};

impl<C: Poolable> Pool for r2d2::Pool<ConnectionManager<C>> {
    type Connection = r2d2::PooledConnection<ConnectionManager<C>>;

    fn open(url: &str, size: usize) -> Self {
        clients_tests::r2d2(url, size as u32)
    }

    fn backend(&self, table: &str) -> impl Backend {
        blocking::table_backend_named(self.clone(), table).unwrap()
    }

    async fn query(&self) -> Self::Connection {
        let pool = self.clone();
        let query = move || {
            let mut connection = pool.get().unwrap();
            (*connection).batch_execute("SELECT 1").unwrap();
            connection
        };
        tokio::task::spawn_blocking(query).await.unwrap()
    }

    fn connections_in_use(&self) -> usize {
        let state = self.state();
        (state.connections - state.idle_connections) as usize
    }
}

macro_rules! async_pools {
    ($connection:ty) => {
        impl Pool for bb8::Pool<$connection> {
            type Connection = bb8::PooledConnection<'static, $connection>;

            fn open(url: &str, size: usize) -> Self {
                Self::builder().max_size(size as u32).build_unchecked(manager(url))
            }

            fn backend(&self, table: &str) -> impl Backend {
                pilotman_diesel::table_backend_named(self.clone(), table).unwrap()
            }

            async fn query(&self) -> Self::Connection {
                let mut connection = self.get_owned().await.unwrap();
                connection.batch_execute("SELECT 1").await.unwrap();
                connection
            }

            fn connections_in_use(&self) -> usize {
                let state = self.state();
                (state.connections - state.idle_connections) as usize
            }
        }

        impl Pool for deadpool::Pool<$connection> {
            type Connection = deadpool::Object<$connection>;

            fn open(url: &str, size: usize) -> Self {
                Self::builder(manager(url)).max_size(size).build().unwrap()
            }

            fn backend(&self, table: &str) -> impl Backend {
                pilotman_diesel::table_backend_named(self.clone(), table).unwrap()
            }

            async fn query(&self) -> Self::Connection {
                let mut connection = self.get().await.unwrap();
                connection.batch_execute("SELECT 1").await.unwrap();
                connection
            }

            fn connections_in_use(&self) -> usize {
                let status = self.status();
                status.size - status.available
            }
        }
    };
}

async_pools!(AsyncPgConnection);
async_pools!(AsyncMysqlConnection);

macro_rules! tests {
    ($($test:ident: $pool:ty, $server:literal;)*) => {$(
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $test() {
            assert_locks_share_the_pool::<$pool>($server).await;
        }
    )*};
}

tests! {
    locks_share_r2d2_on_postgres_in_real_time: r2d2::Pool<ConnectionManager<PgConnection>>, "postgres";
    locks_share_r2d2_on_mariadb_in_real_time: r2d2::Pool<ConnectionManager<MysqlConnection>>, "mariadb";
    locks_share_bb8_on_postgres_in_real_time: bb8::Pool<AsyncPgConnection>, "postgres";
    locks_share_bb8_on_mariadb_in_real_time: bb8::Pool<AsyncMysqlConnection>, "mariadb";
    locks_share_deadpool_on_postgres_in_real_time: deadpool::Pool<AsyncPgConnection>, "postgres";
    locks_share_deadpool_on_mariadb_in_real_time: deadpool::Pool<AsyncMysqlConnection>, "mariadb";
}
