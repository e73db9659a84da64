//! What 0.1.2 added to `pilotman` and its backends: the table, S3, and existing Redis connections.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use compat_support::{future, implements, typed};
use pilotman::address::UrlFormat;
use pilotman::backend::Backend;
use pilotman::mysql::{self, MySql};
use pilotman::postgres::{self, Postgres};
use pilotman::redis::RedisNode;
use pilotman::redis::redis::aio::ConnectionLike;
use pilotman::s3::object_store::ObjectStore;
use pilotman::s3::{self, S3};
use pilotman::{Builder, Election, Locks, Result};
use pilotman_session::EnvironmentCell;

implements!(S3: Clone + Debug);
implements!(mysql::Scope: Copy + Debug + Default + Eq);

const _: UrlFormat = s3::URL_FORMAT;
const _: [&str; 2] = [mysql::CREATE_LOCK_TABLE, postgres::CREATE_LOCK_TABLE];
const _: [mysql::Scope; 2] = [mysql::Scope::Session, mysql::Scope::Lease];
const _: postgres::Scope = postgres::Scope::Lease;

pub fn facade(locks: &Locks, name: impl AsRef<str>) {
    typed::<Election>(Locks::election(locks, name));
    let _: fn(Builder, Duration) -> Builder = Builder::operation_timeout;
    let _: fn(Builder, S3) -> Builder = Builder::use_s3;
}

pub fn table<T: Into<String>>(mysql: MySql, postgres: Postgres, name: fn() -> T) {
    typed::<Result<MySql>>(mysql.lock_table(name()));
    typed::<Result<Postgres>>(postgres.lock_table(name()));
    let _: fn(MySql, mysql::Scope) -> MySql = MySql::scope;
    let _: fn(MySql) -> Result<Arc<dyn Backend>> = MySql::into_backend;
    let _: fn(Postgres) -> Result<Arc<dyn Backend>> = Postgres::into_backend;
}

pub fn bucket<T: Into<String>>(text: fn() -> T, secret: impl Into<String>) -> Result<impl Backend> {
    let _: fn(&str) -> Result<S3> = S3::from_url;
    let _: fn(Arc<dyn ObjectStore>) -> S3 = S3::object_store;
    S3::bucket(text()).prefix(text()).endpoint(text()).region(text()).access_key(text(), secret).into_backend()
}

pub fn redis_connection(connection: impl ConnectionLike + Clone + Send + Sync + 'static) -> RedisNode {
    RedisNode::connection(connection)
}

pub fn redis_connection_from<C, E, F>(connect: impl Fn() -> F + Send + Sync + 'static) -> RedisNode
where
    C: ConnectionLike + Clone + Send + 'static,
    E: Into<Box<dyn std::error::Error + Send + Sync>> + 'static,
    F: Future<Output = Result<C, E>> + Send + 'static,
{
    RedisNode::connection_from::<C, E, F>(connect)
}

pub fn environment_cell<T: Send>(this: &EnvironmentCell, work: impl Future<Output = Result<T>> + Send) {
    future::<Result<T>>(this.request::<T>(work));
    let _: fn(&EnvironmentCell) = EnvironmentCell::note_answer;
}
