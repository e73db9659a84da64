//! Checks where a sequence or record table without a schema is. [`search_path`] has the rule.

use std::sync::atomic::Ordering;

use pilotman_core::Result;
use pilotman_core::backend::{BackendError, Effect, Finding};
use pilotman_session::unstable::search_path;
use tokio_postgres::error::SqlState;

use crate::options::Postgres;
use crate::session::PostgresSession;
use crate::{failure, statements};

impl Postgres {
    /// Returns [`search_path::other_schema_sql`] for a quoted name, or `None` if the options decide its schema.
    pub(crate) fn other_schema_sql(&self, name: &str) -> Option<String> {
        // The server also accepts `--search-path=app`, in any case.
        let options = self.startup_options.as_deref().unwrap_or_default().to_ascii_lowercase().replace('-', "_");
        search_path::other_schema_sql(name).filter(|_| !options.contains("search_path="))
    }
}

impl PostgresSession {
    /// Returns a problem if the quoted `name`, which `option` has set, can differ by role.
    async fn schema_problem(&self, option: &str, name: &str) -> Result<Option<Finding>> {
        let Some(schema) = self.connector.postgres.other_schema_sql(name) else { return Ok(None) };
        let found = match self.read(&format!("select {schema}")).await {
            Err(error) if error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) => return Ok(None),
            found => found.map_err(failure::statement_error)?,
        };
        let schema = statements::first_row(&found).and_then(|row| row.get(0));
        Ok(schema.map(|schema| search_path::problem(option, name, schema)))
    }

    async fn record_table_problem(&self) -> Result<Option<Finding>> {
        self.schema_problem("record-table", &self.connector.postgres.quoted_record_table()).await
    }

    /// Fails if other roles may find another record table. Once the check has passed, it sends nothing.
    pub(crate) async fn check_record_table(&self) -> Result<()> {
        let is_checked = &self.connector.is_record_table_checked;
        if is_checked.load(Ordering::Acquire) {
            return Ok(());
        }
        if let Some(problem) = self.record_table_problem().await.map_err(|error| error.with_effect(Effect::None))? {
            return Err(problem.into_refusal());
        }
        is_checked.store(true, Ordering::Release);
        Ok(())
    }

    /// Returns the problems of the sequence's and the record table's names, for `doctor`.
    pub(crate) async fn schema_problems(&self) -> Result<Vec<Finding>> {
        let sequence = self.schema_problem("token-sequence", &self.connector.postgres.quoted_sequence()).await?;
        Ok(sequence.into_iter().chain(self.record_table_problem().await?).collect())
    }
}
