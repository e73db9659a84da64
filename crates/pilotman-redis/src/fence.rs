//! Fenced writes: Redis rejects a write once a newer lock holder has written.
//!
//! In one atomic step, a script compares the lock's [`Fence`] with the newest recorded fence and performs the write.
//!
//! ```no_run
//! use pilotman_core::{Fence, Result};
//! use pilotman_redis::{fence, redis::{Cmd, aio::MultiplexedConnection}};
//!
//! async fn pay(connection: &mut MultiplexedConnection, fence: &Fence) -> Result<()> {
//!     fence::set(connection, fence, "{invoice:42}:state", "paid").await?;
//!     // Or any other command that has one key.
//!     let payments: i64 = fence::query(connection, fence, &Cmd::incr("{invoice:42}:payments", 1)).await?;
//!     println!("payment {payments}");
//!     Ok(())
//! }
//! ```
//!
//! The newest fence of each lock is kept beside the data, in a separate key: the *record* (see [`record_key`]). One
//! record covers all keys that are written under the lock.
//!
//! **In a cluster**, the record and the data must share a hash slot, so use the lock name as each key's hash tag, as
//! above. Outside a cluster, any key will do, except the lock's own key, which by default is the lock name.
//!
//! **Call [`admit`] before you read data that a write depends on.** Until then, an earlier holder can still write.

use std::sync::LazyLock;

use pilotman_core::backend::{BackendError, Effect};
use pilotman_core::{Error, Fence, Result};
use redis::aio::ConnectionLike;
use redis::{Arg, Cmd, FromRedisValue, RedisError, Script, ToSingleRedisArg, Value};

use crate::{failure, slots};

/// The Lua script behind fenced writes, for use with other Redis clients.
///
/// Keys: the [`record_key`], then the command's key. Arguments: [`epoch`](Fence::epoch) and [`token`](Fence::token) in
/// decimal, the command name, and the command's remaining arguments. The script returns `done` with the command's
/// reply, or `stale` with the recorded epoch and token.
pub const SCRIPT: &str = include_str!("scripts/fence.lua");

/// Returns the key that stores this lock's newest fence: `pilotman:fence:{LOCK}:SOURCE`. The key never expires, so
/// delete it when you retire the lock.
pub fn record_key(fence: &Fence) -> String {
    format!("pilotman:fence:{}:{}", slots::tagged(fence.lock()), fence.source())
}

/// Blocks further writes by earlier lock holders. Call this before you read data that a write depends on.
///
/// # Errors
///
/// [`Stale`](pilotman_core::ErrorKind::Stale) if a newer holder has written. [`query`] lists the other errors.
///
/// # Cancel safety
///
/// A command that was sent may still run.
///
/// # Cost
///
/// One round trip, or three if the server must load the script first.
pub async fn admit(connection: &mut (impl ConnectionLike + Send), fence: &Fence) -> Result<()> {
    query::<Value>(connection, fence, &Cmd::get(record_key(fence))).await.map(drop)
}

/// Sets a key, unless a newer holder of the lock has written before.
///
/// # Errors
///
/// [`Stale`](pilotman_core::ErrorKind::Stale) if a newer holder has written. [`query`] lists the other errors.
///
/// # Cancel safety
///
/// A command that was sent may still run.
///
/// # Cost
///
/// One round trip, or three if the server must load the script first.
pub async fn set(
    connection: &mut (impl ConnectionLike + Send),
    fence: &Fence,
    key: impl ToSingleRedisArg + Send,
    value: impl ToSingleRedisArg + Send,
) -> Result<()> {
    query(connection, fence, &Cmd::set(key, value)).await
}

/// Runs any command whose only key is its first argument, unless a newer holder of the lock has written before.
///
/// The command runs in Lua, which limits it to just under 8,000 arguments, and rounds integer replies beyond 2^53.
///
/// # Errors
///
/// [`Stale`](pilotman_core::ErrorKind::Stale) if a newer holder has written. `Misconfigured` if the key belongs to a
/// lock, is in a different hash slot from the lock name, or has the wrong type for the command. `Unavailable` if the
/// server does not answer.
///
/// # Cancel safety
///
/// A command that was sent may still run. A retry is safe only if it would be safe without the fence.
///
/// # Cost
///
/// One round trip, or three if the server must load the script first.
pub async fn query<T: FromRedisValue>(
    connection: &mut (impl ConnectionLike + Send),
    fence: &Fence,
    command: &Cmd,
) -> Result<T> {
    static COMPARE_AND_CALL: LazyLock<Script> = LazyLock::new(|| Script::new(SCRIPT));
    let with_lock_name = |error: Error| error.with_lock(fence.lock());
    let mut words = command.args_iter().filter_map(|word| match word {
        Arg::Simple(word) => Some(word),
        _ => None,
    });
    let (Some(name), Some(key)) = (words.next(), words.next()) else {
        return Err(with_lock_name(
            Error::misconfigured("this command has no key").with_advice("fence commands whose first argument is a key"),
        ));
    };
    let mut invocation = COMPARE_AND_CALL.prepare_invoke();
    invocation.key(record_key(fence)).key(key).arg(fence.epoch()).arg(fence.token()).arg(name);
    for word in words {
        invocation.arg(word);
    }
    let command = &*String::from_utf8_lossy(name);
    let reply: Value =
        invocation.invoke_async(connection).await.map_err(|error| with_lock_name(convert_error(error, command)))?;
    let unexpected_reply = |reply: &Value| with_lock_name(failure::unexpected_reply("a fenced command", reply));
    let Value::Array(parts) = &reply else { return Err(unexpected_reply(&reply)) };
    let text = |index: usize| parts.get(index).and_then(|part| redis::from_redis_value_ref::<String>(part).ok());
    match (text(0).as_deref(), parts.get(1)) {
        (Some("done"), Some(value)) => redis::from_redis_value_ref(value).map_err(|error| {
            with_lock_name(
                Error::misconfigured(format!("the reply to {command} has a different type than the program expects"))
                    .with_source(RedisError::from(error))
                    .with_effect(Effect::Unknown),
            )
        }),
        (Some("stale"), _) => {
            let recorded =
                text(1).and_then(|epoch| epoch.parse().ok()).zip(text(2).and_then(|token| token.parse().ok()));
            let (epoch, token) = recorded.ok_or_else(|| unexpected_reply(&reply))?;
            // The script found a newer fence, so this returns the `Stale` error.
            fence.ensure_current(epoch, token)?;
            Err(unexpected_reply(&reply))
        }
        _ => Err(unexpected_reply(&reply)),
    }
}

fn convert_error(error: RedisError, command: &str) -> Error {
    let text = error.to_string();
    let (message, advice) = if text.contains("ISLOCK") {
        ("the key stores a lock, which this write would destroy", "use another key for the data, such as {NAME}:data")
    } else if text.contains("NOFENCE") {
        ("the fence record contains an invalid value", "delete the key pilotman:fence:…, unless its value is needed")
    } else if matches!(failure::code(&error), Some("CROSSSLOT")) {
        (
            "the key has a different hash slot than the name of the lock",
            "put the name of the lock in braces into the key, as in {invoice:42}:total",
        )
    } else if matches!(failure::code(&error), Some("WRONGTYPE")) {
        ("the key holds a different type than the command needs", "check the key with TYPE")
    } else if matches!(failure::code(&error), Some("NOPERM")) {
        return Error::misconfigured(format!("the Redis user lacks a permission that a fenced {command} needs"))
            .with_advice(
                "allow it the command and its key, and ~pilotman:fence:* +@scripting +get +set +type +getrange",
            )
            .with_source(error);
    } else if matches!(failure::code(&error), Some("ERR" | "NOCOMMAND" | "NOTINSCRIPT")) {
        let rejected = Error::misconfigured(format!("Redis rejected the command {command}"));
        return failure::with_source(rejected.with_advice("check its name and arguments"), error);
    } else {
        return failure::failed(error);
    };
    Error::misconfigured(message).with_advice(advice)
}
