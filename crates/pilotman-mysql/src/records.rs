//! The statements for the table with the records of elections and jobs.

use mysql_async::Row;
use pilotman_core::backend::{BackendError, Effect, NewRecord, RecordVersion};
use pilotman_core::{NameRule, Result};
use pilotman_session::record_table::{self, OldRecord, RecordTable, Selection, Upserted, blocked_error, only_row};

use crate::failure;
use crate::names::LockName;
use crate::session::MySqlSession;
use crate::statements::{self, fits_mysql, is_on, literal, number, text};
use crate::tokens::NOW_MICROS;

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

/// Returns for each lock whether any session holds it, in one round trip.
pub(crate) async fn are_held(session: &mut MySqlSession, names: &[LockName], is_checked: bool) -> Result<Vec<bool>> {
    let sql = statements::holder_ids(names.iter().map(|name| name.on_server(session.is_mariadb())));
    let rows = run(session, is_checked, &[&sql]).await.map_err(|(_, error)| failure::statement_error(error))?;
    Ok((0..names.len()).map(|index| rows.first().and_then(|row| text(row, index)).is_some()).collect())
}

fn parse_row(row: &Row) -> record_table::Row {
    let bytes = |index: usize| hex::decode(text(row, index)?).ok();
    record_table::Row {
        id: text(row, 5).unwrap_or_default(),
        name: String::from_utf8_lossy(&bytes(6).unwrap_or_default()).into_owned(),
        numbers: [0, 1, 2, 3].map(|index| number(row, index)),
        value: bytes(4).and_then(|value| String::from_utf8(value).ok()),
    }
}

async fn select_where(session: &mut MySqlSession, condition: &str, is_checked: bool) -> Result<Vec<record_table::Row>> {
    let table = session.mysql().quoted_record_table();
    let sql =
        format!("SELECT token,revision,since,{NOW_MICROS},HEX(value),id,HEX(name) FROM {table} WHERE {condition}");
    match run(session, is_checked, &[&sql]).await {
        Ok(rows) => Ok(rows.iter().map(parse_row).collect()),
        Err((_, error)) if failure::is_missing_table(&error) => Ok(Vec::new()),
        Err((_, error)) => Err(failure::statement_error(error)),
    }
}

/// Returns an SQL condition: the mutex with this name is free, under every rule.
fn is_free(name: &str, is_mariadb: bool) -> String {
    let locks = [NameRule::DotNet, NameRule::Strict, NameRule::Exact].map(|rule| LockName::new(name, rule));
    let names = locks.iter().flatten().map(|lock| lock.on_server(is_mariadb));
    let names = names.filter(|name| is_mariadb || fits_mysql(name));
    names.map(|name| format!("IS_USED_LOCK({}) IS NULL", literal(name))).collect::<Vec<_>>().join(" AND ")
}

impl RecordTable for MySqlSession {
    const PAGE_ROWS: usize = 200;
    const READS_AT_ONCE: usize = Self::PAGE_ROWS;

    fn prefix(&self) -> &str {
        &self.mysql().prefix
    }

    async fn select(&mut self, selection: Selection<'_>, is_checked: bool) -> Result<Vec<record_table::Row>> {
        let condition = match selection {
            Selection::Id(id) => format!("id='{id}'"),
            Selection::After(id) => {
                format!("id>_ascii X'{}' ORDER BY id LIMIT {}", hex::encode(id.as_bytes()), Self::PAGE_ROWS)
            }
        };
        select_where(self, &condition, is_checked).await
    }

    async fn select_each(&mut self, ids: &[String], is_checked: bool) -> Result<Vec<record_table::Row>> {
        select_where(self, &format!("id IN ('{}')", ids.join("','")), is_checked).await
    }

    async fn upsert(&mut self, id: &str, name: &str, record: &NewRecord, is_checked: bool) -> Result<Upserted> {
        let table = self.mysql().quoted_record_table();
        let NewRecord { version: RecordVersion { token, revision }, value, .. } = record;
        // An SQL condition: the new record's version is at least the stored one.
        let is_not_older = format!("(token<{token} OR token={token} AND revision<={revision})");
        // MySQL assigns from left to right, and later expressions see the new values. So `token` is assigned last.
        let sql = format!(
            "INSERT INTO {table} (id,name,token,revision,since,value) \
             VALUES ('{id}',LEFT(X'{}',256),{token},{revision},{NOW_MICROS},X'{}') \
             ON DUPLICATE KEY UPDATE value=IF({is_not_older},VALUES(value),value),\
             since=IF(token<{token},VALUES(since),since),\
             revision=IF({is_not_older},{revision},revision),token=GREATEST(token,{token})",
            hex::encode(name.as_bytes()),
            hex::encode(value.as_bytes())
        );
        // An insert can't wait for less than a second, so look for a lock first. Old servers skip both comments.
        let probe = format!(
            "SELECT 1 FROM {table} WHERE id='{id}' /*!80001 FOR UPDATE NOWAIT */ /*M!100300 FOR UPDATE NOWAIT */"
        );
        let read_back = format!("SELECT token,revision FROM {table} WHERE id='{id}'");
        match run(self, is_checked, &[&probe, &sql, &read_back]).await {
            Ok(found) => {
                let found = only_row(&found).map_err(|error| error.with_effect(Effect::Unknown))?;
                let version = found.and_then(|row| number(row, 0).zip(number(row, 1)));
                Ok(Upserted::Done(version == Some((*token, u64::from(*revision)))))
            }
            Err((0 | 1, error)) if failure::is_missing_table(&error) => {
                Ok(Upserted::NoTable(failure::statement_error(error)))
            }
            Err((0 | 1, error)) if failure::is_lock_timeout(&error) => {
                Err(blocked_error(&table, failure::sanitize(&error.to_string())))
            }
            Err((0 | 1, error)) => Err(failure::statement_error(error)),
            Err((_, error)) => Err(failure::statement_error(error).with_effect(Effect::Unknown)),
        }
    }

    async fn create_table(&mut self) -> Result<()> {
        let sql = format!(
            "CREATE TABLE IF NOT EXISTS {} (id VARCHAR(80) CHARACTER SET ascii COLLATE ascii_bin NOT NULL \
             PRIMARY KEY, name VARBINARY(256) NOT NULL, token BIGINT UNSIGNED NOT NULL, \
             revision INT UNSIGNED NOT NULL, since BIGINT UNSIGNED NOT NULL, value VARBINARY(2048) NOT NULL) \
             ENGINE=InnoDB",
            self.mysql().quoted_record_table()
        );
        let advice = format!(
            "elections and jobs need a table: let an administrator create it ({sql}), and grant SELECT, INSERT and \
             UPDATE"
        );
        self.rows(&sql).await.map(drop).map_err(|error| failure::create_table_error(error, advice))
    }

    async fn are_free(&mut self, records: &[OldRecord]) -> Result<Vec<bool>> {
        let conditions: Vec<_> = records.iter().map(|old| is_free(old.name.as_str(), self.is_mariadb())).collect();
        let rows = self.rows(&format!("SELECT {}", conditions.join(","))).await.map_err(failure::statement_error)?;
        Ok((0..records.len()).map(|index| rows.first().is_some_and(|row| is_on(row, index))).collect())
    }

    async fn delete(&mut self, records: &[OldRecord]) -> Result<Vec<String>> {
        let table = self.mysql().quoted_record_table();
        // Replicas know no locks, so this statement must not ask for them.
        let versions = records.iter().map(|OldRecord { id, version, .. }| {
            format!("(id='{id}' AND token={} AND revision={})", version.token, version.revision)
        });
        let sql = format!("DELETE FROM {table} WHERE {}", versions.collect::<Vec<_>>().join(" OR "));
        self.rows(&sql).await.map_err(|error| {
            if failure::lacks_permission(&error) {
                failure::statement_error(error).with_advice(format!("pruning needs SELECT and DELETE on {table}"))
            } else {
                failure::statement_error(error)
            }
        })?;
        let mut ids: Vec<_> = records.iter().map(|record| record.id.clone()).collect();
        let sql = format!("SELECT id FROM {table} WHERE id IN ('{}')", ids.join("','"));
        let kept = self.rows(&sql).await.map_err(failure::statement_error)?;
        let kept: Vec<_> = kept.iter().filter_map(|row| text(row, 0)).collect();
        ids.retain(|id| !kept.contains(id));
        Ok(ids)
    }
}
