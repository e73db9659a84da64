//! The statements of the lock table.

use super::Dialect;
use crate::hex;
use crate::sql::Request;

/// The statements for one table. Each `id` must have passed [`check`](super::key::check).
#[derive(Debug)]
pub(super) struct Statements {
    pub(super) dialect: &'static Dialect,
    /// The quoted name.
    pub(super) table: String,
}

impl Statements {
    pub(super) fn create(&self) -> String {
        self.dialect.create_table.replacen(self.dialect.default_table, &self.table, 1)
    }

    /// Reads one row, or all. The join yields the time and the state even if no row matches.
    pub(super) fn select(&self, id: Option<&str>) -> Request {
        let body = if self.dialect.is_postgres { "pg_catalog.encode(body,'hex')" } else { "HEX(body)" };
        let condition = id.map_or_else(|| "TRUE".to_owned(), |id| format!("id='{id}'"));
        let columns = ["id", "version", "written"].map(|column| self.dialect.text(column)).join(",");
        // The limit overrides MySQL's `sql_select_limit`.
        Request::query(format!(
            "{},{columns},{body} FROM (SELECT 1) one LEFT JOIN {} ON {condition} LIMIT {}",
            self.dialect.status(),
            self.table,
            i64::MAX
        ))
    }

    pub(super) fn put(&self, id: &str, expected: Option<u128>, version: u128, body: &str) -> Request {
        let Self { dialect: Dialect { is_postgres, now, .. }, table } = self;
        // A hexadecimal literal doesn't depend on the connection's encoding and escaping.
        let body = hex(body.as_bytes());
        let body = if *is_postgres { format!(r"E'\\x{body}'") } else { format!("X'{body}'") };
        self.write(&match expected {
            Some(expected) => format!(
                "UPDATE {table} SET version='{version:032x}',written={now},body={body} \
                 WHERE id='{id}' AND version='{expected:032x}'"
            ),
            None => format!(
                "INSERT INTO {table} (id,version,written,body) VALUES ('{id}','{version:032x}',{now},{body}){}",
                if *is_postgres { " ON CONFLICT (id) DO NOTHING" } else { "" }
            ),
        })
    }

    pub(super) fn delete(&self, id: &str, expected: u128) -> Request {
        self.write(&format!("DELETE FROM {} WHERE id='{id}' AND version='{expected:032x}'", self.table))
    }

    /// Makes a write return a row if it has changed one.
    fn write(&self, statement: &str) -> Request {
        match self.dialect.is_postgres {
            // A server that has accepted the write isn't read-only.
            true => Request::query(format!("{statement} RETURNING written::text,'off'::text")),
            // `read_only` doesn't stop an administrator's write, so the state is needed here too.
            false => {
                Request::query(format!("{} FROM DUAL WHERE ROW_COUNT()>0", self.dialect.status())).after(statement)
            }
        }
    }

    /// Reads the status, and 1 if a commit survives a crash of the server's machine.
    pub(super) fn durability(&self) -> Request {
        let is_durable = match self.dialect.is_postgres {
            true => format!(
                "(pg_catalog.current_setting('fsync')='on' AND NOT EXISTS (SELECT FROM pg_catalog.pg_class \
                 WHERE oid=pg_catalog.to_regclass('{}') AND relpersistence<>'p'))::int4",
                self.table.replace('\'', "''")
            ),
            false => "@@innodb_flush_log_at_trx_commit IN (1,3) AND (NOT @@log_bin OR @@sync_binlog=1)".to_owned(),
        };
        Request::query(format!("{},{}", self.dialect.status(), self.dialect.text(&is_durable)))
    }
}
