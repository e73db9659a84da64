//! Breaks a lock by ending the sessions of its holders.

use std::collections::BTreeSet;

use pilotman_core::backend::{BackendError, Effect, Holder};
use pilotman_core::{Error, Result};
use pilotman_session::{Sessions, VisitKind};

use super::{COLUMNS, Lock, LockRow, SESSION_JOIN, batch};
use crate::locking::PostgresDriver;
use crate::session::PostgresSession;
use crate::{failure, statements};

/// Ends the sessions that hold a lock, and reports how many other locks end with each. A session that has released or
/// acquired the lock meanwhile is spared. If `shown` lists the holders from an earlier inspection, ends only their
/// sessions, and doesn't report their other locks.
pub(crate) async fn end_holders(
    sessions: &Sessions<PostgresDriver>,
    lock: Lock,
    shown: Option<Vec<Holder>>,
) -> Result<Vec<Holder>> {
    let mut found = sessions.visit(move |session| Box::pin(async move { batch::find(session, &[lock]).await })).await?;
    found.retain(|found| found.is_holder() && shown.as_ref().is_none_or(|shown| found.holder().is_among(shown)));
    let processes: BTreeSet<_> = found.iter().filter_map(|found| found.process).collect();
    if processes.is_empty() && !found.is_empty() {
        return Err(Error::unsupported("a prepared transaction holds the lock, so there is no session to end")
            .with_advice("find it in pg_prepared_xacts, and run COMMIT PREPARED or ROLLBACK PREPARED"));
    }

    // Each holder gets a visit of its own, because a visit must end within a heartbeat.
    let mut ended = Vec::new();
    for process in processes {
        let rows = sessions.query(VisitKind::Ordinary, move |session, _| Box::pin(end_holder(session, lock, process)));
        // Earlier holders may have been ended.
        ended.extend(rows.await.map_err(|error| error.with_effect(Effect::Unknown))?);
    }
    if !ended.is_empty() {
        until_released(sessions, lock, &ended).await?;
    }
    Ok(ended.iter().map(|row| if shown.is_some() { row.holder() } else { holder_with_other_locks(row) }).collect())
}

/// Ends the session of `process` if it still holds the lock. Returns its holds.
async fn end_holder(session: &mut PostgresSession, lock: Lock, process: i32) -> Result<Vec<LockRow>> {
    let sql = format!(
        "select {COLUMNS}, l.in_session, {} from (select * from (\
           select *, count(*) over() as in_session from pg_catalog.pg_locks \
           where granted and locktype='advisory' and pid={process} and pid<>pg_catalog.pg_backend_pid()\
         ) s where {}) l {SESSION_JOIN}",
        statements::terminate(process),
        lock.holder_condition()
    );
    let messages = session.query(&sql).await.map_err(|error| {
        let advice =
            "use the holder's role or one with pg_signal_backend; only a superuser can end a superuser's session";
        failure::statement_error_with_advice(error, advice.to_owned())
    })?;
    let ended = statements::rows(&messages).filter(|row| row.get(7) == Some("t"));
    Ok(ended.map(|row| LockRow::read(lock.kind, row, &session.connector.postgres.application_name)).collect())
}

fn holder_with_other_locks(row: &LockRow) -> Holder {
    let mut holder = row.holder();
    if row.locks_in_session > 1 {
        let others = row.locks_in_session - 1;
        let noun = if others == 1 { "lock" } else { "locks" };
        holder.owner += &format!(", with {others} other {noun} that ended too");
    }
    holder
}

/// Waits until the ended sessions have lost the lock. `pg_terminate_backend` only sends a signal.
async fn until_released(sessions: &Sessions<PostgresDriver>, lock: Lock, ended: &[LockRow]) -> Result<()> {
    let processes: Vec<_> = ended.iter().filter_map(|row| Some(row.process?.to_string())).collect();
    let sql = format!(
        "select pid from pg_catalog.pg_locks where granted and pid=any('{{{}}}') and {} limit 1",
        processes.join(","),
        lock.holder_condition()
    );
    let advice = "the server frees the lock when that process exits; check whether it is stopped, or waits for a disk";
    let released = sessions.until_holds_end(advice, move |session| {
        Box::pin(async move {
            let process = session.query_value(&sql).await.map_err(failure::statement_error)?;
            Ok(process.map(|process| format!("pid {process} of the database server")))
        })
    });
    released.await
}
