//! Attempts for read locks, of which one session can hold several on one key. The server counts them, and each needs its
//! own release.

use pilotman_core::Result;
use tokio_postgres::error::SqlState;

use crate::key::PostgresKey;
use crate::options::Scope;
use crate::request::Mode;
use crate::session::{Cookie, PostgresSession};
use crate::waiting::WaitQueue;
use crate::{failure, statements};

/// Tries to acquire a read lock `count` times without waiting, and returns a cookie for each grant. `is_held` says
/// whether this session already reads the lock.
///
/// No other attempt on this lock may run on the session meanwhile: a failure here would release its grant too.
pub(crate) async fn attempt(
    session: &PostgresSession,
    key: PostgresKey,
    count: usize,
    is_held: bool,
) -> Result<Vec<Cookie>> {
    let no_writer = WaitQueue::of(key).no_writer();
    let (pooler_check, may_read) = if is_held {
        // The server would let this session overtake waiting writers.
        (session.pooler_check(None), format!("{no_writer} and {}", statements::nobody_waits(key)))
    } else {
        (session.pooler_check(Some(&key.pg_locks_condition(1))), no_writer)
    };
    let for_each = if count > 1 { format!(" from pg_catalog.generate_series(1,{count})") } else { String::new() };
    let attempt = statements::attempt(key, Scope::Session, Mode::Shared);
    // The subquery runs only once, before the first grant.
    let sql = format!("{pooler_check}select case when (select {may_read}) then {attempt} end{for_each}");

    match session.query(&sql).await {
        Ok(messages) => Ok(statements::rows(&messages).filter(|row| row.get(0) == Some("t")).map(|_| 0).collect()),
        Err(error) if !is_held => {
            let undo = format!("select {}{for_each}", statements::unlock(key, Mode::Shared));
            Err(session.undo_after_error(error, &undo).await)
        }
        Err(error) => {
            // These two errors precede the grants. After any other, it is unknown how many times the session holds the
            // lock.
            if !matches!(error.code(), Some(&SqlState::OUT_OF_MEMORY | &SqlState::INSUFFICIENT_PRIVILEGE)) {
                session.mark_lost();
            }
            Err(failure::statement_error(error))
        }
    }
}
