//! The statements for the table with the records of elections and jobs.

use std::collections::BTreeSet;

use pilotman_core::backend::{BackendError, Effect, NewRecord, RecordVersion};
use pilotman_core::{Name, Primitive, Result, Target};
use pilotman_session::Session;
use pilotman_session::record_table::{
    OldRecord, ROW_LOCK_MILLIS, RecordTable, Row, Selection, Upserted, blocked_error,
};
use tokio_postgres::SimpleQueryRow;
use tokio_postgres::error::SqlState;

use crate::key::{PostgresKey, THIS_DATABASE};
use crate::session::PostgresSession;
use crate::tokens::NOW_MICROS;
use crate::{failure, inspect, statements};

/// The maximum number of characters of a name that the table keeps for display.
const MAX_SHOWN_CHARS: usize = 200;

fn parse_row(row: &SimpleQueryRow) -> Row {
    Row {
        id: row.get(5).unwrap_or_default().to_owned(),
        name: row.get(6).unwrap_or_default().to_owned(),
        numbers: [0, 1, 2, 3].map(|index| row.get(index)?.parse().ok()),
        value: row.get(4).and_then(|digits| String::from_utf8(hex::decode(digits).ok()?).ok()),
    }
}

/// Returns the keys that a mutex may have, under any rule.
fn keys(name: &Name) -> impl Iterator<Item = PostgresKey> {
    let target = Target { name: name.clone(), primitive: Primitive::Mutex };
    let name = name.as_str();
    let mapped = [false, true].map(|is_strict| PostgresKey::for_target(&target, is_strict));
    mapped.into_iter().chain(name.parse::<PostgresKey>().ok()).chain(PostgresKey::from_decimal(name))
}

fn is_missing_table(error: &tokio_postgres::Error) -> bool {
    error.code() == Some(&SqlState::UNDEFINED_TABLE)
}

impl PostgresSession {
    async fn select_where(&self, condition: &str) -> Result<Vec<Row>> {
        let sql = format!(
            "select where {} is null;\
             select token,revision,(extract(epoch from since)*1000000)::int8,{NOW_MICROS},\
             pg_catalog.encode(value,'hex'),id,name from {} where {condition}",
            self.lock_timeout_sql(),
            self.connector.postgres.quoted_record_table(),
        );
        match self.read(&sql).await {
            Err(error) if is_missing_table(&error) => Ok(Vec::new()),
            messages => Ok(statements::rows(&messages.map_err(failure::statement_error)?).map(parse_row).collect()),
        }
    }
}

impl RecordTable for PostgresSession {
    const PAGE_ROWS: usize = 500;
    const READS_AT_ONCE: usize = Self::PAGE_ROWS;

    fn prefix(&self) -> &str {
        &self.connector.postgres.prefix
    }

    async fn select(&mut self, selection: Selection<'_>, _: bool) -> Result<Vec<Row>> {
        let condition = match selection {
            Selection::Id(id) => format!("id='{id}'"),
            // The pattern ensures that the next page's `id` needs no escaping.
            Selection::After(id) => {
                format!("id>'{id}' and id~'^[a-z]+:[0-9a-f]+$' order by id limit {}", Self::PAGE_ROWS)
            }
        };
        self.select_where(&condition).await
    }

    async fn select_each(&mut self, ids: &[String], _: bool) -> Result<Vec<Row>> {
        // With an array, batches of all sizes share one entry in `pg_stat_statements`.
        self.select_where(&format!("id=any('{{{}}}')", ids.join(","))).await
    }

    async fn upsert(&mut self, id: &str, name: &str, record: &NewRecord, _: bool) -> Result<Upserted> {
        self.check_record_table().await?;
        let table = self.connector.postgres.quoted_record_table();
        let NewRecord { version: RecordVersion { token, revision }, value, .. } = record;
        // This name is only for display. Keep printable ASCII, which every database encoding supports, and drop
        // the characters that would need escaping.
        let name: String =
            name.chars().filter(|c| (' '..='~').contains(c) && !"'\\".contains(*c)).take(MAX_SHOWN_CHARS).collect();
        let sql = format!(
            "set local lock_timeout={ROW_LOCK_MILLIS};\
             insert into {table} as old (id,name,token,revision,since,value) \
             values ('{id}','{name}','{token}'::int8,'{revision}'::int8,pg_catalog.clock_timestamp(),\
             pg_catalog.decode('{}','hex')) \
             on conflict (id) do update set token=excluded.token,revision=excluded.revision,value=excluded.value,\
             since=case when old.token=excluded.token then old.since else excluded.since end \
             where (old.token,old.revision)<=(excluded.token,excluded.revision) returning 1",
            hex::encode(value.as_bytes())
        );
        match self.write(&sql).await {
            Ok(messages) => Ok(Upserted::Done(statements::rows(&messages).any(|row| row.get(0) == Some("1")))),
            // The error may have come after the commit.
            Err(error) if self.transaction_hold().is_some() && !self.is_usable() => {
                Err(failure::statement_error(error).with_effect(Effect::Unknown))
            }
            Err(error) if is_missing_table(&error) => Ok(Upserted::NoTable(failure::statement_error(error))),
            Err(error) => match error.as_db_error() {
                Some(cause) if *cause.code() == SqlState::LOCK_NOT_AVAILABLE => {
                    Err(blocked_error(&table, cause.message()))
                }
                _ => Err(failure::statement_error(error)),
            },
        }
    }

    async fn create_table(&mut self) -> Result<()> {
        let sql = format!(
            "create table if not exists {} (id text primary key, name text not null, token int8 not null, \
             revision int8 not null, since timestamptz not null, value bytea not null)",
            self.connector.postgres.quoted_record_table()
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

    async fn are_free(&mut self, records: &[OldRecord]) -> Result<Vec<bool>> {
        let sql = format!("select classid::int8,objid::int8,objsubid from pg_catalog.pg_locks where {THIS_DATABASE}");
        let messages = self.query(&sql).await.map_err(failure::statement_error)?;
        let in_use: BTreeSet<_> = statements::rows(&messages).map(|row| inspect::key_at(row, 0)).collect();
        Ok(records.iter().map(|record| !keys(&record.name).any(|key| in_use.contains(&key))).collect())
    }

    async fn delete(&mut self, records: &[OldRecord]) -> Result<Vec<String>> {
        let table = self.connector.postgres.quoted_record_table();
        let version = |old: &OldRecord| format!("('{}',{},{})", old.id, old.version.token, old.version.revision);
        let versions = records.iter().map(version).collect::<Vec<_>>().join(",");
        let sql = format!("delete from {table} where (id,token,revision) in (values {versions}) returning id");
        let deleted = self.write(&sql).await.map_err(|error| {
            failure::statement_error_with_advice(error, format!("pruning needs select and delete on {table}"))
        })?;
        Ok(statements::rows(&deleted).filter_map(|row| row.get(0)).map(str::to_owned).collect())
    }
}
