//! Deletes the old records of free mutexes. A lock leaves nothing else behind.

use std::collections::BTreeSet;
use std::time::Duration;

use pilotman_core::backend::{Leftover, RecordKey, RecordKind};
use pilotman_core::{Name, Primitive, Result, Target};
use pilotman_session::record_id;
use tokio_postgres::SimpleQueryRow;
use tokio_postgres::error::SqlState;

use crate::backend::PostgresBackend;
use crate::key::{PostgresKey, THIS_DATABASE};
use crate::session::PostgresSession;
use crate::tokens::NOW_MICROS;
use crate::{failure, inspect, statements};

/// The number of rows in one visit, which must end within a heartbeat.
const PAGE_ROWS: usize = 500;

/// An old row of the record table.
struct OldRecord {
    id: String,
    name: Name,
    token: i64,
    revision: i64,
    age: Duration,
}

impl OldRecord {
    /// Returns `None` if the row's name was shortened or cleaned. Its lock is then unknown, and may be held.
    fn read(row: &SimpleQueryRow) -> Option<Self> {
        let (id, name) = (row.get(0)?, Name::new(row.get(1)?).ok()?);
        let has_id = |kind| record_id(&RecordKey { name: name.clone(), kind }) == id;
        if ![RecordKind::Job, RecordKind::Election].into_iter().any(has_id) {
            return None;
        }
        let (token, revision) = (row.get(2)?.parse().ok()?, row.get(3)?.parse().ok()?);
        Some(Self { id: id.to_owned(), name, token, revision, age: Duration::from_micros(row.get(4)?.parse().ok()?) })
    }

    /// Returns the keys that the mutex may have. The row doesn't say how its writer mapped the name.
    fn keys(&self) -> impl Iterator<Item = PostgresKey> {
        let (target, name) = (Target { name: self.name.clone(), primitive: Primitive::Mutex }, self.name.as_str());
        let mapped = [false, true].map(|is_strict| PostgresKey::for_target(&target, is_strict));
        mapped.into_iter().chain(name.parse::<PostgresKey>().ok()).chain(PostgresKey::from_decimal(name))
    }
}

impl PostgresBackend {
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

/// Prunes the rows whose ids follow `after`. Also returns the last id, if more rows may follow.
async fn prune_page(
    session: &mut PostgresSession,
    after: String,
    older_than: Duration,
    is_dry_run: bool,
) -> Result<(Vec<Leftover>, Option<String>)> {
    let table = session.connector.postgres.quoted_record_table();
    let age = format!("{NOW_MICROS}-(extract(epoch from since)*1000000)::int8");
    let sql = format!(
        "select where {} is null;select id,name,token,revision,{age} from {table} \
         where id>'{after}' and id~'^[a-z]+:[0-9a-f]+$' and {age}>={} order by id limit {PAGE_ROWS}",
        session.lock_timeout_sql(),
        older_than.as_micros()
    );
    let messages = match session.query(&sql).await {
        Err(error) if error.code() == Some(&SqlState::UNDEFINED_TABLE) => return Ok((Vec::new(), None)),
        messages => messages.map_err(failure::statement_error)?,
    };
    let last = statements::rows(&messages).nth(PAGE_ROWS - 1).and_then(|row| row.get(0)).map(str::to_owned);
    let mut records: Vec<_> = statements::rows(&messages).filter_map(OldRecord::read).collect();
    // A holder that arrives after this check changes the token when it writes, and so keeps its row.
    let busy = keys_in_use(session).await?;
    records.retain(|record| !record.keys().any(|key| busy.contains(&key)));
    if !is_dry_run && !records.is_empty() {
        let version = |record: &OldRecord| format!("('{}',{},{})", record.id, record.token, record.revision);
        let versions = records.iter().map(version).collect::<Vec<_>>().join(",");
        let sql = format!("delete from {table} where (id,token,revision) in (values {versions}) returning id");
        let deleted = session.write(&sql).await.map_err(|error| {
            failure::statement_error_with_advice(error, format!("pruning needs select and delete on {table}"))
        })?;
        let deleted: BTreeSet<_> = statements::rows(&deleted).filter_map(|row| row.get(0)).collect();
        records.retain(|record| deleted.contains(record.id.as_str()));
    }
    let leftover = |record: OldRecord| Leftover::new(Some(record.name.as_str().to_owned()), record.id, record.age);
    Ok((records.into_iter().map(leftover).collect(), last))
}

/// Returns the keys that are held or awaited.
async fn keys_in_use(session: &PostgresSession) -> Result<BTreeSet<PostgresKey>> {
    let sql = format!("select classid::int8,objid::int8,objsubid from pg_catalog.pg_locks where {THIS_DATABASE}");
    let messages = session.query(&sql).await.map_err(failure::statement_error)?;
    Ok(statements::rows(&messages).map(|row| inspect::key_at(row, 0)).collect())
}
