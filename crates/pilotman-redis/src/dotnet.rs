//! Reader-writer locks and semaphores in the layout of the .NET library DistributedLock.
//!
//! `NAME` below is the key that a mutex of the same name would use.
//!
//! - A reader-writer lock is a set `NAME.readers` and a string `NAME.writer`. Its scripts are in `scripts/dotnet`.
//! - A semaphore is a sorted set `NAME` of holds, scored by their expiry time. Our own semaphores are stored the same
//!   way, so the same scripts serve both layouts.
//!
//! The layouts come from that library's [reader-writer scripts] and [semaphore scripts].
//!
//! [reader-writer scripts]: https://github.com/madelson/DistributedLock/blob/2.8.1/src/DistributedLock.Redis/Primitives/RedisReaderWriterLockPrimitives.cs
//! [semaphore scripts]: https://github.com/madelson/DistributedLock/blob/2.8.1/src/DistributedLock.Redis/Primitives/RedisSemaphorePrimitive.cs

use std::sync::LazyLock;

use pilotman_core::backend::Finding;
use pilotman_core::{Error, Name, Primitive, Result, Target};

use crate::keys::Keys;
use crate::options::RedisNode;
use crate::scripts::{self, COMMON, RELEASED, SHARED_NOTES, Script, scripts};
use crate::slots;

const KEYS: &str = "local READERS, WRITER, WAITERS, COUNTER, DETAILS, NOTES, DUE, DONE = unpack(KEYS)\n";
/// The Lua functions that read this layout. The quorum scripts use them too.
pub(crate) const RW: &str = include_str!("scripts/dotnet/rw.lua");
const READERS_SUFFIX: &str = ".readers";
const WRITER_SUFFIX: &str = ".writer";

fn script(name: &'static str, body: &[&str]) -> Script {
    Script::new(name, &[KEYS, COMMON, SHARED_NOTES, RW, &body.concat()])
}

scripts! {
    ACQUIRE = script("dotnet_acquire", &[include_str!("scripts/dotnet/acquire.lua")]).for_acquires();
    RELEASE = script("dotnet_release", &[RELEASED, include_str!("scripts/dotnet/release.lua")]);
    NEXT_TOKEN = script("dotnet_next_token", &[include_str!("scripts/dotnet/next_token.lua")]);
    WRITE_BACK = script("dotnet_write_back", &[scripts::WRITE_BACK, include_str!("scripts/dotnet/write_back.lua")]);
    INSPECT = script("dotnet_inspect", &[include_str!("scripts/dotnet/inspect.lua")]);
    BREAK = script("dotnet_break", &[include_str!("scripts/dotnet/break.lua")]);
}

/// Returns the scripts that a new connection loads.
pub(crate) fn all() -> [&'static Script; 7] {
    [&ACQUIRE, &RELEASE, &NEXT_TOKEN, &WRITE_BACK, &INSPECT, &BREAK, &RENEW]
}

/// `dotnet/renew.lua`, which renews a batch of locks.
pub(crate) static RENEW: LazyLock<Script> =
    LazyLock::new(|| Script::new("dotnet_renew", &[include_str!("scripts/dotnet/renew.lua")]));

/// Returns whether the primitive uses the .NET reader-writer layout.
pub(crate) fn is_rw(node: &RedisNode, primitive: Primitive) -> bool {
    node.dotnet_rw && matches!(primitive, Primitive::Read | Primitive::Write | Primitive::UpgradeableRead)
}

/// Returns the keys of a target in the configured layout.
pub(crate) fn keys(node: &RedisNode, target: &Target) -> Result<Keys> {
    let is_rw = is_rw(node, target.primitive);
    let is_semaphore = node.dotnet_semaphore && matches!(target.primitive, Primitive::Permit(_));
    let native_keys = |target: &Target| Keys::for_target(&node.key_format, node.is_clustered(), false, target);
    if !is_rw && !is_semaphore {
        return native_keys(target);
    }
    let name = match target.name.as_str().strip_suffix(READERS_SUFFIX) {
        Some(name) if is_rw && target.name.is_physical() => Name::physical(name)?,
        None if is_rw && target.name.is_physical() => {
            return Err(Error::invalid_name(format!(
                "the key is not that of a reader-writer lock of .NET: those end in {READERS_SUFFIX}"
            )));
        }
        _ => target.name.clone(),
    };
    let mutex = native_keys(&Target { name, primitive: Primitive::Mutex })?;
    // These keys must differ from those of a lock in our own layout.
    let prefix = node.key_format.internal_prefix();
    let kind = if is_rw { "rw" } else { "semaphore" };
    let tagged = mutex.queue.strip_prefix(&format!("{prefix}queue:mutex:")).unwrap_or(&mutex.queue);
    let auxiliary_key = |purpose: &str| format!("{prefix}dotnet:{kind}:{purpose}:{tagged}");
    let keys = Keys {
        details: auxiliary_key("details"),
        // This reader-writer layout has no queue, so the field holds the writer's key instead.
        queue: if is_rw { format!("{}{WRITER_SUFFIX}", mutex.lock) } else { auxiliary_key("queue") },
        waiters: auxiliary_key("waiters"),
        lock: if is_rw { format!("{}{READERS_SUFFIX}", mutex.lock) } else { mutex.lock.clone() },
        ..mutex
    };
    if node.is_clustered() && [&keys.lock, &keys.queue].iter().any(|key| slots::slot(key) != keys.slot) {
        return Err(Error::invalid_name(
            "in a cluster, both keys of a .NET reader-writer lock must be in the same slot",
        )
        .with_advice("put a part of the name in braces, as in {catalogue}"));
    }
    Ok(keys)
}

/// Returns `(keys, writer key)` for a reader-writer lock on a quorum node.
pub(crate) fn quorum_keys(node: &RedisNode, target: &Target) -> Result<(Keys, String)> {
    let single_node = keys(node, target)?;
    let prefix = node.key_format.internal_prefix();
    let tagged = slots::tagged(single_node.lock.strip_suffix(READERS_SUFFIX).unwrap_or(&single_node.lock));
    let [queue, waiters, counter, details] = ["queue:dotnet", "waiters:dotnet", "token:rw", "details:dotnet"]
        .map(|purpose| format!("{prefix}quorum:{purpose}:{tagged}"));
    Ok((Keys { queue, waiters, counter, details, ..single_node }, single_node.queue))
}

/// Returns a `doctor` note on the limitations of the .NET layouts in use.
pub(crate) fn limits(node: &RedisNode, is_quorum: bool) -> Option<Finding> {
    let waiting = if is_quorum {
        "waiters poll while .NET holds the lock, a waiting .NET writer overtakes them"
    } else {
        "waiters poll and have no order"
    };
    let rw = node.dotnet_rw.then(|| {
        format!(
            "reader-writer locks use the layout of .NET: {waiting}, and a dead reader keeps writers out until all \
             readers have left"
        )
    });
    let semaphore = "semaphores use the layout of .NET: waiters notice a release by .NET within a second";
    let limits: Vec<_> = rw.as_deref().into_iter().chain(node.dotnet_semaphore.then_some(semaphore)).collect();
    (!limits.is_empty()).then(|| Finding::note("dotnet", limits.join("; ")))
}
