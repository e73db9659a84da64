//! Checks the table's setup, without creating it. A table that an administrator's check created would shut the
//! application out.

use pilotman_core::Result;
use pilotman_core::backend::Finding;
use pilotman_core::unstable::logs;
use pilotman_store::unstable::BLOCKED_WRITES;

use super::dialect::{LOCKED, LOCKED_ADVICE, Refusal, refusal_error};
use super::requests::{Connections, RequestError, Table};
use super::statements::Statements;
use crate::client::Request;
use crate::search_path;

/// A condition of PostgreSQL: the `search_path` comes from the server's settings, and not from the URL or the program.
const HAS_SERVERS_PATH: &str =
    "(SELECT source NOT IN ('client','session') FROM pg_catalog.pg_settings WHERE name='search_path')";
/// A table of this size takes about 35 MB, and `list` a second.
const MANY_ROWS: u64 = 100_000;

/// Asks PostgreSQL whether fewer synchronous standbys are connected than a commit needs. A standby whose state this role
/// can't see is assumed to be synchronous.
pub const LACKS_STANDBY_QUERY: &str = "select wanted<>'' and \
                               coalesce(substring(wanted from '^[A-Za-z ]*([0-9]+) *[(]')::int8,1)>\
                               (select count(*) from pg_catalog.pg_stat_replication \
                               where sync_state is null or sync_state in('sync','quorum')) \
                             from pg_catalog.current_setting('synchronous_standby_names') wanted";
/// What to do if a synchronous standby is missing.
pub const MISSING_STANDBY_ADVICE: &str = "start the standby, or change synchronous_standby_names at the server";

impl<C: Connections> Table<C> {
    /// Returns the value of an SQL expression.
    async fn value(&self, expression: &str) -> Result<String> {
        let query = Request::query(format!("{},{}", C::DIALECT.status(), C::DIALECT.text(expression)));
        let reply = self.read(query).await.map_err(RequestError::into_error)?;
        Ok(reply.rows.into_iter().flatten().next().unwrap_or_default())
    }

    /// Returns whether each role may find another table under this name.
    pub(super) fn follows_search_path(&self) -> bool {
        C::DIALECT.is_postgres && !self.statements.table.contains('.')
    }

    /// Returns a problem if other roles may find another table. Call it only if the table
    /// [follows the search path](Self::follows_search_path).
    pub(super) async fn find_schema_problem(&self) -> Result<Option<Finding>> {
        let table = &self.statements.table;
        let Some(schema) = search_path::other_schema_sql(table) else { return Ok(None) };
        let schema = self.value(&format!("CASE WHEN {HAS_SERVERS_PATH} THEN {schema} END")).await?;
        Ok((!schema.is_empty()).then(|| search_path::problem("lock-table", table, &schema)))
    }

    pub(super) fn noticed(&self) -> Vec<Finding> {
        let is_locked = self.is_locked.load(std::sync::atomic::Ordering::Relaxed);
        let locked = is_locked.then(|| Finding::problem("locked", LOCKED).advice(LOCKED_ADVICE));
        self.connections.problem().into_iter().chain(locked).collect()
    }

    /// Returns whether the first write will create the table. Fails if the user may neither read nor create it.
    pub(super) async fn awaits_creation(&self) -> Result<bool> {
        match self.read(self.statements.select("")).await {
            Ok(_) => return Ok(false),
            Err(RequestError::Refused(Refusal::MissingTable, _)) => {}
            Err(error) => return Err(error.into_error()),
        }
        let create = self.statements.create();
        if !C::DIALECT.is_postgres {
            // The server checks the privileges when it prepares a statement.
            let prepare = format!("PREPARE pilotman_check FROM '{create}';DEALLOCATE PREPARE pilotman_check");
            self.run(Request::execute(prepare)).await.map_err(RequestError::into_error)?;
        } else if self.value(&self.statements.may_create()).await? != "true" {
            return Err(refusal_error(Refusal::Denied, "42501", "it is missing, and can't be created", &create));
        }
        Ok(true)
    }

    /// Returns a warning if every commit waits for a standby that isn't there.
    async fn find_missing_standby(&self) -> Result<Option<Finding>> {
        if !C::DIALECT.is_postgres {
            return Ok(None);
        }
        let is_missing = match self.value(LACKS_STANDBY_QUERY).await {
            Ok(value) => value == "true",
            Err(error) if error.is_retryable() => return Err(error),
            Err(error) => {
                logs::debug!(%error, "the role can't see the standbys");
                false
            }
        };
        let what = "a synchronous standby is missing, so no commit returns";
        Ok(is_missing.then(|| Finding::warning(BLOCKED_WRITES, what).advice(MISSING_STANDBY_ADVICE)))
    }

    /// Returns a note if pruning is due.
    async fn find_many_rows(&self) -> Result<Option<Finding>> {
        let rows = match self.value(&self.statements.estimated_rows()).await {
            // There is no estimate for a table that is missing or new.
            Ok(estimate) => estimate.parse().unwrap_or(0),
            Err(error) if error.is_retryable() => return Err(error),
            Err(error) => {
                logs::debug!(%error, "the role can't see the table's size");
                0
            }
        };
        let what = format!("the table has about {rows} rows, because each name keeps its row");
        let advice = "remove the unused ones regularly, as with `pilotman prune --older-than 90d`";
        Ok((rows > MANY_ROWS).then(|| Finding::note("size", what).advice(advice)))
    }

    pub(super) async fn findings(&self) -> Result<Vec<Finding>> {
        let Statements { dialect, table } = &self.statements;
        let durability = if self.value(&self.statements.is_durable()).await? == "1" {
            Finding::fine("durability", "commits are durable")
        } else {
            Finding::warning("durability", "a crash of the server can forget holds").advice(dialect.durability_advice)
        };
        let scope = format!("locks are rows of {table}; they don't exclude session locks of the same name");
        let mut findings = vec![durability, Finding::note("scope", scope)];
        findings.extend(self.find_missing_key().await?);
        findings.extend(self.find_missing_standby().await?);
        findings.extend(self.find_many_rows().await?);
        if self.follows_search_path() {
            findings.extend(self.find_schema_problem().await?);
        }
        findings.extend(self.connections.problem());
        findings.extend(self.connections.compare_hosts(self.environment.get()?).await);
        Ok(findings)
    }
}
