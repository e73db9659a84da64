//! Implements the `Store` trait on a table.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use pilotman_core::backend::{Backend, Environment, Finding, within};
use pilotman_core::{Error, Name, Result};
use pilotman_store::{Family, Object, Put, PutOutcome, Snapshot, Store, StoreBackend};

use super::dialect::Refusal;
use super::key;
use super::requests::{Connections, Table};
use super::statements::Statements;
use crate::from_hex;
use crate::sql::{Request, Rows};

const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the backend for a table, whose name must have passed the dialect's check.
pub(super) fn backend<C: Connections>(connections: C, table: &str) -> impl Backend + use<C> {
    StoreBackend::new(Table::new(connections, table))
}

impl<C: Connections> Table<C> {
    /// Returns the server's time and the rows. A missing table counts as empty, so that only writers create it.
    async fn select(&self, id: Option<&str>) -> Result<(SystemTime, Rows)> {
        let mut rows = self.run(self.statements.select(id)).await;
        // An idle connection may date from before a restart or a switchover. A read is safe to repeat on a new one.
        if matches!(rows, Err((Some(Refusal::Transient | Refusal::ReadOnly), _))) {
            rows = self.run(self.statements.select(id)).await;
        }
        let mut rows = match rows {
            Err((Some(Refusal::MissingTable), _)) => self.run(Request::query(self.statements.dialect.status())).await,
            rows => rows,
        }
        .map_err(|(_, error)| error.no_effect(true))?;
        let now = rows.first().and_then(|row| time(row.first()?));
        let now = now.ok_or_else(|| Error::unavailable("the server didn't return its time").no_effect(true))?;
        rows.retain(|row| row.get(2).is_some_and(|id| !id.is_empty()));
        Ok((now, rows))
    }

    /// Runs a conditional write. Returns its row, or `None` if the condition has failed.
    async fn write(&self, sql: Request, may_create_table: bool) -> Result<Option<Vec<String>>> {
        let mut written = self.run(sql.clone()).await;
        if may_create_table && matches!(written, Err((Some(Refusal::MissingTable), _))) {
            written = match self.run(Request::execute(self.statements.create())).await {
                Ok(_) | Err((Some(Refusal::Duplicate), _)) => self.run(sql).await,
                Err((_, error)) => return Err(error.no_effect(true)),
            };
        }
        match written {
            Ok(rows) => Ok(rows.into_iter().next()),
            Err((Some(Refusal::Duplicate), _)) => Ok(None),
            Err((Some(Refusal::MissingTable), _)) if !may_create_table => Ok(None),
            Err((_, error)) => Err(error),
        }
    }
}

fn time(micros: &str) -> Option<SystemTime> {
    UNIX_EPOCH.checked_add(Duration::from_micros(micros.parse().ok()?))
}

/// Reads a row of [`Statements::select`]. Returns `None` if something else has written it.
fn parse(row: &[String]) -> Option<(String, Object<u128>)> {
    let [_, _, id, digits, written, body] = row else { return None };
    // With another spelling of the version, no update would ever match.
    let version = u128::from_str_radix(digits, 16).ok().filter(|version| format!("{version:032x}") == *digits)?;
    let body = String::from_utf8(from_hex(body)?).ok().filter(|body| !body.is_empty())?;
    Some((key::check(id).ok()?.to_owned(), Object::new(body, version, Some(time(written)?))))
}

impl<C: Connections> Store for Table<C> {
    /// A random number. A counter would repeat after a delete or a restore.
    type Version = u128;

    const KIND: &'static str = C::DIALECT.kind;
    const CLOCK_RESOLUTION: Duration = Duration::from_millis(1);
    const POLL: Option<(Duration, Duration)> = Some((Duration::from_millis(10), Duration::from_millis(500)));
    const DELETES: bool = true;
    const PHYSICAL_NAMES: bool = true;
    const NEEDS_RUNTIME: bool = C::NEEDS_RUNTIME;

    fn max_requests(&self) -> usize {
        self.connections.limit()
    }

    fn identity(&self) -> Option<String> {
        Some(format!("{}/{}", self.connections.identity()?, self.statements.table))
    }

    fn key(&self, name: &Name, family: Family) -> Result<String> {
        key::for_lock(name, family)
    }

    async fn get(&self, id: &str) -> Result<Snapshot<u128>> {
        let (now, rows) = self.select(Some(key::check(id)?)).await?;
        let unusable = |why: &str, advice: &'static str| {
            Error::misconfigured(format!("the table {} {why} {id}", self.statements.table)).with_advice(advice)
        };
        let object = match &rows[..] {
            [] => None,
            [row] => {
                let foreign = || unusable("has something else than a lock in the row", "remove the row");
                Some(parse(row).ok_or_else(foreign)?.1)
            }
            _ => return Err(unusable("has several rows", "delete them, and make id the primary key")),
        };
        Ok(Snapshot { object, now })
    }

    async fn put(&self, id: &str, put: Put<'_, u128>) -> Result<PutOutcome<u128>> {
        let random = &self.environment.get()?.random;
        let version = u128::from(random.next()) << 64 | u128::from(random.next());
        let sql = self.statements.put(key::check(id)?, put.expected.copied(), version, put.body);
        Ok(match self.write(sql, put.expected.is_none()).await? {
            Some(row) => PutOutcome::Written { version, time: row.first().and_then(|micros| time(micros)) },
            None => PutOutcome::Conflict,
        })
    }

    async fn list(&self) -> Result<Vec<(String, Snapshot<u128>)>> {
        let (now, rows) = self.select(None).await?;
        let locks = rows.iter().filter_map(|row| parse(row));
        Ok(locks.map(|(id, object)| (id, Snapshot { object: Some(object), now })).collect())
    }

    async fn delete(&self, id: &str, expected: &u128) -> Result<bool> {
        Ok(self.write(self.statements.delete(key::check(id)?, *expected), false).await?.is_some())
    }

    fn start(&self, environment: &Environment) {
        self.environment.set(environment.clone());
        self.connections.start(environment);
    }

    async fn ready(&self) -> Result<()> {
        self.request(None).await.map(drop)
    }

    async fn diagnose(&self) -> Result<Vec<Finding>> {
        let Statements { dialect, table } = &self.statements;
        let rows = self.run(self.statements.durability()).await.map_err(|(_, error)| error)?;
        let durability = match rows.first().and_then(|row| row.get(2)).is_some_and(|is_durable| is_durable == "1") {
            true => Finding::fine("durability", "commits are durable"),
            false => Finding::warning("durability", "a crash of the server can forget holds")
                .advice(dialect.durability_advice),
        };
        let scope = format!("locks are rows of {table}; they don't exclude session locks of the same name");
        Ok(vec![durability, Finding::note("scope", scope)])
    }

    async fn close(&self) {
        if let Ok(environment) = self.environment.get() {
            within(&environment.clock, CLOSE_TIMEOUT, self.connections.close()).await;
        }
    }
}
