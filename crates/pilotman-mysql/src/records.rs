//! Stores the records of elections and jobs in a table. The first write creates the table.

use std::time::Duration;

use mysql_async::Row;
use pilotman_core::backend::{BoxFuture, ListedJob, NewRecord, Record, RecordKey, RecordStore, RecordVersion};
use pilotman_core::{Error, ErrorKind, Name, Result};
use pilotman_session::{RECORD_READ_LIMIT, from_hex, hex, listed_job, record_id};

use crate::backend::MySqlBackend;
use crate::failure;
use crate::session::MySqlSession;
use crate::statements::{self, number, text};
use crate::tokens::NOW_MICROS;

mod prune;

/// Runs statements in one round trip. Returns the rows of the last one, or the first error and the index of its
/// statement. Unless the session `is_checked`, they run only if it is still on the primary.
async fn run(
    session: &mut MySqlSession,
    is_checked: bool,
    sql: &[&str],
) -> Result<Vec<Row>, (usize, mysql_async::Error)> {
    let check = (!is_checked).then(|| statements::check_session(session.id()));
    let all: Vec<_> = check.into_iter().chain(sql.iter().map(|sql| (*sql).to_owned())).collect();
    let mut results = session.rows_of_each(&all).await;
    let last = results.pop().unwrap_or(Ok(Vec::new()));
    last.map_err(|error| (results.len().saturating_sub(all.len() - sql.len()), error))
}

async fn select(session: &mut MySqlSession, is_checked: bool, condition: &str) -> Result<Vec<Row>> {
    let table = session.mysql().quoted_record_table();
    let sql =
        format!("SELECT token,revision,since,{NOW_MICROS},HEX(value),id,HEX(name) FROM {table} WHERE {condition}");
    match run(session, is_checked, &[&sql]).await {
        Err((_, error)) if failure::is_missing_table(&error) => Ok(Vec::new()),
        rows => rows.map_err(|(_, error)| failure::statement_error(error)),
    }
}

async fn read(session: &mut MySqlSession, is_checked: bool, key: RecordKey) -> Result<Option<Record>> {
    let condition = format!("id='{}'", record_id(&with_prefix(session, key)?));
    only_row(&select(session, is_checked, &condition).await?)?.map(parse_record).transpose()
}

async fn list_jobs(session: &mut MySqlSession) -> Result<Vec<ListedJob>> {
    let prefix = session.mysql().prefix.clone();
    let condition = format!("id LIKE 'job:%' AND LEFT(name,{})=X'{}'", prefix.len(), hex(prefix.as_bytes()));
    let job = |row: &Row| {
        let name = text(row, 6).and_then(|digits| from_hex(&digits)).unwrap_or_default();
        Ok(listed_job(&text(row, 5).unwrap_or_default(), &String::from_utf8_lossy(&name), &prefix, parse_record(row)?))
    };
    select(session, true, &condition).await?.iter().map(job).collect()
}

fn parse_record(row: &Row) -> Result<Record> {
    let record = || {
        Some(Record {
            version: RecordVersion { token: number(row, 0)?, revision: number(row, 1)?.try_into().ok()? },
            value: String::from_utf8(from_hex(&text(row, 4)?)?).ok()?,
            age: Record::age_at(Duration::from_micros(number(row, 2)?), Duration::from_micros(number(row, 3)?)),
        })
    };
    record().ok_or_else(|| Error::new(ErrorKind::Internal, "the server returned an invalid record").no_effect(true))
}

async fn write(session: &mut MySqlSession, is_checked: bool, key: RecordKey, record: &NewRecord) -> Result<bool> {
    let key = &with_prefix(session, key)?;
    let table = session.mysql().quoted_record_table();
    let (id, NewRecord { version: RecordVersion { token, revision }, value, .. }) = (record_id(key), record);
    // An SQL condition: the new record's version is at least the stored one.
    let is_not_older = format!("(token<{token} OR token={token} AND revision<={revision})");
    // MySQL assigns from left to right, and later expressions see the new values. So `token` is assigned last.
    let sql = format!(
        "INSERT INTO {table} (id,name,token,revision,since,value) \
         VALUES ('{id}',LEFT(X'{}',256),{token},{revision},{NOW_MICROS},X'{}') \
         ON DUPLICATE KEY UPDATE value=IF({is_not_older},VALUES(value),value),\
         since=IF(token<{token},VALUES(since),since),\
         revision=IF({is_not_older},{revision},revision),token=GREATEST(token,{token})",
        hex(key.name.as_str().as_bytes()),
        hex(value.as_bytes())
    );
    let read_back = format!("SELECT token,revision FROM {table} WHERE id='{id}'");
    let found = match run(session, is_checked, &[&sql, &read_back]).await {
        Err((0, error)) if failure::is_missing_table(&error) => {
            let create_table = format!(
                "CREATE TABLE IF NOT EXISTS {table} (id VARCHAR(80) CHARACTER SET ascii COLLATE ascii_bin NOT NULL \
                 PRIMARY KEY, name VARBINARY(256) NOT NULL, token BIGINT UNSIGNED NOT NULL, \
                 revision INT UNSIGNED NOT NULL, since BIGINT UNSIGNED NOT NULL, value VARBINARY(2048) NOT NULL) \
                 ENGINE=InnoDB"
            );
            session.rows(&create_table).await.map_err(|error| {
                let advice = format!(
                    "elections and jobs need a table: let an administrator create it ({create_table}), \
                     and grant SELECT, INSERT and UPDATE"
                );
                failure::create_table_error(error, advice)
            })?;
            run(session, is_checked, &[&sql, &read_back]).await
        }
        found => found,
    };
    let found = found.map_err(|(index, error)| match index {
        0 => failure::statement_error(error),
        _ => failure::statement_error(error).may_have_taken_effect(),
    })?;
    let found = only_row(&found).map_err(Error::may_have_taken_effect)?;
    let column_equals = |index: usize, expected: u64| found.and_then(|row| number(row, index)) == Some(expected);
    Ok(column_equals(0, *token) && column_equals(1, u64::from(*revision)))
}

/// Returns the row of a record, if there is one. A table without a key gets another row with each write.
fn only_row(rows: &[Row]) -> Result<Option<&Row>> {
    if rows.len() > 1 {
        return Err(Error::misconfigured("the record table needs a unique key on id")
            .with_advice("delete duplicate rows, and add the key")
            .no_effect(true));
    }
    Ok(rows.first())
}

/// Adds the prefix to the key's name, so that applications with separate locks also have separate records.
fn with_prefix(session: &MySqlSession, key: RecordKey) -> Result<RecordKey> {
    if key.name.is_physical() {
        return Ok(key);
    }
    Ok(RecordKey { name: Name::new(format!("{}{}", session.mysql().prefix, key.name.as_str()))?, kind: key.kind })
}

impl RecordStore for MySqlBackend {
    fn read<'a>(&'a self, key: &'a RecordKey) -> BoxFuture<'a, Result<Option<Record>>> {
        let lock = self.job_lock(key).filter(|lock| self.sessions.should_visit_holder(lock, None));
        let key = key.clone();
        Box::pin(self.sessions.visit_holder(lock, move |session, is_checked| Box::pin(read(session, is_checked, key))))
    }

    fn list_jobs(&self) -> BoxFuture<'_, Result<Vec<ListedJob>>> {
        Box::pin(self.sessions.visit(|session| Box::pin(list_jobs(session))))
    }

    fn read_limit(&self) -> Option<usize> {
        Some(RECORD_READ_LIMIT)
    }

    fn write<'a>(&'a self, key: &'a RecordKey, record: &'a NewRecord) -> BoxFuture<'a, Result<bool>> {
        let lock = self.job_lock(key).filter(|lock| self.sessions.should_visit_holder(lock, Some(record)));
        let (key, record) = (key.clone(), record.clone());
        Box::pin(self.sessions.visit_holder(lock, move |session, is_checked| {
            Box::pin(async move { write(session, is_checked, key, &record).await })
        }))
    }
}
