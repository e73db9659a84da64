//! Stores the records of elections and jobs in a table, which the first write creates.

use std::time::Duration;

use pilotman_core::backend::{BoxFuture, ListedJob, NewRecord, Record, RecordKey, RecordStore, RecordVersion};
use pilotman_core::{Error, ErrorKind, Result};
use pilotman_session::{RECORD_READ_LIMIT, from_hex, hex, listed_job, record_id};
use tokio_postgres::error::SqlState;
use tokio_postgres::{SimpleQueryMessage, SimpleQueryRow};

use crate::backend::PostgresBackend;
use crate::failure;
use crate::session::PostgresSession;
use crate::statements;
use crate::tokens::NOW_MICROS;

mod prune;

/// The maximum number of characters of a name that the table keeps for display.
const MAX_SHOWN_CHARS: usize = 200;

fn parse_record(row: &SimpleQueryRow) -> Result<Record> {
    let record = || {
        let number = |index: usize| row.get(index)?.parse::<u64>().ok();
        Some(Record {
            version: RecordVersion { token: number(0)?, revision: number(1)?.try_into().ok()? },
            value: String::from_utf8(from_hex(row.get(4)?)?).ok()?,
            age: Record::age_at(Duration::from_micros(number(2)?), Duration::from_micros(number(3)?)),
        })
    };
    record().ok_or_else(|| Error::new(ErrorKind::Internal, "the server returned an invalid record").no_effect(true))
}

impl PostgresSession {
    async fn select_records(&self, condition: &str) -> Result<Vec<SimpleQueryMessage>> {
        let sql = format!(
            "select where {} is null;\
             select token,revision,(extract(epoch from since)*1000000)::int8,{NOW_MICROS},\
             pg_catalog.encode(value,'hex'),id,name from {} where {condition}",
            self.lock_timeout_sql(),
            self.connector.postgres.quoted_record_table(),
        );
        match self.query(&sql).await {
            Err(error) if error.code() == Some(&SqlState::UNDEFINED_TABLE) => Ok(Vec::new()),
            messages => messages.map_err(failure::statement_error),
        }
    }

    async fn read_record(&self, key: &RecordKey) -> Result<Option<Record>> {
        let messages = self.select_records(&format!("id='{}'", record_id(key))).await?;
        statements::first_row(&messages).map(parse_record).transpose()
    }

    async fn list_jobs(&self) -> Result<Vec<ListedJob>> {
        let job = |row: &SimpleQueryRow| {
            Ok(listed_job(row.get(5).unwrap_or_default(), row.get(6).unwrap_or_default(), "", parse_record(row)?))
        };
        statements::rows(&self.select_records("id like 'job:%'").await?).map(job).collect()
    }

    async fn write_record(&self, key: &RecordKey, record: &NewRecord) -> Result<bool> {
        let table = self.connector.postgres.quoted_record_table();
        let NewRecord { version: RecordVersion { token, revision }, value, .. } = record;
        // This name is only for display. Keep printable ASCII, which every database encoding supports, and drop
        // the characters that would need escaping.
        let name: String = key
            .name
            .as_str()
            .chars()
            .filter(|c| (' '..='~').contains(c) && !"'\\".contains(*c))
            .take(MAX_SHOWN_CHARS)
            .collect();
        let sql = format!(
            "insert into {table} as old (id,name,token,revision,since,value) \
             values ('{}','{name}','{token}'::int8,'{revision}'::int8,pg_catalog.clock_timestamp(),\
             pg_catalog.decode('{}','hex')) \
             on conflict (id) do update set token=excluded.token,revision=excluded.revision,value=excluded.value,\
             since=case when old.token=excluded.token then old.since else excluded.since end \
             where (old.token,old.revision)<=(excluded.token,excluded.revision) returning 1",
            record_id(key),
            hex(value.as_bytes())
        );
        let written = match self.write(&sql).await {
            Err(error) if error.code() == Some(&SqlState::UNDEFINED_TABLE) => {
                self.create_record_table(&table).await?;
                self.write(&sql).await
            }
            written => written,
        };
        Ok(statements::first_row(&written.map_err(failure::statement_error)?).is_some())
    }

    /// Creates the table. Also succeeds if another client has just created it.
    async fn create_record_table(&self, table: &str) -> Result<()> {
        let sql = format!(
            "create table if not exists {table} (id text primary key, name text not null, token int8 not null, \
             revision int8 not null, since timestamptz not null, value bytea not null)"
        );
        let advice = format!(
            "elections and jobs need a table: let an administrator create it ({sql}), and grant select, insert and \
             update on it"
        );
        match self.write(&sql).await {
            Err(error) if !failure::is_duplicate(&error) => Err(failure::statement_error_with_advice(error, advice)),
            _ => Ok(()),
        }
    }
}

impl RecordStore for PostgresBackend {
    fn read<'a>(&'a self, key: &'a RecordKey) -> BoxFuture<'a, Result<Option<Record>>> {
        let lock = self.job_lock(key).filter(|lock| self.sessions.should_visit_holder(lock, None));
        let key = key.clone();
        Box::pin(
            self.sessions
                .visit_holder(lock, move |session, _| Box::pin(async move { session.read_record(&key).await })),
        )
    }

    fn list_jobs(&self) -> BoxFuture<'_, Result<Vec<ListedJob>>> {
        Box::pin(self.sessions.visit(|session| Box::pin(session.list_jobs())))
    }

    fn read_limit(&self) -> Option<usize> {
        Some(RECORD_READ_LIMIT)
    }

    fn write<'a>(&'a self, key: &'a RecordKey, record: &'a NewRecord) -> BoxFuture<'a, Result<bool>> {
        let lock = self.job_lock(key).filter(|lock| self.sessions.should_visit_holder(lock, Some(record)));
        let (key, record) = (key.clone(), record.clone());
        Box::pin(
            self.sessions.visit_holder(lock, move |session, _| {
                Box::pin(async move { session.write_record(&key, &record).await })
            }),
        )
    }
}
