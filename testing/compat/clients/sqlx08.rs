//! The public items of `pilotman-sqlx08` in 0.1.3. `cargo xtask clients` compiles this file, so sqlx 0.8 is built only
//! once.
#![allow(dead_code)]

use pilotman::backend::Backend;
use pilotman::{Fence, NameRule, Result};
use pilotman_sqlx08::{mysql, postgres};
use sqlx::pool::PoolConnection;
use sqlx::{MySql, MySqlConnection, MySqlPool, PgConnection, PgPool, Postgres, Transaction};

const _: [&str; 2] = [mysql::CREATE_LOCK_TABLE, postgres::CREATE_LOCK_TABLE];

fn future<T>(_: impl Future<Output = Result<T>> + Send) {}

fn postgres_tables(pool: PgPool, table: &str) -> (impl Backend + use<>, Result<impl Backend + use<>>) {
    (postgres::table_backend(pool.clone()), postgres::table_backend_named(pool, table))
}

fn mysql_tables(pool: MySqlPool, table: &str) -> (impl Backend + use<>, Result<impl Backend + use<>>) {
    (mysql::table_backend(pool.clone()), mysql::table_backend_named(pool, table))
}

fn postgres_fence(pool: &PgPool, transaction: &mut Transaction<'_, Postgres>, fence: &Fence) {
    future::<()>(postgres::create_table(pool));
    future::<()>(postgres::admit(transaction, fence));
}

fn mysql_fence(pool: &MySqlPool, transaction: &mut Transaction<'_, MySql>, fence: &Fence) {
    future::<()>(mysql::create_table(pool));
    future::<()>(mysql::admit(transaction, fence));
}

fn postgres_advisory(transaction: &mut Transaction<'_, Postgres>, connection: PoolConnection<Postgres>) {
    let lock = postgres::AdvisoryLock::mutex("a", NameRule::DotNet);
    future::<bool>(postgres::advisory_lock_in(transaction, lock, postgres::Wait::No));
    future::<Option<postgres::AdvisoryGuard>>(postgres::advisory_lock_on(connection, lock, postgres::Wait::Forever));
}

fn mysql_advisory(connection: PoolConnection<MySql>) {
    let lock = mysql::AdvisoryLock::mutex("a", NameRule::DotNet);
    future::<Option<mysql::AdvisoryGuard>>(mysql::advisory_lock_on(connection, lock, mysql::Wait::No));
}

fn guards(mut on_postgres: postgres::AdvisoryGuard, mut on_mysql: mysql::AdvisoryGuard) {
    let _: (&mut PgConnection, &mut MySqlConnection) = (&mut on_postgres, &mut on_mysql);
    future::<()>(on_postgres.finish());
    future::<()>(on_mysql.finish());
}
