//! What 0.1.3 added to `pilotman-sqlx`. The tests of that crate compile this file, so sqlx is built only once.
#![allow(dead_code)]

use pilotman::{NameRule, Result};
use pilotman_sqlx::{mysql, postgres};
use sqlx::pool::PoolConnection;
use sqlx::{MySql, MySqlConnection, PgConnection, Postgres, Transaction};

fn future<T>(_: impl Future<Output = Result<T>> + Send) {}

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
