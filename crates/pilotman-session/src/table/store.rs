//! Implements the `Store` trait on a table.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use pilotman_core::backend::{Backend, BackendError, BoxFuture, Effect, Environment, Finding, Purpose, within};
use pilotman_core::unstable::logs;
use pilotman_core::{Error, Name, Result};
use pilotman_store::{
    BatchDeletes, Batches, Family, Object, Put, PutOutcome, RowWait, Settings, Snapshot, Store, StoreBackend,
    TextFilter,
};

use super::dialect::Refusal;
use super::key;
use super::listing::RowPage;
use super::reply::{Reply, Status, time};
use super::requests::RequestError::{self, Refused};
use super::requests::{Connections, Table};
use super::statements::{NewRow, digits};
use crate::client::{Request, Rows};

const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the backend for a table, whose name must have passed the dialect's check.
pub(super) fn backend<C: Connections>(connections: C, table: &str) -> impl Backend + use<C> {
    StoreBackend::new(Table::new(connections, table))
}

impl<C: Connections> Table<C> {
    /// Runs a query. An idle connection may date from before a restart or a switchover, so this also tries a new one.
    pub(super) async fn read(&self, query: Request) -> Result<Reply, RequestError> {
        match self.run(query.clone()).await {
            Err(Refused(Refusal::Transient | Refusal::ReadOnly, _)) => self.run(query).await,
            reply => reply,
        }
    }

    /// Returns the server's time and the rows. A missing table counts as empty, so that only writers create it.
    pub(super) async fn select(&self, query: Request) -> Result<(SystemTime, Rows)> {
        let reply = match self.read(query).await {
            Ok(Reply { status: None, .. }) | Err(Refused(Refusal::MissingTable, _)) => {
                self.read(Request::query(C::DIALECT.status())).await
            }
            reply => reply,
        };
        let Reply { status, mut rows } = reply.map_err(|error| error.into_error().with_effect(Effect::None))?;
        let now = status.and_then(|status| status.now);
        let now = now.ok_or_else(|| Error::rejected("the server didn't return its time"))?;
        // A row without an id only carries the status.
        rows.retain(|row| row.first().is_some_and(|id| !id.is_empty()));
        Ok((now, rows))
    }

    /// Reads the `rows` that have this id.
    pub(super) fn snapshot(&self, id: &str, rows: &[Vec<String>], now: SystemTime) -> Result<Snapshot<u128>> {
        let unusable = |why: &str, advice: &'static str| {
            Error::misconfigured(format!("the table {} {why} {id}", self.statements.table)).with_advice(advice)
        };
        let object = match rows {
            [] => None,
            [row] => {
                let foreign = || unusable("has something else than a lock in the row", "remove the row");
                Some(parse(row).ok_or_else(foreign)?.1)
            }
            _ => return Err(unusable("has several rows", "delete them, and make id the primary key")),
        };
        Ok(Snapshot { object, now })
    }

    pub(super) fn new_version(&self) -> Result<u128> {
        let random = &self.environment.get()?.random;
        Ok(u128::from(random.next()) << 64 | u128::from(random.next()))
    }

    pub(super) async fn write_row(
        &self,
        id: &str,
        put: Put<'_, u128>,
        row_wait: Option<RowWait>,
    ) -> Result<PutOutcome<u128>> {
        let version = self.new_version()?;
        let row = NewRow { id: key::check(id)?, expected: put.expected.copied(), version, body: put.body };
        let is_insert = row.expected.is_none();
        if is_insert {
            self.check_key().await?;
        }
        let written = self.write(self.statements.put(&row), is_insert, row_wait).await?;
        self.has_inserted.fetch_or(is_insert, Ordering::Relaxed);
        Ok(match written {
            Some(status) => PutOutcome::Written { version, time: status.now },
            None => PutOutcome::Conflict,
        })
    }

    /// Runs a conditional write of one row. Returns its status, or `None` if the condition has failed.
    async fn write(&self, sql: Request, may_create_table: bool, row_wait: Option<RowWait>) -> Result<Option<Status>> {
        match self.run_write(sql, may_create_table, row_wait).await {
            Ok(reply) => Ok(reply.status),
            Err(Refused(Refusal::Duplicate, _)) => Ok(None),
            Err(Refused(Refusal::MissingTable, _)) if !may_create_table => Ok(None),
            Err(error) => Err(error.into_error()),
        }
    }

    pub(super) async fn run_write(
        &self,
        sql: Request,
        may_create_table: bool,
        row_wait: Option<RowWait>,
    ) -> Result<Reply, RequestError> {
        let mut written = self.run_guarded(sql.clone(), row_wait.clone()).await;
        if may_create_table && matches!(written, Err(Refused(Refusal::MissingTable, _))) {
            written = match self.run(Request::execute(self.statements.create())).await {
                Ok(_) | Err(Refused(Refusal::Duplicate, _)) => self.run_keeping(sql, row_wait).await,
                Err(error) => return Err(error.without_effect()),
            };
        }
        written.inspect(|_| self.is_locked.store(false, Ordering::Relaxed))
    }

    async fn set_up_reads(&self) -> Result<()> {
        // Each caller decides how long it waits for the program's pool, so that wait can't be shared.
        if C::IS_USERS_POOL { Ok(()) } else { self.connect().await }
    }

    fn setup_for_writes(&self) -> Option<BoxFuture<'_, Result<()>>> {
        if self.schema_problem.initialized() || !self.follows_search_path() {
            return self.connections.recheck_rivals(self.environment.get().ok()?);
        }
        Some(Box::pin(async {
            let environment = self.environment.get()?;
            // The locks work without the catalog, so a failure refuses nothing.
            let find = || async {
                let found = environment.within(environment.operation_timeout, self.find_schema_problem()).await;
                found.inspect_err(|error| logs::warn!(%error, "can't check the lock table's schema")).ok()?
            };
            self.schema_problem.get_or_init(find).await;
            Ok(())
        }))
    }
}

/// Reads a row of a `SELECT`. Returns `None` if something else has written it.
pub(super) fn parse(row: &[String]) -> Option<(String, Object<u128>)> {
    let [id, spelling, written, body] = row else { return None };
    // With another spelling of the version, no update would ever match.
    let version = u128::from_str_radix(spelling, 16).ok().filter(|version| digits(*version) == *spelling)?;
    let body = String::from_utf8(hex::decode(body).ok()?).ok().filter(|body| !body.is_empty())?;
    Some((key::check(id).ok()?.to_owned(), Object::new(body, version, Some(time(written)?))))
}

impl<C: Connections> Store for Table<C> {
    /// A random number. A counter would repeat after a delete or a restore.
    type Version = u128;

    fn settings(&self) -> Settings {
        let mut settings = Settings::new(C::DIALECT.kind);
        settings.clock_resolution = Duration::from_millis(1);
        settings.has_one_clock = true;
        settings.poll = Some((Duration::from_millis(10), Duration::from_millis(500)));
        settings.can_delete = true;
        settings.physical_names = true;
        settings.needs_runtime = C::NEEDS_RUNTIME;
        settings.max_requests = self.connections.limit();
        settings
    }

    fn expect_requests(&self) -> Option<Box<dyn Send + Sync>> {
        self.connections.expect_requests(&self.environment.get().ok()?.clock)
    }

    async fn has_connection(&self) -> Result<()> {
        if C::IS_USERS_POOL { self.connect().await } else { Ok(()) }
    }

    fn identity(&self) -> Option<String> {
        Some(format!("{}/{}", self.connections.identity()?, self.statements.table))
    }

    fn key(&self, name: &Name, family: Family) -> Result<String> {
        key::for_lock(name, family)
    }

    async fn get(&self, id: &str) -> Result<Snapshot<u128>> {
        let (now, rows) = self.select(self.statements.select(key::check(id)?)).await?;
        self.snapshot(id, &rows, now)
    }

    async fn put(&self, id: &str, put: Put<'_, u128>) -> Result<PutOutcome<u128>> {
        self.write_row(id, put, None).await
    }

    fn batches(&self) -> Batches<'_, u128> {
        let mut batches = Batches::default();
        batches.reads = Some(self);
        batches.writes = C::DIALECT.is_postgres.then_some(self as _);
        batches.deletes = Some(self);
        batches
    }

    async fn list(&self, cursor: Option<String>, filter: Option<TextFilter>) -> Result<RowPage> {
        let cursor = cursor.unwrap_or_default();
        let after = key::check(&cursor)?;
        match filter {
            Some(filter) => self.filtered_page(after, filter).await,
            None => self.page(self.statements.select_after(after)).await,
        }
    }

    async fn delete(&self, id: &str, expected: &u128) -> Result<bool> {
        Ok(self.write(self.statements.delete(key::check(id)?, *expected), false, None).await?.is_some())
    }

    fn start(&self, environment: &Environment) {
        self.environment.set(environment.clone());
        self.connections.start(environment);
    }

    fn ready(&self, purpose: Purpose) -> Option<BoxFuture<'_, Result<()>>> {
        match purpose {
            Purpose::Read => Some(Box::pin(self.set_up_reads())),
            Purpose::Hold => self.setup_for_writes(),
        }
    }

    fn check_exclusion(&self) -> Result<()> {
        match self.connections.problem().or_else(|| self.schema_problem.get()?.clone()) {
            Some(problem) => Err(problem.into_refusal()),
            None => self.connections.check_rivals(),
        }
    }

    fn warnings(&self) -> Vec<Finding> {
        self.noticed()
    }

    async fn reason_to_skip(&self, _: &str) -> Result<Option<String>> {
        Ok(self.awaits_creation().await?.then(|| "the table doesn't exist yet; the first lock creates it".to_owned()))
    }

    async fn diagnose(&self) -> Result<Vec<Finding>> {
        self.findings().await
    }

    async fn close(&self) {
        if let Ok(environment) = self.environment.get() {
            within(&environment.clock, CLOSE_TIMEOUT, self.connections.close()).await;
        }
    }
}

impl<C: Connections> BatchDeletes<u128> for Table<C> {
    fn delete_batch<'a>(&'a self, rows: &'a [(String, u128)]) -> BoxFuture<'a, Result<Vec<bool>>> {
        Box::pin(async move {
            let kept =
                self.run_guarded(self.statements.delete_batch(rows), None).await.map_err(RequestError::into_error)?;
            let kept: BTreeSet<_> = kept.rows.iter().filter_map(|row| row.first()).collect();
            Ok(rows.iter().map(|(id, _)| !kept.contains(id)).collect())
        })
    }
}
