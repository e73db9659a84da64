//! The public items of `pilotman-sqlx` in 0.1.2. The tests of that crate compile this file, so sqlx is built only once.
#![allow(dead_code)]

use std::fmt::Debug;
use std::time::Duration;

use pilotman::backend::Backend;
use pilotman::{Fence, Locks, Result};
use pilotman_sqlx::postgres::Wait;
use pilotman_sqlx::{mysql, postgres};
use sqlx::{MySql, MySqlPool, PgPool, Postgres, Transaction};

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

fn lock(transaction: &mut Transaction<'_, Postgres>, locks: &Locks, core: &pilotman_core::Locks, name: &str) {
    future::<bool>(postgres::lock_in(transaction, locks, name, Wait::For(Duration::ZERO)));
    future::<bool>(postgres::lock_in(transaction, core, name, Wait::No));
}

fn wait(this: Wait) -> impl Copy + Debug + Eq + Send + Sync + Unpin {
    let (Wait::No | Wait::For(_) | Wait::Forever) = this;
    this
}
