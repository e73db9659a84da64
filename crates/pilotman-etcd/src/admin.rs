//! What an operator does with locks: inspect, list and force-release.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::try_join_all;
use pilotman_core::backend::{Holder, Inspection};
use pilotman_core::{Error, Result, Target};

use crate::client::Cluster;
use crate::layout::{Kind, Lock, QueueKey, holders};
use crate::messages::{Condition, Keys, Operation, Range, Response, TimeToLive, Txn};

/// Returns the entries of the mutex, the reader-writer lock and the semaphore that have the name of `target`.
async fn entries(cluster: &Cluster, target: &Target) -> Result<Vec<QueueKey>> {
    let locks =
        [Kind::Mutex, Kind::Write, Kind::Permit].map(|kind| Lock::new(&cluster.options.prefix, &target.name, kind));
    let queues = try_join_all(locks.iter().map(|lock| queue(cluster, lock))).await?;
    Ok(queues.into_iter().flatten().collect())
}

/// Returns whether a lock has any holder or waiter, with one request.
pub(crate) async fn has_entries(cluster: &Cluster, target: &Target) -> Result<bool> {
    let kind = Kind::of(target.primitive);
    // A writer's queue has the readers too.
    let lock = Lock::new(&cluster.options.prefix, &target.name, if kind == Kind::Read { Kind::Write } else { kind });
    Ok(!cluster.client().range(Range::without_values(lock.rivals())).await?.keys.is_empty())
}

/// Returns a lock's entries, oldest first. The waiters of a mutex lack their values.
async fn queue(cluster: &Cluster, lock: &Lock) -> Result<Vec<QueueKey>> {
    let found = cluster.client().range(lock.read_rivals()).await?;
    let revision = found.header().revision;
    let mut queue = lock.queue(found.keys);
    if lock.kind == Kind::Mutex
        && let Some(holder) = queue.first_mut()
    {
        let with_value = Range { revision, ..Range::of(Keys::one(&*holder.stored.key)) };
        if let Some(stored) = cluster.client().range(with_value).await?.keys.pop() {
            holder.stored = stored;
        }
    }
    Ok(queue)
}

fn inspection(cluster: &Cluster, lock: Lock, holders: Vec<Holder>, waiters: usize) -> Inspection {
    let mut inspection = Inspection::default();
    inspection.name = lock.name(&cluster.options.prefix);
    inspection.physical = lock.physical;
    inspection.holders = holders;
    inspection.waiters = Some(waiters);
    inspection
}

pub(crate) async fn inspect(cluster: &Cluster, target: &Target) -> Result<Inspection> {
    let (holders, waiters) = holders(entries(cluster, target).await?);
    let holders = try_join_all(holders.iter().map(|entry| with_remaining_lease(cluster, entry))).await?;
    let lock = Lock::new(&cluster.options.prefix, &target.name, Kind::of(target.primitive));
    Ok(inspection(cluster, lock, holders, waiters))
}

async fn with_remaining_lease(cluster: &Cluster, entry: &QueueKey) -> Result<Holder> {
    let left = cluster.client().call_with_lease(TimeToLive { id: entry.stored.lease }).await?;
    let mut holder = entry.holder();
    holder.remaining = left.and_then(|left| left.seconds.try_into().ok()).map(Duration::from_secs);
    Ok(holder)
}

pub(crate) async fn list(cluster: &Cluster) -> Result<Vec<Inspection>> {
    let mut locks: BTreeMap<_, (Lock, Vec<QueueKey>)> = BTreeMap::new();
    for entry in cluster.client().scan(&cluster.options.prefix, QueueKey::parse).await? {
        let id = (entry.lock.physical.clone(), entry.lock.name(&cluster.options.prefix));
        locks.entry(id).or_insert_with(|| (entry.lock.clone(), Vec::new())).1.push(entry);
    }
    let describe = |(lock, entries)| {
        let (holders, waiters) = holders(entries);
        inspection(cluster, lock, holders.iter().map(QueueKey::holder).collect(), waiters)
    };
    Ok(locks
        .into_values()
        .filter(|(_, entries)| entries.iter().any(QueueKey::has_value_of_lock))
        .map(describe)
        .collect())
}

/// Deletes the keys of all holders, or of `only` these. Their leases stay, because another client may have attached
/// more than this lock to its lease.
pub(crate) async fn force_release(cluster: &Cluster, target: &Target, only: Option<&[Holder]>) -> Result<Vec<Holder>> {
    let kind = Kind::of(target.primitive);
    // A writer's queue has the readers too.
    let lock = Lock::new(&cluster.options.prefix, &target.name, if kind == Kind::Read { Kind::Write } else { kind });
    let (mut chosen, _) = holders(queue(cluster, &lock).await?);
    chosen.retain(|entry| only.is_none_or(|only| entry.holder().is_among(only)));
    if let Some(entry) = chosen.iter().find(|entry| !entry.has_value_of_lock()) {
        let key = lock.key(entry.stored.lease);
        return Err(Error::misconfigured(format!("the key {key} blocks the lock, but has another program's data"))
            .with_advice("use another name for the lock, or delete the key with etcdctl"));
    }
    let ended = try_join_all(chosen.iter().map(|entry| end_hold(cluster, entry, only.is_some()))).await?;
    Ok(ended.into_iter().flatten().collect())
}

async fn end_hold(cluster: &Cluster, entry: &QueueKey, spares_successor: bool) -> Result<Option<Holder>> {
    let key = &*entry.stored.key;
    // A hand-off inside a process keeps the key, and writes it again.
    let condition = if spares_successor {
        Condition::written_at(key, entry.stored.mod_revision)
    } else {
        Condition::none_newer(Keys::one(key), entry.stored.create_revision)
    };
    let then = vec![Operation::delete(key)];
    let otherwise = vec![Operation::read(Keys::one(key))];
    let result = cluster.client().call(Txn { conditions: vec![condition], then, otherwise }).await?;
    // If the key is gone, an earlier copy of this request may have deleted it.
    Ok(result.into_keys().is_empty().then(|| entry.holder()))
}
