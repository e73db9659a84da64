//! Deletes the old records of free mutexes.
//!
//! The rows of the token table stay: without its row, version 0.1.0 would start a lock's tokens at 1 again.

use std::time::Duration;

use mysql_async::Row;
use pilotman_core::backend::{Leftover, RecordKey, RecordKind};
use pilotman_core::{Name, NameRule, Result};
use pilotman_session::{hex, record_id};

use crate::backend::MySqlBackend;
use crate::failure;
use crate::names::LockName;
use crate::session::MySqlSession;
use crate::statements::{literal, number, text};
use crate::tokens::NOW_MICROS;

/// The number of rows in one visit, which must end within a heartbeat.
const PAGE_ROWS: usize = 200;
/// The longest lock name that MySQL accepts, in characters.
const MAX_MYSQL_CHARS: usize = 64;

/// An old row of the record table.
struct OldRecord {
    id: String,
    /// Includes the prefix.
    name: Name,
    token: u64,
    revision: u64,
    age: Duration,
}

impl OldRecord {
    /// Returns `None` if the row's name was shortened. Its lock is then unknown, and may be held.
    fn read(row: &Row) -> Option<Self> {
        let name = String::from_utf8(pilotman_session::from_hex(&text(row, 1)?)?).ok()?;
        let (id, name) = (text(row, 0)?, Name::new(name).ok()?);
        let has_id = |kind| record_id(&RecordKey { name: name.clone(), kind }) == id;
        if ![RecordKind::Job, RecordKind::Election].into_iter().any(has_id) {
            return None;
        }
        let age = Duration::from_micros(number(row, 4)?);
        Some(Self { id, name, token: number(row, 2)?, revision: number(row, 3)?, age })
    }

    /// Returns an SQL condition: the row is unchanged, and its mutex is free. The row doesn't say how its writer mapped
    /// the name, so the condition checks every rule.
    fn is_unused(&self, is_mariadb: bool) -> String {
        let is_valid = |name: &&str| is_mariadb || name.chars().count() <= MAX_MYSQL_CHARS && name.chars().all(is_bmp);
        let mut condition = format!("(id='{}' AND token={} AND revision={}", self.id, self.token, self.revision);
        for rule in [NameRule::DotNet, NameRule::Strict, NameRule::Exact] {
            let lock = LockName::new(self.name.as_str(), rule).ok();
            if let Some(name) = lock.as_ref().map(|lock| lock.on_server(is_mariadb)).filter(is_valid) {
                condition += &format!(" AND IS_USED_LOCK({}) IS NULL", literal(name));
            }
        }
        condition + ")"
    }
}

fn is_bmp(c: char) -> bool {
    c.len_utf16() == 1
}

impl MySqlBackend {
    pub(crate) async fn prune_records(&self, older_than: Duration, is_dry_run: bool) -> Result<Vec<Leftover>> {
        let (mut leftovers, mut cursor) = (Vec::new(), Some(String::new()));
        while let Some(after) = cursor {
            let page = self.sessions.visit(move |session| Box::pin(prune_page(session, after, older_than, is_dry_run)));
            let (found, last) = page.await?;
            leftovers.extend(found);
            cursor = last;
        }
        Ok(leftovers)
    }
}

/// Prunes the rows with this backend's prefix whose ids follow `after`. Also returns the last id, if more may follow.
async fn prune_page(
    session: &mut MySqlSession,
    after: String,
    older_than: Duration,
    is_dry_run: bool,
) -> Result<(Vec<Leftover>, Option<String>)> {
    let (table, prefix) = (session.mysql().quoted_record_table(), session.mysql().prefix.clone());
    let age = format!("CAST({NOW_MICROS} AS SIGNED)-CAST(since AS SIGNED)");
    let sql = format!(
        "SELECT id,HEX(name),token,revision,{age} FROM {table} \
         WHERE id>_ascii X'{}' AND LEFT(name,{})=X'{}' AND {age}>={} ORDER BY id LIMIT {PAGE_ROWS}",
        hex(after.as_bytes()),
        prefix.len(),
        hex(prefix.as_bytes()),
        older_than.as_micros()
    );
    let rows = match session.rows(&sql).await {
        Err(error) if failure::is_missing_table(&error) => return Ok((Vec::new(), None)),
        rows => rows.map_err(failure::statement_error)?,
    };
    let last = rows.get(PAGE_ROWS - 1).and_then(|row| text(row, 0));
    let mut records: Vec<_> = rows.iter().filter_map(OldRecord::read).collect();
    if !records.is_empty() {
        let conditions: Vec<_> = records.iter().map(|record| record.is_unused(session.is_mariadb())).collect();
        let unused = ids(session, &format!("SELECT id FROM {table} WHERE {}", conditions.join(" OR "))).await?;
        records.retain(|record| unused.contains(&record.id));
    }
    if !is_dry_run && !records.is_empty() {
        // Replicas know no locks, so this statement must not ask for them. A holder that arrives after the check above
        // changes the token when it writes, and so keeps its row.
        let versions = records.iter().map(|record| format!("(id='{}' AND token={})", record.id, record.token));
        let sql = format!("DELETE FROM {table} WHERE {}", versions.collect::<Vec<_>>().join(" OR "));
        session.rows(&sql).await.map_err(|error| match failure::lacks_permission(&error) {
            true => failure::statement_error(error).with_advice(format!("pruning needs SELECT and DELETE on {table}")),
            false => failure::statement_error(error),
        })?;
        let all = records.iter().map(|record| format!("'{}'", record.id)).collect::<Vec<_>>().join(",");
        let kept = ids(session, &format!("SELECT id FROM {table} WHERE id IN ({all})")).await?;
        records.retain(|record| !kept.contains(&record.id));
    }
    let name = |record: &OldRecord| record.name.as_str().strip_prefix(&prefix).map(str::to_owned);
    Ok((records.into_iter().map(|record| Leftover::new(name(&record), record.id, record.age)).collect(), last))
}

async fn ids(session: &mut MySqlSession, select: &str) -> Result<Vec<String>> {
    let rows = session.rows(select).await.map_err(failure::statement_error)?;
    Ok(rows.iter().filter_map(|row| text(row, 0)).collect())
}
