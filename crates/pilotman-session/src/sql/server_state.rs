//! PostgreSQL's expressions for two states in which pilotman must not write: a read-only primary, and stuck commits.
//!
//! A primary has no read-only mode, only a default for transactions. A switchover sets that default for the server or
//! the database. If a role or a connection has a setting of its own, that is no sign of a switchover.
//!
//! Where a function exists, the expressions use it instead of its view. Hardened servers revoke the views, and reading
//! a view takes locks that last until the transaction ends.

use std::time::Duration;

use pilotman_core::Error;
use pilotman_core::backend::{BackendError, Cause};

use crate::table::MISSING_STANDBY_ADVICE;

/// How long a client relies on its last check. A grant in that time is like one just before the server changed, so a
/// busy client needs only a few checks.
pub const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Tells a server from others. A promoted standby keeps the system identifier, but has its own start. YugabyteDB's
/// nodes share their tables and locks.
pub const SERVER_ID: &str = "CASE WHEN pg_catalog.version() LIKE '%-YB-%' THEN 'YugabyteDB' ELSE \
    (pg_catalog.date_part('epoch',pg_catalog.pg_postmaster_start_time())*1000000)::int8::text END";

/// Whether the role may use [`Sight::Catalog`].
pub const MAY_READ_CATALOG: &str = "pg_catalog.has_table_privilege('pg_catalog.pg_db_role_setting','SELECT') \
    AND pg_catalog.has_table_privilege('pg_catalog.pg_database','SELECT')";

const IS_DEFAULT_ON: &str = "pg_catalog.current_setting('default_transaction_read_only')='on'";

/// It reads all settings, which takes about a millisecond, so it belongs behind a `CASE`.
const HAS_OWN_SETTING: &str = "EXISTS (SELECT FROM pg_catalog.pg_show_all_settings() \
    WHERE name='default_transaction_read_only' AND source IN ('user','database user','client','session'))";

/// The default that `ALTER DATABASE` or `ALTER ROLE ALL` has set, or null.
const DATABASE_DEFAULT: &str = "(SELECT pg_catalog.split_part(item,'=',2)::bool \
    FROM pg_catalog.pg_db_role_setting,pg_catalog.unnest(setconfig) item \
    WHERE setrole=0 AND item LIKE 'default_transaction_read_only=%' \
    AND setdatabase IN (0,(SELECT oid FROM pg_catalog.pg_database WHERE datname=pg_catalog.current_database())) \
    ORDER BY setdatabase DESC LIMIT 1)";

/// The server quotes this text in the error of [`stuck_commit_guard`].
const STUCK_COMMIT_MARKER: &str = "pilotman sends no write while its commits wait for a standby";

/// The message for [`has_stuck_commit`].
pub const STUCK_COMMIT: &str =
    "an earlier commit has waited for a synchronous standby for the operation timeout, so no further write is sent";

/// Where [`is_read_only`] looks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sight {
    /// At the connection's settings. They follow the server's configuration, but miss a later `ALTER DATABASE`.
    Connection,
    /// Also at the database's settings in the catalog.
    Catalog,
}

/// Returns the condition that the server or the database is read-only, and not just the role or the connection.
pub fn is_read_only(sight: Sight) -> String {
    let or_database = if sight == Sight::Catalog { format!(" OR {DATABASE_DEFAULT}") } else { String::new() };
    format!("CASE WHEN {IS_DEFAULT_ON}{or_database} THEN NOT {HAS_OWN_SETTING} ELSE false END")
}

/// Returns a statement that makes a session writable if only its role or its connection is read-only.
pub fn override_own_setting() -> String {
    format!(
        "SELECT pg_catalog.set_config('default_transaction_read_only','off',false) \
         WHERE CASE WHEN {IS_DEFAULT_ON} THEN {HAS_OWN_SETTING} END"
    )
}

/// Returns a statement without rows that makes the transaction read-only if [`is_read_only`] holds.
pub fn read_only_guard(sight: Sight) -> String {
    let condition = is_read_only(sight);
    format!(
        "SELECT WHERE CASE WHEN {condition} THEN pg_catalog.set_config('transaction_read_only','on',true) IS NULL END"
    )
}

/// Returns the condition that one of pilotman's commits has waited for a synchronous standby for this long.
///
/// Such a commit keeps its server process even after its client has gone, so further ones would use up the server's
/// connections. Cancelling it would make its row visible, although no standby has that. The application's commits
/// don't count, because they may be long or wait for more than pilotman's do.
pub fn has_stuck_commit(limit: Duration) -> String {
    let millis = limit.as_millis().min(i32::MAX as u128);
    // A transaction would otherwise see the same sessions until its end.
    format!(
        "CASE WHEN pg_catalog.current_setting('synchronous_standby_names')='' THEN false \
         WHEN pg_catalog.pg_stat_clear_snapshot() IS NULL THEN false \
         ELSE EXISTS (SELECT FROM pg_catalog.pg_stat_get_activity(NULL) WHERE wait_event='SyncRep' \
         AND query_start<pg_catalog.clock_timestamp()-'{millis} ms'::interval \
         AND (application_name LIKE 'pilotman%' OR query ILIKE '%set local synchronous_commit=on%')) END"
    )
}

/// Returns a statement without rows that fails if [`has_stuck_commit`] holds. An invalid cast forces the error.
pub fn stuck_commit_guard(limit: Duration) -> String {
    format!("SELECT WHERE (CASE WHEN {} THEN '{STUCK_COMMIT_MARKER}' END)::int4=0", has_stuck_commit(limit))
}

/// Returns whether an error's message comes from [`stuck_commit_guard`].
pub fn is_stuck_commit(message: &str) -> bool {
    message.contains(STUCK_COMMIT_MARKER)
}

/// Returns the error for a write that was not sent because of a stuck commit.
pub fn stuck_commit_error() -> Error {
    Error::unsent(STUCK_COMMIT).with_advice(MISSING_STANDBY_ADVICE).with_cause(Cause::StuckCommit)
}
