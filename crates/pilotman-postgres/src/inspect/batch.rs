//! Lets concurrent inspections share a query.
//!
//! Each read of `pg_locks` copies the server's whole lock table. With a query for each, inspecting all held locks
//! would take quadratic time. So the first inspection that gets a session also answers those that wait for one. No
//! answer is older than its question.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};

use pilotman_core::Result;

use super::{AVOID_NESTED_LOOPS, COLUMNS, Lock, LockRow, SESSION_JOIN, WAITER, rows_by_key};
use crate::failure;
use crate::key::{PostgresKey, THIS_DATABASE};
use crate::session::PostgresSession;
use crate::waiting::WaitQueue;

type Found = BTreeMap<PostgresKey, Vec<LockRow>>;

/// One inspection: the locks of a name, and their rows once they have been read.
pub(crate) struct Question {
    locks: Vec<Lock>,
    rows: OnceLock<Vec<LockRow>>,
}

/// The inspections that are under way.
#[derive(Default)]
pub(crate) struct Questions(Mutex<Vec<Weak<Question>>>);

impl Questions {
    fn all(&self) -> MutexGuard<'_, Vec<Weak<Question>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds these locks to the next query, unless the result is dropped before that.
    pub(crate) fn ask(&self, locks: Vec<Lock>) -> Arc<Question> {
        let question = Arc::new(Question { locks, rows: OnceLock::new() });
        let mut all = self.all();
        // Cleaning up only before the list grows keeps a burst linear.
        if all.len() == all.capacity() {
            all.retain(|other| other.strong_count() > 0);
        }
        all.push(Arc::downgrade(&question));
        question
    }

    fn unanswered(&self) -> Vec<Arc<Question>> {
        self.all().iter().filter_map(Weak::upgrade).filter(|question| question.rows.get().is_none()).collect()
    }

    /// Returns the rows of a question's locks.
    pub(crate) async fn answer(&self, session: &mut PostgresSession, question: &Question) -> Result<Vec<LockRow>> {
        if let Some(rows) = question.rows.get() {
            return Ok(rows.clone());
        }
        let batch = self.unanswered();
        let locks: Vec<_> = batch.iter().flat_map(|other| &other.locks).collect();
        let found = read(session, &locks).await?;
        for other in &batch {
            other.rows_among(&found);
        }
        Ok(question.rows_among(&found).to_vec())
    }
}

impl Question {
    /// Takes the answer from `found`, unless another session has answered first.
    fn rows_among(&self, found: &Found) -> &[LockRow] {
        self.rows.get_or_init(|| self.locks.iter().flat_map(|lock| rows_of(lock, found)).collect())
    }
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
