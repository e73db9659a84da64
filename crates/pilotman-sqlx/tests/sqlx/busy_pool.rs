//! Runs the scenarios of a busy service on sqlx's pools.

use pilotman::backend::Backend;
use sqlx::pool::{PoolConnection, PoolOptions};
use sqlx::{Executor, MySql, Postgres};

use crate::service::{Pool, assert_locks_share_the_pool};

macro_rules! pool {
    ($database:ty, $module:ident, $server:literal, $test:ident) => {
        impl Pool for sqlx::Pool<$database> {
            type Connection = PoolConnection<$database>;

            fn open(url: &str, size: usize) -> Self {
                PoolOptions::new().max_connections(size as u32).connect_lazy(url).unwrap()
            }

            fn backend(&self, table: &str) -> impl Backend {
                pilotman_sqlx::$module::table_backend_named(self.clone(), table).unwrap()
            }

            async fn query(&self) -> Self::Connection {
                let mut connection = self.acquire().await.unwrap();
                connection.execute("SELECT 1").await.unwrap();
                connection
            }

            fn connections_in_use(&self) -> usize {
                (self.size() as usize).saturating_sub(self.num_idle())
            }
        }

        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $test() {
            assert_locks_share_the_pool::<sqlx::Pool<$database>>($server).await;
        }
    };
}

pool!(Postgres, postgres, "postgres", locks_share_a_postgres_pool_under_load_in_real_time);
pool!(MySql, mysql, "mariadb", locks_share_a_mariadb_pool_under_load_in_real_time);
