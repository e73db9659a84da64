//! Reads and writes the rows of several locks in one statement. The store decides which locks.
//!
//! MySQL has only batches of reads: there, a write that waits for a row also blocks other rows, and the gaps between
//! them.

use std::collections::{HashMap, HashSet};

use pilotman_core::backend::{BackendError, BoxFuture, Effect};
use pilotman_core::{Error, Result};
use pilotman_store::{BatchOutcome, BatchPut, BatchReads, BatchWrites, Put, PutOutcome, RowWait, Snapshot};

use super::dialect::Refusal;
use super::key;
use super::reply::Reply;
use super::requests::RequestError::Refused;
use super::requests::{Connections, Table};
use super::statements::{NewRow, digits};

impl<C: Connections> BatchReads<u128> for Table<C> {
    fn get_batch<'a>(&'a self, ids: &'a [String]) -> BoxFuture<'a, Result<Vec<Result<Snapshot<u128>>>>> {
        Box::pin(self.read_rows(ids))
    }
}

impl<C: Connections> BatchWrites<u128> for Table<C> {
    fn commits_by_itself(&self) -> bool {
        C::MULTI_STATEMENT
    }

    fn put_batch<'a>(
        &'a self,
        puts: &'a [BatchPut<u128>],
        row_wait: Option<RowWait>,
    ) -> BoxFuture<'a, Result<Vec<BatchOutcome<u128>>>> {
        Box::pin(self.write_rows(puts, row_wait))
    }

    fn put_alone<'a>(
        &'a self,
        id: &'a str,
        put: Put<'a, u128>,
        row_wait: RowWait,
    ) -> BoxFuture<'a, Result<PutOutcome<u128>>> {
        Box::pin(self.write_row(id, put, Some(row_wait)))
    }
}

impl<C: Connections> Table<C> {
    async fn read_rows(&self, ids: &[String]) -> Result<Vec<Result<Snapshot<u128>>>> {
        let ids = ids.iter().map(|id| key::check(id)).collect::<Result<Vec<_>>>()?;
        let (now, rows) = self.select(self.statements.select_batch(&ids)).await?;
        let mut rows_by_id: HashMap<_, Vec<_>> = HashMap::new();
        for row in rows {
            rows_by_id.entry(row[0].clone()).or_default().push(row);
        }
        Ok(ids.into_iter().map(|id| self.snapshot(id, rows_by_id.get(id).map_or(&[], Vec::as_slice), now)).collect())
    }

    async fn write_rows(&self, puts: &[BatchPut<u128>], row_wait: Option<RowWait>) -> Result<Vec<BatchOutcome<u128>>> {
        let mut rows = Vec::new();
        for BatchPut { key, body, expected } in puts {
            rows.push(NewRow { id: key::check(key)?, expected: *expected, version: self.new_version()?, body });
        }
        let is_insert = rows.iter().all(|row| row.expected.is_none());
        let lone_update = match &rows[..] {
            [row] => row.expected.map(|expected| (row, expected)),
            _ => None,
        };
        let sql = match lone_update {
            Some((row, expected)) => self.statements.update_unless_locked(row, expected),
            None if is_insert => self.statements.insert_batch(&rows),
            None => self.statements.update_batch(&rows),
        };

        let for_all = |outcome| vec![outcome; rows.len()];
        match self.run_write(sql, is_insert, row_wait).await {
            Ok(reply) if lone_update.is_some() => Ok(vec![outcome_of_lone_update(&rows[0], &reply)]),
            Ok(reply) => outcomes(&rows, &reply),
            Err(Refused(Refusal::MissingTable, _)) if !is_insert => {
                Ok(for_all(BatchOutcome::Answered(PutOutcome::Conflict)))
            }
            // A constraint or a policy may have refused just one row.
            Err(Refused(Refusal::Permanent | Refusal::Denied | Refusal::Duplicate, _)) if rows.len() > 1 => {
                Ok(for_all(BatchOutcome::Unsent))
            }
            Err(error) => Err(error.into_error()),
        }
    }
}

/// Finds the outcome in the version that the row has after the update.
fn outcome_of_lone_update(row: &NewRow<'_>, reply: &Reply) -> BatchOutcome<u128> {
    let has = |version| reply.rows.iter().any(|found| found.first() == Some(&digits(version)));
    if has(row.version) {
        let time = reply.status.as_ref().and_then(|status| status.now);
        BatchOutcome::Answered(PutOutcome::Written { version: row.version, time })
    } else if row.expected.is_some_and(has) {
        BatchOutcome::Locked
    } else {
        BatchOutcome::Answered(PutOutcome::Conflict)
    }
}

/// Finds each write's outcome in the reply, which lists the positions of the written rows, and then of the locked ones.
fn outcomes(rows: &[NewRow<'_>], reply: &Reply) -> Result<Vec<BatchOutcome<u128>>> {
    let unreadable =
        || Error::unavailable("the server didn't say which rows it has written").with_effect(Effect::Unknown);
    let [lists] = &reply.rows[..] else { return Err(unreadable()) };
    let positions = |column: usize| -> Result<HashSet<usize>> {
        let words = lists.get(column).into_iter().flat_map(|list| list.split_whitespace());
        words.map(|word| word.parse().map_err(|_| unreadable())).collect()
    };
    let written = positions(0)?;
    let locked = positions(1)?;
    let time = reply.status.as_ref().and_then(|status| status.now);
    let outcome = |(position, row): (usize, &NewRow<'_>)| {
        if written.contains(&position) {
            BatchOutcome::Answered(PutOutcome::Written { version: row.version, time })
        } else if locked.contains(&position) {
            BatchOutcome::Locked
        } else {
            BatchOutcome::Answered(PutOutcome::Conflict)
        }
    };
    Ok((1..).zip(rows).map(outcome).collect())
}
