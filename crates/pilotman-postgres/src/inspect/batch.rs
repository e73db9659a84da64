//! Reads the rows of several inspections with one query.
//!
//! Each read of `pg_locks` copies the server's whole lock table. With a query for each, inspecting all held locks
//! would take quadratic time.

use std::collections::{BTreeMap, BTreeSet};

use pilotman_core::Result;

use super::{AVOID_NESTED_LOOPS, COLUMNS, Lock, LockRow, SESSION_JOIN, WAITER, rows_by_key};
use crate::failure;
use crate::key::{PostgresKey, THIS_DATABASE};
use crate::session::PostgresSession;
use crate::waiting::WaitQueue;

type Found = BTreeMap<PostgresKey, Vec<LockRow>>;

/// Returns the rows for each inspection, given the locks of its name.
pub(crate) async fn find_each(session: &mut PostgresSession, inspections: &[Vec<Lock>]) -> Result<Vec<Vec<LockRow>>> {
    let locks: Vec<_> = inspections.iter().flatten().collect();
    let found = read(session, &locks).await?;
    Ok(inspections.iter().map(|locks| locks.iter().flat_map(|lock| rows_of(lock, &found)).collect()).collect())
}

/// Returns the rows of these locks, with a query of its own.
pub(super) async fn find(session: &mut PostgresSession, locks: &[Lock]) -> Result<Vec<LockRow>> {
    let locks: Vec<_> = locks.iter().collect();
    let found = read(session, &locks).await?;
    Ok(locks.iter().flat_map(|lock| rows_of(lock, &found)).collect())
}

/// Returns the rows of these locks, and perhaps others.
async fn read(session: &mut PostgresSession, locks: &[&Lock]) -> Result<Found> {
    // The server filters by the upper half of the keys, which a semaphore's gate and permits have in common.
    let classes: BTreeSet<_> = locks.iter().flat_map(|lock| [lock.queue_key, mark(lock)]).map(class_id).collect();
    let classes = classes.iter().map(u32::to_string).collect::<Vec<_>>().join(",");
    let sql = format!(
        "{AVOID_NESTED_LOOPS}select {COLUMNS}, null, l.classid::int8, l.objid::int8, l.objsubid \
         from (select * from pg_catalog.pg_locks where {THIS_DATABASE} \
         and classid in (select pg_catalog.unnest('{{{classes}}}'::pg_catalog.oid[]))) l {SESSION_JOIN}"
    );
    let messages = session.read(&sql).await.map_err(failure::statement_error)?;
    Ok(rows_by_key(&messages, &session.connector.postgres.application_name))
}

/// Returns the key of the helper lock that sessions in a long wait share.
fn mark(lock: &Lock) -> PostgresKey {
    WaitQueue::of(lock.queue_key).mark
}

/// Returns the `classid` of a key in `pg_locks`.
fn class_id(key: PostgresKey) -> u32 {
    match key {
        PostgresKey::Big(key) => (key.cast_unsigned() >> 32) as u32,
        PostgresKey::Pair(first, _) => first.cast_unsigned(),
    }
}

/// Returns the rows of a lock's holders and waiters.
fn rows_of(lock: &Lock, found: &Found) -> Vec<LockRow> {
    let is_semaphore = lock.is_semaphore();
    let last_key = if is_semaphore { lock.queue_key.permit(lock.key_count - 1) } else { lock.first_key };
    let at = |key| found.get(&key).into_iter().flatten();
    // An attempt briefly locks some permits in shared mode, to check whether they are free.
    let own = found.range(lock.first_key..=last_key).flat_map(|(_, rows)| rows);
    let own = own.filter(|row| !(is_semaphore && row.shared));
    // A semaphore's waiters queue at a separate key, the gate. The first waiter holds the gate.
    let queued = at(lock.queue_key).filter(|row| !row.granted || is_semaphore && !row.shared);
    let marked = at(mark(lock)).filter(|row| row.granted);
    let waiters = queued.chain(marked).map(|row| LockRow { kind: WAITER, ..row.clone() });
    own.map(|row| LockRow { kind: lock.kind, ..row.clone() }).chain(waiters).collect()
}
