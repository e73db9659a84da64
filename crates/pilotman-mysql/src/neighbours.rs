//! Adds to each login what it takes to recognize neighbours: holders on the lock table, and other databases.

pub(crate) mod marks;

use std::sync::Arc;

use mysql_async::Row;
use pilotman_core::Result;
use pilotman_core::backend::BoxFuture;
use pilotman_session::sql::Rows;
use pilotman_session::unstable::table::{BesideTable, Dialect, MYSQL, TableCheck};

use crate::connect::Connector;
use crate::failure;
use crate::locking::MySqlDriver;
use crate::session::MySqlSession;
use crate::statements::text;
use marks::Marks;

impl Connector {
    /// Returns the statements that end a login's last request. There, their failure affects nothing else.
    pub(crate) fn neighbour_statements(&self) -> Vec<String> {
        // Asking only for the name opens no table, so a locked one doesn't delay the login.
        let probe = self.table_check.needs_probe().then(|| {
            format!(
                "SELECT TABLE_NAME FROM information_schema.TABLES WHERE TABLE_SCHEMA=DATABASE() AND TABLE_NAME='{}'",
                MYSQL.default_table
            )
        });
        probe.into_iter().chain(Marks::of(&self.mysql).as_ref().map(Marks::take)).collect()
    }

    /// Reads the answers to a request that ends with [`Self::neighbour_statements`].
    pub(crate) fn note_neighbours(&self, results: &[mysql_async::Result<Vec<Row>>]) {
        if results.iter().flatten().flatten().any(|row| text(row, 0).as_deref() == Some(MYSQL.default_table)) {
            self.table_check.note_table();
        }
    }
}

impl BesideTable for MySqlDriver {
    const DIALECT: &'static Dialect = &MYSQL;

    fn table_check(&self) -> &Arc<TableCheck> {
        &self.0.table_check
    }

    fn read_table(session: &mut MySqlSession, sql: String) -> BoxFuture<'_, Result<Rows>> {
        Box::pin(async move {
            let rows = session.rows(&sql).await.map_err(failure::statement_error)?;
            Ok(rows.iter().map(|row| (0..row.len()).map(|at| text(row, at).unwrap_or_default()).collect()).collect())
        })
    }
}
