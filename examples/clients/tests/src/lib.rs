//! Lazy pools of each client, for the tests.

#[path = "../../deadpool/src/adapter.rs"]
pub mod recipe;

use std::sync::{Arc, LazyLock};

use deadpool_postgres::tokio_postgres::NoTls;
use diesel::r2d2::{self, ConnectionManager};
use diesel::{MariadbConnection, MysqlConnection, PgConnection};
use diesel_async::pooled_connection::{AsyncDieselConnectionManager as Manager, bb8, deadpool};
use diesel_async::{AsyncMysqlConnection, AsyncPgConnection};
use pilotman::backend::Backend;
use pilotman_diesel::blocking;
use tokio::runtime::{Builder, Runtime};

/// The runtime of the backends' pools.
static RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap());

/// Each pool, with the servers that it is tested on.
pub const POOLS: [(&str, &[&str]); 6] = [
    ("sqlx08", &["postgres", "mariadb"]),
    ("r2d2", &["postgres", "mysql", "pgbouncer"]),
    ("r2d2-maria", &["mariadb"]),
    ("bb8", &["postgres"]),
    ("deadpool", &["mariadb"]),
    ("recipe", &["postgres"]),
];

pub fn sqlx08<D: sqlx::Database>(url: &str, size: u32) -> sqlx::Pool<D> {
    sqlx::pool::PoolOptions::new().max_connections(size).connect_lazy(url).unwrap()
}

/// Without the ping, which diesel prepares under a name that a pooler in transaction mode loses.
pub fn r2d2<C: blocking::Poolable>(url: &str, size: u32) -> r2d2::Pool<ConnectionManager<C>> {
    let builder = r2d2::Pool::builder().max_size(size).min_idle(Some(0)).test_on_check_out(false);
    builder.build_unchecked(ConnectionManager::new(url))
}

pub fn recipe(url: &str, size: usize) -> deadpool_postgres::Pool {
    let manager = deadpool_postgres::Manager::new(url.parse().unwrap(), NoTls);
    deadpool_postgres::Pool::builder(manager).max_size(size).build().unwrap()
}

/// Keeps mysql_async from leaving a proxy for the server's socket.
pub fn manager<C: diesel_async::AsyncConnection + 'static>(url: &str) -> Manager<C> {
    Manager::new(if url.starts_with("mysql") { format!("{url}?prefer_socket=false") } else { url.to_owned() })
}

/// Returns the table on one of the [`POOLS`].
///
/// libpq crashes if r2d2 connects while the process exits. With `exits_soon`, that pool connects before its use.
pub fn backend(pool: &str, url: &str, table: &str, exits_soon: bool) -> Arc<dyn Backend> {
    fn shared(backend: pilotman::Result<impl Backend>) -> Arc<dyn Backend> {
        Arc::new(backend.unwrap())
    }
    let _runtime = RUNTIME.enter();
    match (pool, url.starts_with("mysql")) {
        ("sqlx08", false) => shared(pilotman_sqlx08::postgres::table_backend_named(sqlx08(url, 4), table)),
        ("sqlx08", true) => shared(pilotman_sqlx08::mysql::table_backend_named(sqlx08(url, 4), table)),
        ("r2d2", false) => {
            let pool = r2d2::<PgConnection>(url, 4);
            if exits_soon {
                drop([(); 4].map(|()| pool.get().unwrap()));
            }
            shared(blocking::table_backend_named(pool, table))
        }
        ("r2d2", true) => shared(blocking::table_backend_named(r2d2::<MysqlConnection>(url, 4), table)),
        ("r2d2-maria", true) => {
            let pool = r2d2::<MariadbConnection>(&url.replace("mysql:", "mariadb:"), 4);
            shared(blocking::table_backend_named(pool, table))
        }
        ("bb8", false) => {
            let pool = bb8::Pool::builder().max_size(4).build_unchecked(manager::<AsyncPgConnection>(url));
            shared(pilotman_diesel::table_backend_named(pool, table))
        }
        ("deadpool", true) => {
            let pool = deadpool::Pool::builder(manager::<AsyncMysqlConnection>(url)).max_size(4).build().unwrap();
            shared(pilotman_diesel::table_backend_named(pool, table))
        }
        ("recipe", false) => shared(pilotman_session::sql::table_backend_named(recipe::Adapter(recipe(url, 4)), table)),
        _ => panic!("no pool {pool} for {url}"),
    }
}
