//! Finds the locks on a node by their keys.

use std::num::NonZeroU32;
use std::sync::Arc;

use futures_util::future::try_join_all;
use pilotman_core::{Name, Primitive, Result, Target};
use redis::{Cmd, Value};

use crate::common::scan::scan;
use crate::common::timeout::with_admin_timeout;
use crate::dotnet;
use crate::keys::untagged;
use crate::node::Node;
use crate::values::text;

/// Returns the locks that seem to be held on the node, each once. A key doesn't show the permits of a semaphore, or
/// which side of a reader-writer lock is held. The value of a mutex begins with `id_prefix`; other strings are data.
pub(crate) async fn held_locks(node: &Arc<Node>, id_prefix: &str) -> Result<Vec<Target>> {
    let format = &node.spec.key_format;
    let mut found = Vec::new();
    let mut cursor = Some(b"0".to_vec());
    while let Some(at) = cursor {
        let (keys, next) = scan(node, &format.pattern(), &at).await?;
        // Pipeline the requests, because the database may have millions of other keys.
        let targets = keys.into_iter().map(|key| async move {
            match format.name_of(&key) {
                Some(name) => mutex_at(node, &key, name, id_prefix).await,
                None => Ok(shared_lock_at(node, &key)),
            }
        });
        found.extend(try_join_all(targets).await?.into_iter().flatten());
        cursor = next;
    }
    found.extend(noted_mutexes(node).await?);
    // `SCAN` may return a key twice.
    Ok(distinct(found))
}

/// Returns the mutexes that have a note. One whose key was evicted is still held.
async fn noted_mutexes(node: &Arc<Node>) -> Result<Vec<Target>> {
    if !node.takes_notes() {
        return Ok(Vec::new());
    }
    let keys = with_admin_timeout(node, node.command(&Cmd::hkeys(node.spec.shared_key("notes", 0)))).await?;
    let name = |key| Name::new(node.spec.key_format.name_of(&text(key)?)?).ok();
    let names = keys.as_sequence().unwrap_or_default().iter().filter_map(name);
    Ok(names.map(|name| Target { name, primitive: Primitive::Mutex }).collect())
}

pub(crate) fn distinct(mut targets: Vec<Target>) -> Vec<Target> {
    targets.sort_by_cached_key(|target| (target.name.as_str().to_owned(), target.primitive.as_str()));
    targets.dedup();
    targets
}

async fn mutex_at(node: &Arc<Node>, key: &str, name: String, id_prefix: &str) -> Result<Option<Target>> {
    let mut kind = redis::cmd("TYPE");
    kind.arg(key);
    if with_admin_timeout(node, node.command(&kind)).await? != Value::SimpleString("string".to_owned()) {
        return Ok(None);
    }
    let mut get = redis::cmd("GETRANGE");
    get.arg(key).arg(0).arg(id_prefix.len() - 1);
    if with_admin_timeout(node, node.command(&get)).await? != Value::BulkString(id_prefix.into()) {
        return Ok(None);
    }
    // If the key is just the key format's prefix, `name` is empty, so use the key as a physical name.
    Ok(Some(Target { name: Name::new(name).or_else(|_| Name::physical(key))?, primitive: Primitive::Mutex }))
}

/// Returns the reader-writer lock or the semaphore whose holders the key stores.
fn shared_lock_at(node: &Node, key: &str) -> Option<Target> {
    let format = &node.spec.key_format;
    let (primitive, tagged) = match key.strip_prefix(&format.internal_prefix())?.split_once(':')? {
        ("rw", tagged) => (Primitive::Write, tagged),
        ("semaphore", tagged) => (Primitive::Permit(NonZeroU32::MIN), tagged),
        _ => return None,
    };
    let names = untagged(tagged).filter_map(|key| Name::new(format.name_of(key)?).ok());
    // A client with .NET's layout has other keys for the same name.
    let has_key = |target: &Target| dotnet::keys(&node.spec, target).is_ok_and(|keys| keys.lock == key);
    names.map(|name| Target { name, primitive }).find(has_key)
}
