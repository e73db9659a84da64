//! What 0.1.1 added to `pilotman-redis`.

use std::time::Duration;

use compat_support::{future, implements, typed};
use pilotman::redis::redis::aio::ConnectionLike;
use pilotman::redis::redis::{Cmd, FromRedisValue, ToSingleRedisArg};
use pilotman::redis::{RedisBackend, RedisNode, Redlock, RedlockBackend};
use pilotman_core::address::UrlFormat;
use pilotman_core::backend::{DirectBackend, RecordStore};
use pilotman_core::{Fence, Result};

const _: UrlFormat = pilotman::redis::REDLOCK_URL_FORMAT;

pub fn redis_backend() {
    implements!(RedisBackend: DirectBackend + RecordStore);
}

pub fn redis_node() {
    let _: fn(RedisNode, bool) -> RedisNode = RedisNode::dotnet_rw;
    let _: fn(RedisNode, bool) -> RedisNode = RedisNode::dotnet_semaphore;
    let _: fn(RedisNode, bool) -> RedisNode = RedisNode::foreign_without_expiry;
    let _: fn(&str) -> Result<RedisNode> = RedisNode::from_url;
    let _: fn(RedisNode, u32) -> RedisNode = RedisNode::leave_free;
}

pub fn redis_node_ca_from(this: RedisNode, read: impl Fn() -> Result<Vec<u8>> + Send + Sync + 'static) {
    typed::<RedisNode>(RedisNode::ca_from(this, read));
}

pub fn redis_node_client_certificate_from(
    this: RedisNode,
    read: impl Fn() -> Result<(Vec<u8>, Vec<u8>)> + Send + Sync + 'static,
) {
    typed::<RedisNode>(RedisNode::client_certificate_from(this, read));
}

pub fn redis_node_password_from(this: RedisNode, read: impl Fn() -> Result<String> + Send + Sync + 'static) {
    typed::<RedisNode>(RedisNode::password_from(this, read));
}

pub fn redis_node_sentinel_credentials_from(
    this: RedisNode,
    user: Option<String>,
    read: impl Fn() -> Result<String> + Send + Sync + 'static,
) {
    typed::<RedisNode>(RedisNode::sentinel_credentials_from(this, user, read));
}

pub fn redlock() {
    let _: fn(Redlock, bool) -> Redlock = Redlock::dotnet_rw;
    let _: fn(&str) -> Result<Redlock> = Redlock::from_url;
    let _: fn(Redlock, u32) -> Redlock = Redlock::leave_free;
    let _: fn(Redlock, Duration) -> Redlock = Redlock::max_lease;
}

pub fn redlock_backend() {
    implements!(RedlockBackend: DirectBackend + RecordStore);
}

const _: UrlFormat = pilotman::redis::URL_FORMAT;

const _: &str = pilotman::redis::fence::SCRIPT;

pub fn fence_admit(connection: &mut (impl ConnectionLike + Send), fence: &Fence) {
    future::<Result<()>>(pilotman::redis::fence::admit(connection, fence));
}

pub fn fence_query<T: FromRedisValue>(connection: &mut (impl ConnectionLike + Send), fence: &Fence, command: &Cmd) {
    future::<Result<T>>(pilotman::redis::fence::query::<T>(connection, fence, command));
}

pub fn fence_record_key() {
    let _: fn(&Fence) -> String = pilotman::redis::fence::record_key;
}

pub fn fence_set(
    connection: &mut (impl ConnectionLike + Send),
    fence: &Fence,
    key: impl ToSingleRedisArg + Send,
    value: impl ToSingleRedisArg + Send,
) {
    future::<Result<()>>(pilotman::redis::fence::set(connection, fence, key, value));
}
