//! Keeps the records of elections and jobs in a table.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use pilotman_core::backend::{BackendError, Effect, NewRecord, RecordVersion};
use pilotman_core::{Error, Result};
use pilotman_session::record_table::{OldRecord, RecordTable, Row, Selection, Upserted, blocked_error};

use crate::driver::{Call, Failure, Value};
use crate::names::LockName;
use crate::session::OracleSession;
use crate::statements::{self, ALREADY_EXISTS, records, text, unsigned};
use crate::tokens::parse_time;
use crate::{failure, inspect};

/// ORA-00001: another session has inserted the same id.
const DUPLICATE_KEY: Option<u32> = Some(1);
/// ORA-00054 and ORA-30006: another transaction has kept a row locked.
const ROW_LOCKED: [Option<u32>; 2] = [Some(54), Some(30_006)];
/// How many characters of a name are stored.
const NAME_CHARS: usize = 256;
/// Marks a value that is stored in base64.
const ENCODED: &str = "base64:";

/// Returns a value in ASCII, because the database replaces the characters that its character set lacks. With
/// percent-encoding, the longest value wouldn't fit its column.
fn encode(value: &str) -> String {
    if value.is_ascii() && !value.starts_with(ENCODED) {
        value.to_owned()
    } else {
        format!("{ENCODED}{}", BASE64_STANDARD.encode(value))
    }
}

fn decode(stored: String) -> Option<String> {
    let Some(encoded) = stored.strip_prefix(ENCODED) else { return Some(stored) };
    String::from_utf8(BASE64_STANDARD.decode(encoded).ok()?).ok()
}

fn parse_row(row: &[Value]) -> Row {
    let time = |index: usize| parse_time(&text(row, index)?);
    Row {
        id: text(row, 0).unwrap_or_default(),
        name: text(row, 1).unwrap_or_default(),
        numbers: [unsigned(row, 2), unsigned(row, 3), time(4), time(5)],
        // The database stores an empty text as null.
        value: decode(text(row, 6).unwrap_or_default()),
    }
}

/// Returns a version's token and revision as the drivers bind them.
fn numbers(version: RecordVersion) -> Result<[i64; 2]> {
    let too_large = |_| Error::misconfigured("the fencing token is too large for a record");
    Ok([version.token.try_into().map_err(too_large)?, version.revision.into()])
}

impl OracleSession {
    /// Runs a block that changes the table. The database reports a missing table or permission as a compilation error,
    /// so this takes the code from the message.
    async fn change_records(&mut self, call: Call) -> Result<Vec<Value>, Failure> {
        self.run(call).await.map_err(|failure| {
            let is_cause =
                |code: &u32| failure.code == Some(6550) && failure.message.contains(&format!("ORA-{code:05}"));
            Failure { code: [942, 1031, 41_900].into_iter().find(is_cause).or(failure.code), ..failure }
        })
    }

    /// Converts a failure of a statement that needs `permissions` on the table.
    fn table_error(&self, failure: Failure, permissions: &str) -> Error {
        let table = self.oracle().quoted_record_table();
        if ROW_LOCKED.contains(&failure.code) {
            return blocked_error(&table, failure);
        }
        let is_denied = failure::is_missing(&failure) || failure::is_forbidden(&failure);
        let error = self.error(failure);
        let user = self.user();
        if is_denied {
            error.with_advice(format!("ask the table's owner to run: GRANT {permissions} ON {table} TO {user}"))
        } else {
            error
        }
    }
}

impl RecordTable for OracleSession {
    const PAGE_ROWS: usize = 100;

    fn prefix(&self) -> &str {
        &self.oracle().prefix
    }

    async fn select(&mut self, selection: Selection<'_>, is_checked: bool) -> Result<Vec<Row>> {
        if !is_checked {
            self.check_if_due().await?;
        }
        match self.query(records::select(&self.oracle().quoted_record_table(), selection, Self::PAGE_ROWS)).await {
            Ok(rows) => Ok(rows.iter().map(|row| parse_row(row)).collect()),
            Err(failure) if failure::is_missing(&failure) => Ok(Vec::new()),
            Err(failure) => Err(self.table_error(failure, "SELECT")),
        }
    }

    async fn upsert(&mut self, id: &str, name: &str, record: &NewRecord, is_checked: bool) -> Result<Upserted> {
        if !is_checked {
            self.check_if_due().await?;
        }
        let table = self.oracle().quoted_record_table();
        let name = name.chars().take(NAME_CHARS).collect::<String>();
        let call = records::upsert(&table, id, &name, numbers(record.version)?, &encode(&record.value));
        let failure = match self.change_records(call).await {
            Ok(outputs) => return Ok(Upserted::Done(has_changed(&outputs, 0)?)),
            Err(failure) => failure,
        };
        let is_missing = failure::is_missing(&failure);
        let is_conflict = failure.code == DUPLICATE_KEY;
        match self.table_error(failure, "SELECT, INSERT, UPDATE") {
            error if is_missing => Ok(Upserted::NoTable(error)),
            error if is_conflict => Ok(Upserted::Conflict(error)),
            error => Err(error),
        }
    }

    async fn create_table(&mut self) -> Result<()> {
        let ddl = records::table_ddl(&self.oracle().quoted_record_table());
        match self.run(statements::execute_immediate(&ddl)).await {
            Err(failure) if failure.code == ALREADY_EXISTS => Ok(()),
            Err(failure) if failure::is_ddl_refused(&failure) => {
                let error = Error::misconfigured("the user can't see or create the table for elections and jobs");
                Err(error.with_source(failure).with_effect(Effect::None).with_advice(format!(
                    "ask an administrator to create it ({ddl}), and to grant SELECT, INSERT and UPDATE on it to {}",
                    self.user()
                )))
            }
            result => result.map(drop).map_err(|failure| self.error(failure)),
        }
    }

    async fn are_free(&mut self, records: &[OldRecord]) -> Result<Vec<bool>> {
        // Requesting the locks would need fewer permissions, but could make a job skip its run.
        let in_use = inspect::names_in_use(self).await?;
        let is_free = |name: &str| LockName::of_mutex_by_any_rule(name).iter().all(|name| !in_use.contains(name));
        Ok(records.iter().map(|record| is_free(record.name.as_str())).collect())
    }

    async fn delete(&mut self, old: &[OldRecord]) -> Result<Vec<String>> {
        let versions: Result<Vec<_>> = old.iter().map(|old| Ok((old.id.as_str(), numbers(old.version)?))).collect();
        let outputs = self.change_records(records::delete(&self.oracle().quoted_record_table(), &versions?)).await;
        let outputs = outputs.map_err(|failure| self.table_error(failure, "SELECT, DELETE"))?;
        let mut deleted = Vec::new();
        for (index, record) in old.iter().enumerate() {
            deleted.extend(has_changed(&outputs, index)?.then(|| record.id.clone()));
        }
        Ok(deleted)
    }
}

/// Reads the row count in an output.
fn has_changed(outputs: &[Value], index: usize) -> Result<bool> {
    let missing = || Error::unavailable("the database returned no row count").with_effect(Effect::Unknown);
    Ok(unsigned(outputs, index).ok_or_else(missing)? > 0)
}
