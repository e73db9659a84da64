//! Settings that a test can change before or while the server runs.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::wire::prelogin::Encryption;
use crate::wire::tokens::SqlError;

/// The permissions of all logins. Everything is allowed by default.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Permissions {
    /// `EXECUTE` on `sp_getapplock` and `sp_releaseapplock`. Without it, the statement fails with error 229.
    pub execute: bool,
    /// `ALTER ANY CONNECTION`, which `KILL` needs. Without it, the statement fails with error 6102.
    pub kill: bool,
    /// `VIEW SERVER STATE`. Without it, `sys.dm_tran_locks` fails with error 300, and `sys.dm_exec_sessions` shows only
    /// the current session.
    pub view_server_state: bool,
    /// `CREATE SEQUENCE` in the database. Without it, the statement fails with error 262.
    pub create_sequence: bool,
    /// `UPDATE` on sequences, which `NEXT VALUE FOR` needs. Without it, the statement fails with error 229.
    pub use_sequence: bool,
    /// `CREATE TABLE` in the database, and `ALTER` on its schemas. Without them, the statement fails with error 262.
    pub create_table: bool,
    /// `SELECT`, `INSERT`, `UPDATE` and `DELETE` on tables. Without them, the statement fails with error 229.
    pub use_table: bool,
}

impl Default for Permissions {
    fn default() -> Self {
        Self {
            execute: true,
            kill: true,
            view_server_state: true,
            create_sequence: true,
            use_sequence: true,
            create_table: true,
            use_table: true,
        }
    }
}

/// A login and its database access.
#[derive(Debug, Clone)]
pub(crate) struct User {
    pub(crate) password: String,
    /// The databases that the login may use. `None` means all of them.
    pub(crate) databases: Option<Vec<String>>,
}

#[derive(Debug, Clone)]
pub(crate) struct Settings {
    pub(crate) users: BTreeMap<String, User>,
    /// Accepted access tokens, and the login name of each.
    pub(crate) tokens: BTreeMap<String, String>,
    /// The first database is the default for all logins.
    pub(crate) databases: Vec<String>,
    pub(crate) encryption: Encryption,
    pub(crate) permissions: Permissions,
    pub(crate) read_only: bool,
    /// The error with which all logins fail, if any.
    pub(crate) login_failure: Option<SqlError>,
    /// The host and port to which logins are redirected.
    pub(crate) route: Option<(String, u16)>,
    /// How often the server checks for deadlocks.
    pub(crate) deadlock_interval: Duration,
    /// Whether the server claims to be in an Always On availability group.
    pub(crate) always_on: bool,
    pub(crate) default_schema: &'static str,
    /// The value of `SERVERPROPERTY('EngineEdition')`: 3 for Enterprise, 5 for Azure SQL Database.
    pub(crate) engine_edition: i64,
    /// How long a session can be idle before the server closes it.
    pub(crate) idle_limit: Option<Duration>,
}
