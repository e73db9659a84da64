//! The table's layout, what differs between the servers, and the meaning of their errors.

use std::time::Duration;

use pilotman_connect::STANDBY_ADVICE;
use pilotman_core::Error;
use pilotman_core::backend::{BackendError, Cause, Effect, printable};

use crate::ObjectNames;
use crate::client::{Database, Request};
use crate::sql::server_state::SERVER_ID;

pub(super) const LOCKED: &str = "another session has locked the lock table, or the server's cluster can't commit";
pub(super) const LOCKED_ADVICE: &str = "run mysqldump and mariadb-dump with --single-transaction; \
    in a cluster, check whether this member is cut off, or copies its data to another";

/// What differs between PostgreSQL and MySQL.
#[derive(Debug)]
pub struct Dialect {
    /// The backend's name. It differs from that of session locks, whose tokens are unrelated.
    pub kind: &'static str,
    /// The rules for the table's name.
    pub names: ObjectNames,
    /// The table's name, unless the user sets one.
    pub default_table: &'static str,
    /// Creates the table under its default name.
    pub create_table: &'static str,
    pub(super) is_postgres: bool,
    /// Settings for a connection that the backend opens itself.
    setup: &'static str,
    /// The statements that each request starts with.
    prefix: &'static str,
    /// Fails if a transaction was open before the request, so that the server skips the rest. Returns no row.
    transaction_check: &'static str,
    /// The codes with which `prefix` and `transaction_check` fail inside a transaction.
    in_transaction: &'static [&'static str],
    /// The start of the statement, in microseconds since 1970.
    pub(super) now: &'static str,
    /// An expression that says whether the server is read-only, for a [`Status`](super::reply::Status).
    pub(crate) state: &'static str,
    /// An expression that tells the server from others.
    pub server_id: &'static str,
    missing_table: &'static [&'static str],
    /// The codes for a row or table that another client has created first.
    duplicate: &'static [&'static str],
    read_only: &'static [&'static str],
    denied: &'static [&'static str],
    /// The starts of the codes for errors that only an administrator can fix.
    permanent: &'static [&'static str],
    /// The settings that make a commit survive a crash of the server's machine.
    pub(super) durability_advice: &'static str,
}

/// PostgreSQL.
pub const POSTGRES: Dialect = Dialect {
    kind: "postgres-table",
    names: ObjectNames {
        max_length: 63,
        allows: |c| !['\0', '"', '\\'].contains(&c),
        quotes: ['"', '"'],
        advice: "write it as in locks or app.locks, without double quotes and backslashes",
    },
    default_table: "public.pilotman_lock",
    create_table: "CREATE TABLE IF NOT EXISTS public.pilotman_lock (id text COLLATE \"C\" PRIMARY KEY, \
                   version text NOT NULL, written bigint NOT NULL, body bytea NOT NULL)",
    is_postgres: true,
    setup: "",
    // At a higher isolation level, a conflict is an error. The server doesn't notice that a blocked statement's client
    // has gone, so without `lock_timeout`, retries would use up its connections.
    prefix: "SET TRANSACTION ISOLATION LEVEL READ COMMITTED;SET LOCAL synchronous_commit=on;\
             SET LOCAL lock_timeout=2000",
    // The times are equal only in a transaction's first request. Plain SQL can't raise an error, but a query that
    // changes the isolation level always fails with 25001.
    transaction_check: "SELECT pg_catalog.set_config('transaction_isolation','serializable',true) \
                        WHERE pg_catalog.statement_timestamp()<>pg_catalog.transaction_timestamp()",
    in_transaction: &["25001", "25P02"],
    now: "(pg_catalog.date_part('epoch',pg_catalog.statement_timestamp())*1000000)::int8",
    // An old primary is made read-only for the whole server or database, so a role's setting is no sign of one.
    state: "CASE WHEN pg_catalog.current_setting('transaction_read_only')='off' THEN 'off' \
            WHEN NOT pg_catalog.pg_is_in_recovery() AND EXISTS (SELECT FROM pg_catalog.pg_settings s \
            WHERE s.name='default_transaction_read_only' AND s.source IN ('user','database user')) THEN 'reader' \
            ELSE 'on' END",
    server_id: SERVER_ID,
    missing_table: &["42P01"],
    duplicate: &["23505", "42P07", "42710"],
    read_only: &["25006"],
    denied: &["42501"],
    permanent: &["0A", "22", "23", "3F", "42"],
    durability_advice: "set fsync=on, and don't make the table UNLOGGED",
};

/// MySQL and MariaDB. The codes are error numbers, and SQLSTATEs for clients that hide the number.
pub const MYSQL: Dialect = Dialect {
    kind: "mysql-table",
    names: ObjectNames {
        max_length: 64,
        allows: |c| c.is_ascii_alphanumeric() || "_$-".contains(c),
        quotes: ['`', '`'],
        advice: "use only letters, digits, _, $ and -, such as locks or app.locks",
    },
    default_table: "pilotman_lock",
    create_table: "CREATE TABLE IF NOT EXISTS pilotman_lock (id VARBINARY(255) PRIMARY KEY, \
                   version VARBINARY(32) NOT NULL, written BIGINT NOT NULL, `body` MEDIUMBLOB NOT NULL) ENGINE=InnoDB",
    is_postgres: false,
    // The server must report a locked table before the caller gives up. Its `init_connect` may have begun a
    // transaction, which turning `autocommit` off and on again ends.
    setup: "SET SESSION autocommit=0;SET SESSION autocommit=1,lock_wait_timeout=1,innodb_lock_wait_timeout=1",
    // ProxySQL judges a text by its first word. `SET` pins the connection to its host group, after which routed queries
    // fail, and `SELECT` usually goes to a replica.
    prefix: "DO 0",
    // Only MariaDB has `@@in_transaction`, but both refuse `SET TRANSACTION` inside one. The rollback has nothing to
    // undo. It keeps that setting from reaching the next transaction.
    transaction_check: "SET TRANSACTION READ WRITE;ROLLBACK AND NO CHAIN NO RELEASE",
    in_transaction: &["1568", "25001"],
    now: "TIMESTAMPDIFF(MICROSECOND,'1970-01-01',UTC_TIMESTAMP(6))",
    // Newer versions of MariaDB show `read_only` as a word.
    state: "CASE WHEN CONCAT(@@global.read_only) NOT IN ('0','OFF') OR @@global.innodb_read_only THEN 'on' \
            WHEN @@autocommit THEN 'off' ELSE 'manual' END",
    server_id: "CONCAT_WS(' ',@@global.server_id,@@global.hostname,@@global.port)",
    missing_table: &["1146", "42S02"],
    duplicate: &["1062", "1050", "23000", "42S01"],
    read_only: &["1290", "1792", "1836", "3989", "25006"],
    denied: &["1044", "1142", "1143", "42000"],
    permanent: &[
        "1046", "1049", "1054", "1064", "1286", "1364", "1366", "1406", "1665", "1820", "22001", "3D000", "42S22",
    ],
    durability_advice: "use InnoDB, and set innodb_flush_log_at_trx_commit=1 and, with a binary log, sync_binlog=1",
};

/// What a server's error means.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Refusal {
    /// The connection is inside a transaction of the program, so the statement didn't run.
    InTransaction,
    MissingTable,
    Duplicate,
    ReadOnly,
    Denied,
    /// MySQL has given up waiting for another session's lock.
    Locked,
    Permanent,
    Transient,
}

impl Database {
    pub(crate) const fn dialect(self) -> &'static Dialect {
        match self {
            Self::Postgres => &POSTGRES,
            Self::MySql => &MYSQL,
        }
    }
}

impl Dialect {
    pub(super) fn classify(&self, code: &str) -> Refusal {
        match code {
            "1205" => Refusal::Locked,
            _ if self.in_transaction.contains(&code) => Refusal::InTransaction,
            _ if self.missing_table.contains(&code) => Refusal::MissingTable,
            _ if self.duplicate.contains(&code) => Refusal::Duplicate,
            _ if self.read_only.contains(&code) => Refusal::ReadOnly,
            _ if self.denied.contains(&code) => Refusal::Denied,
            _ if self.permanent.iter().any(|start| code.starts_with(start)) => Refusal::Permanent,
            _ => Refusal::Transient,
        }
    }

    /// Adds the settings to a request. `is_shared` means that the program also uses the connection.
    pub(crate) fn request(&self, request: Request, is_shared: bool) -> Request {
        request.after(if is_shared { self.transaction_check } else { "" }).after(self.prefix)
    }

    /// Gives a column the text type that [`Request::query`] requires.
    pub(crate) fn text(&self, column: &str) -> String {
        if self.is_postgres { format!("({column})::text") } else { format!("CAST({column} AS CHAR)") }
    }

    /// Reads the time and the state. Every reply with rows starts with these two columns. On MySQL, the state is
    /// followed by the connection's database.
    pub(super) fn status(&self) -> String {
        let now = self.text(self.now);
        let state = self.state;
        if self.is_postgres {
            format!("SELECT {now},{state}")
        } else {
            format!("SELECT {now},CONCAT_WS(' ',{state},DATABASE())")
        }
    }

    /// Sets up a new connection, and reads its [status](Self::status). With `identifies`, its
    /// [`server_id`](Self::server_id) follows.
    pub(super) fn first_request(&self, identifies: bool) -> Request {
        let query = if identifies { format!("{},{}", self.status(), self.server_id) } else { self.status() };
        self.request(Request::query(query).after(self.setup), false)
    }
}

/// Converts a server's error. `create` is the statement that creates the table.
pub(super) fn refusal_error(refusal: Refusal, code: &str, message: &str, create: &str) -> Error {
    let with_cause = |summary: &str| format!("{summary}: {} ({code})", printable(message, 200));
    let error = match refusal {
        Refusal::InTransaction => Error::unavailable("the pool returns only connections that are inside a transaction")
            .with_advice("end each transaction before its connection returns, or give the locks a pool of their own"),
        Refusal::ReadOnly => Error::unavailable(with_cause("the server is read-only"))
            .with_advice(STANDBY_ADVICE)
            .with_cause(Cause::ReadOnly),
        // MySQL also denies access to a table that doesn't exist, so one advice covers both cases.
        Refusal::Denied => Error::misconfigured(with_cause("the user lacks a permission for the lock table"))
            .with_advice(format!(
                "let an administrator create it ({create}), and grant SELECT, INSERT, UPDATE and DELETE on it"
            )),
        Refusal::Permanent | Refusal::MissingTable => Error::misconfigured(with_cause("the lock table can't be used"))
            .with_advice(format!("check its name, and compare it with this definition: {create}")),
        Refusal::Locked => {
            Error::unavailable(with_cause(LOCKED)).with_advice(LOCKED_ADVICE).with_retry_after(Some(Duration::ZERO))
        }
        // A pooler also sends an error when it gives up on a statement, which the server can still commit.
        Refusal::Transient | Refusal::Duplicate => {
            return Error::unavailable(with_cause("the server didn't complete the statement"))
                .with_effect(Effect::Unknown);
        }
    };
    error.with_effect(Effect::None)
}
