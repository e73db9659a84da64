//! Recognizes neighbours: holders on the lock table, and the jobs of other schemas.

use std::sync::Arc;

use pilotman_core::backend::{BoxFuture, Finding, Neighbour, Neighbours};
use pilotman_core::unstable::logs;
use pilotman_core::{Result, Target};
use pilotman_session::sql::Rows;
use pilotman_session::unstable::table::{BesideTable, Dialect, POSTGRES, TableCheck};
use tokio_postgres::Client;

use super::PostgresBackend;
use crate::connect::Connector;
use crate::locking::PostgresDriver;
use crate::session::PostgresSession;
use crate::{failure, statements};

/// Returns a row if the role may read the default lock table. Unlike a read, it neither waits for a lock on the table,
/// nor leaves an error in the server's log.
const PROBE: &str = "select 1 from pg_catalog.pg_class c join pg_catalog.pg_namespace n on n.oid=c.relnamespace \
                     where c.relname='pilotman_lock' and n.nspname='public' \
                     and pg_catalog.has_schema_privilege(n.oid,'usage') \
                     and pg_catalog.has_table_privilege(c.oid,'select')";

impl Connector {
    /// Looks for the lock table, in a request that the driver pipelines with the login's others. The request begins
    /// with the statements of `guard`.
    pub(crate) async fn probe_lock_table(&self, client: &Client, guard: &str) {
        if !self.table_check.needs_probe() {
            return;
        }
        match client.simple_query(&statements::on_primary(&format!("{guard}{PROBE}"))).await {
            Ok(messages) if statements::first_row(&messages).is_some() => self.table_check.note_table(),
            Ok(_) => {}
            Err(error) => logs::debug!(%error, "can't tell whether the database has a lock table"),
        }
    }
}

impl BesideTable for PostgresDriver {
    const DIALECT: &'static Dialect = &POSTGRES;

    fn table_check(&self) -> &Arc<TableCheck> {
        &self.0.table_check
    }

    fn read_table(session: &mut PostgresSession, sql: String) -> BoxFuture<'_, Result<Rows>> {
        Box::pin(async move {
            let messages = session.read(&sql).await.map_err(failure::statement_error)?;
            let rows = statements::rows(&messages);
            Ok(rows.map(|row| (0..row.len()).map(|at| row.get(at).unwrap_or_default().to_owned()).collect()).collect())
        })
    }
}

impl Neighbours for PostgresBackend {
    fn schema(&self) -> Option<&str> {
        self.schema.as_deref()
    }

    fn holder_on_table<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<Option<Neighbour>>> {
        Box::pin(self.sessions.holder_on_table(target))
    }

    fn find_all(&self) -> BoxFuture<'_, Result<Vec<Finding>>> {
        Box::pin(self.sessions.diagnose_table())
    }
}
