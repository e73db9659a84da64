//! Shares a lock with a program that uses a plain `SET key value NX PX` instead of pilotman.
//!
//! Run `cargo example set_nx`. It shows that neither client can acquire the lock while the other holds it.

use std::time::Duration;

use pilotman::Locks;
use pilotman::redis::RedisNode;
use pilotman::redis::redis::{self, Script};

/// Deletes the key only if it still has our value: after a pause, the lock may be somebody else's.
const RELEASE: &str = "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0";

#[tokio::main]
async fn main() -> Result<(), examples::Error> {
    let url = examples::backend("redis")?;
    // The key format changes no key. It says that another program locks them too, whatever values it stores.
    let options = RedisNode::from_url(&url)?.key_format("{}")?;
    let mutex = Locks::builder().use_redis(options).build()?.mutex("send-invoice:42");
    let mut client = redis::Client::open(url)?.get_multiplexed_async_connection().await?;
    let mut set_nx = redis::cmd("SET");
    set_nx.arg("send-invoice:42").arg("a-random-value").arg("NX").arg("PX").arg(30_000);

    let answer: Option<String> = set_nx.query_async(&mut client).await?;
    println!("plain client: SET send-invoice:42 … NX PX 30000 -> {answer:?}");
    println!("pilotman:     the lock is free: {}", mutex.try_acquire().await?.is_some());

    let _: u32 = Script::new(RELEASE).key("send-invoice:42").arg("a-random-value").invoke_async(&mut client).await?;
    println!("plain client: releases the lock");
    let guard = mutex.acquire_timeout(Duration::from_secs(10)).await?;
    println!("pilotman:     has the lock");

    let answer: Option<String> = set_nx.query_async(&mut client).await?;
    println!("plain client: SET send-invoice:42 … NX PX 30000 -> {answer:?}");
    guard.release().await?;
    Ok(())
}
