//! Inspects, lists and force-releases locks.

use std::sync::Arc;

use futures_util::future::try_join_all;
use pilotman_core::backend::{Holder, Inspection};
use pilotman_core::{Error, Result, Target};
use redis::Value;

use super::lock::RedisLock;
use crate::common::foreign::{refuse_data, refuse_deletion};
use crate::common::holders::{mutex_holder, shared_holder};
use crate::common::kind::{HolderKind, Kind};
use crate::common::listing::held_locks;
use crate::common::prune::BATCH_SIZE;
use crate::common::timeout::with_admin_timeout;
use crate::failure::unexpected_reply;
use crate::node::Node;
use crate::push::ID_PREFIX;
use crate::values::{number, text};
use crate::{dotnet, scripts};

/// A hold that a script reported.
struct Hold {
    /// The arguments that identify the hold to a script. A mutex has one: its value as `shown.lua` displays it. Other
    /// locks have two: the member of the holder set, and that member's `<token>:<owner>`.
    identifiers: Vec<String>,
    holder: Holder,
}

impl Hold {
    fn kind(&self) -> HolderKind {
        HolderKind::of_shown(&self.identifiers[0])
    }
}

/// Returns the state of a lock.
pub(crate) async fn inspect(node: &Arc<Node>, lock: RedisLock, target: &Target) -> Result<Inspection> {
    let (holds, waiters) = read_holds(node, &lock).await?;
    holds.iter().try_for_each(|hold| refuse_data(&node.spec, &target.name, &lock.keys.lock, hold.kind()))?;
    Ok(inspection(&lock, target, holds, waiters))
}

fn inspection(lock: &RedisLock, target: &Target, holds: Vec<Hold>, waiters: Option<usize>) -> Inspection {
    let mut inspection = Inspection::default();
    inspection.name = Some(target.name.as_str().to_owned());
    inspection.physical.clone_from(&lock.keys.lock);
    inspection.waiters = waiters;
    inspection.holders = holds.into_iter().map(|hold| hold.holder).collect();
    inspection.token = inspection.holders.iter().filter_map(|holder| holder.token).max();
    inspection
}

/// Returns the holds of a lock and the number of waiters.
async fn read_holds(node: &Arc<Node>, lock: &RedisLock) -> Result<(Vec<Hold>, Option<usize>)> {
    let script = lock.script(&scripts::MUTEX_INSPECT, &scripts::SHARED_INSPECT, &dotnet::INSPECT);
    let answer = lock.run_on_any_hold(node, script, &[]).await?;
    parse_holds(lock.kind, &answer.value).ok_or_else(|| unexpected_reply("an inspection", &answer.value))
}

fn parse_holds(kind: Kind, value: &Value) -> Option<(Vec<Hold>, Option<usize>)> {
    let Value::Array(parts) = value else { return None };
    let (holds, waiters) = match (kind, &parts[..]) {
        (Kind::Mutex, [value, ms_left, waiters, now]) => {
            number(now)?;
            let holder = mutex_holder(value, ms_left)?;
            (holder.map(|holder| Some(Hold { identifiers: vec![text(value)?], holder })).into_iter().collect(), waiters)
        }
        (Kind::Shared { .. }, [Value::Array(holds), waiters, now]) => {
            number(now)?;
            let hold = |hold: &Value| {
                let Value::Array(parts) = hold else { return None };
                let identifiers = vec![text(parts.first()?)?, text(parts.get(2)?)?];
                Some(Hold { identifiers, holder: shared_holder(hold)? })
            };
            (holds.iter().map(hold).collect::<Option<Vec<_>>>(), waiters)
        }
        _ => return None,
    };
    Some((holds?, usize::try_from(number(waiters)?).ok()))
}

/// Force-releases the holds in `shown`, or all current holds if `shown` is `None`. A client that acquires the lock
/// later keeps it, even if the request is retried.
pub(crate) async fn force_release(
    node: &Arc<Node>,
    lock: RedisLock,
    target: &Target,
    shown: Option<&[Holder]>,
) -> Result<Vec<Holder>> {
    let mut holds = read_holds(node, &lock).await?.0;
    holds.iter().try_for_each(|hold| refuse_deletion(&node.spec, &target.name, &lock.keys.lock, hold.kind()))?;
    holds.retain(|hold| shown.is_none_or(|shown| hold.holder.is_among(shown)));
    if holds.is_empty() {
        return Ok(Vec::new());
    }
    let script = lock.script(&scripts::MUTEX_BREAK, &scripts::SHARED_BREAK, &dotnet::BREAK);
    let mut arguments = vec![node.publish_command(), &lock.keys.channels];
    arguments.extend(holds.iter().flat_map(|hold| &hold.identifiers).map(String::as_str));
    let answer = lock.run_on_any_hold(node, script, &arguments).await?;
    node.confirm(&answer.live).await?;
    let broken: Vec<String> = match (lock.kind, &answer.value) {
        // On a retry, the first request may have broken the holds.
        (_, Value::Int(_) | Value::Array(_)) if answer.repeated => {
            holds.iter().map(|hold| hold.identifiers[0].clone()).collect()
        }
        (Kind::Mutex, Value::Int(0)) => Vec::new(),
        (Kind::Mutex, Value::Int(1)) => vec![holds[0].identifiers[0].clone()],
        (Kind::Shared { .. }, Value::Array(members)) => members.iter().filter_map(text).collect(),
        (_, value) => return Err(unexpected_reply("a forced release", value)),
    };
    Ok(holds.into_iter().filter(|hold| broken.contains(&hold.identifiers[0])).map(|hold| hold.holder).collect())
}

/// Lists all held locks by scanning the keys with the format's prefix.
pub(crate) async fn list(node: &Arc<Node>) -> Result<Vec<Inspection>> {
    if node.spec.is_clustered() {
        return Err(Error::unsupported("the locks of a Redis Cluster can't be listed"));
    }
    let mut found = Vec::new();
    let targets = held_locks(node, ID_PREFIX).await?;
    for targets in targets.chunks(BATCH_SIZE) {
        let inspections = targets.iter().map(|target| async move {
            let lock = RedisLock::new(&node.spec, target)?;
            let (holds, waiters) = with_admin_timeout(node, read_holds(node, &lock)).await?;
            // The script shows only a hash of a value that starts like a mutex but isn't one.
            let is_held = |hold: &Hold| lock.kind != Kind::Mutex || hold.identifiers[0].starts_with(ID_PREFIX);
            Ok::<_, Error>(holds.iter().any(is_held).then(|| inspection(&lock, target, holds, waiters)))
        });
        found.extend(try_join_all(inspections).await?.into_iter().flatten());
    }
    found.sort_by(|a, b| a.physical.cmp(&b.physical));
    Ok(found)
}
