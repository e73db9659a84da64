//! The public items of `pilotman-diesel` in 0.1.3. `cargo xtask clients` compiles this file, so diesel is built only
//! once.
#![allow(dead_code)]

use std::fmt::Debug;

use diesel::connection::LoadConnection;
use diesel::r2d2::{self, ConnectionManager};
use diesel_async::pooled_connection::{bb8, deadpool};
use diesel_async::{AsyncConnection, AsyncMysqlConnection, AsyncPgConnection};
use pilotman::backend::Backend;
use pilotman::{Fence, NameRule, Result};
use pilotman_diesel::blocking::{self, Poolable};
use pilotman_diesel::{AdvisoryGuard, AdvisoryLock, Database, Wait};

const LOCK: AdvisoryLock<'_> = blocking::AdvisoryLock::mutex("a", NameRule::DotNet);

fn future<T>(_: impl Future<Output = Result<T>> + Send) {}

fn databases() {
    fn database<D: Database>() {}
    let _ = [database::<diesel::pg::Pg>, database::<diesel::mysql::Mysql>, database::<diesel::mariadb::Mariadb>];
    let _ = (on_r2d2::<diesel::PgConnection>, on_r2d2::<diesel::MysqlConnection>);
}

fn in_transaction(transaction: &mut impl AsyncConnection<Backend: Database>, fence: &Fence) {
    future::<bool>(pilotman_diesel::advisory_lock_in(transaction, LOCK, Wait::No));
    future::<()>(pilotman_diesel::create_table(transaction));
    future::<()>(pilotman_diesel::admit(transaction, fence));
}

/// Holds the functions for one kind of pool, and for its connections.
macro_rules! on_pool {
    ($name:ident, $pool:ty, $pooled:ty, $connection:ty) => {
        fn $name(pool: $pool, connection: $pooled, mut guard: AdvisoryGuard<$pooled>) -> [Box<dyn Backend>; 2] {
            future::<Option<AdvisoryGuard<$pooled>>>(pilotman_diesel::advisory_lock_on(connection, LOCK, Wait::No));
            let _: &mut $connection = &mut guard;
            future::<()>(guard.finish());
            let named: Result<_> = pilotman_diesel::table_backend_named(pool.clone(), &String::from("t"));
            [Box::new(pilotman_diesel::table_backend(pool)), Box::new(named.unwrap())]
        }
    };
}

type Pg = AsyncPgConnection;
type Mysql = AsyncMysqlConnection;

on_pool!(postgres_on_bb8, bb8::Pool<Pg>, bb8::PooledConnection<'_, Pg>, Pg);
on_pool!(mysql_on_bb8, bb8::Pool<Mysql>, bb8::PooledConnection<'_, Mysql>, Mysql);
on_pool!(postgres_on_deadpool, deadpool::Pool<Pg>, deadpool::Object<Pg>, Pg);
on_pool!(mysql_on_deadpool, deadpool::Pool<Mysql>, deadpool::Object<Mysql>, Mysql);

fn in_blocking_transaction(transaction: &mut impl LoadConnection<Backend: Database>, fence: &Fence) -> Result<bool> {
    let () = blocking::create_table(transaction)?;
    let () = blocking::admit(transaction, fence)?;
    blocking::advisory_lock_in(transaction, LOCK, blocking::Wait::No)
}

fn on_r2d2<C: Poolable>(pool: r2d2::Pool<ConnectionManager<C>>) -> Result<[Box<dyn Backend>; 2]> {
    let guard: Option<blocking::AdvisoryGuard<C>> = blocking::advisory_lock_on(pool.get().unwrap(), LOCK, Wait::No)?;
    if let Some(mut guard) = guard {
        let _: &mut C = &mut guard;
        let _: &dyn Debug = &guard;
        let () = guard.finish()?;
    }
    let named = blocking::table_backend_named::<C>(pool.clone(), &String::from("t"))?;
    Ok([Box::new(blocking::table_backend::<C>(pool)), Box::new(named)])
}
