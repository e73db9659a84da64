//! The statements of the lock table.

use std::borrow::Borrow;

use pilotman_store::TextFilter;

use super::Dialect;
use crate::client::Request;

/// The rows of a page, which are also deleted together. MariaDB turns a longer `IN` list into a subquery.
pub(super) const PAGE_SIZE: usize = 999;
/// How many rows a filtered listing scans in one statement. That takes a few milliseconds.
const SCAN_SIZE: usize = 10_000;

/// After a prune, the statistics describe an almost empty table. The planner would then read all rows for each request,
/// until the next `ANALYZE`.
const USE_INDEX: &str = "SET LOCAL enable_seqscan=off";

/// A conditional write of a row.
pub(super) struct NewRow<'a> {
    pub(super) id: &'a str,
    /// `None` for an insert.
    pub(super) expected: Option<u128>,
    pub(super) version: u128,
    pub(super) body: &'a str,
}

/// Returns a version as the table stores it.
pub(super) fn digits(version: u128) -> String {
    format!("{version:032x}")
}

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

    /// Returns the name of the column `body`, which is a keyword in MariaDB's `ORACLE` mode.
    fn body_column(&self) -> &'static str {
        if self.dialect.is_postgres { "body" } else { "`body`" }
    }

    /// Returns the literal for the id after which a listing goes on. MariaDB's `EMPTY_STRING_IS_NULL` would make `''`
    /// null.
    fn cursor(&self, id: &str) -> String {
        if id.is_empty() && !self.dialect.is_postgres { self.bytes(id) } else { format!("'{id}'") }
    }

    fn select_columns(&self) -> String {
        let body = if self.dialect.is_postgres { "pg_catalog.encode(body,'hex')" } else { "HEX(`body`)" };
        let columns = ["id", "version", "written"].map(|column| self.dialect.text(column)).join(",");
        format!("{},{columns},{body}", self.dialect.status())
    }

    /// Reads one row. The join yields the time and the state even if no row matches.
    pub(super) fn select(&self, id: &str) -> Request {
        // The limit overrides MySQL's `sql_select_limit`. A second row shows that the primary key is missing.
        Request::query(format!(
            "{} FROM (SELECT 1) one LEFT JOIN {} ON id='{id}' LIMIT 2",
            self.select_columns(),
            self.table
        ))
    }

    /// Reads the page of rows that follow `id`.
    pub(super) fn select_after(&self, id: &str) -> Request {
        self.select_page(&format!("t.id>{}", self.cursor(id)))
    }

    /// Reads the id at which a scan ends that starts after `id`. Returns no row if the table ends first.
    pub(super) fn select_end_of_scan(&self, id: &str) -> Request {
        let Self { dialect, table } = self;
        let id = self.cursor(id);
        let end = format!("SELECT id FROM {table} WHERE id>{id} ORDER BY id LIMIT 1 OFFSET {}", SCAN_SIZE - 1);
        self.by_index(Request::query(format!("{},{} FROM ({end}) t LIMIT 1", dialect.status(), dialect.text("id"))))
    }

    /// Reads the page of rows that follow `id` and pass the filter, up to the row `end`.
    pub(super) fn select_filtered(&self, id: &str, end: Option<&str>, filter: TextFilter) -> Request {
        let end = end.map(|end| format!(" AND t.id<='{end}'")).unwrap_or_default();
        let (part, comparison) = match filter {
            TextFilter::Contains(part) => (self.bytes(part), ">"),
            TextFilter::Lacks(part) => (self.bytes(part), "="),
        };
        let id = self.cursor(id);
        self.by_index(self.select_page(&format!("t.id>{id}{end} AND POSITION({part} IN t.body){comparison}0")))
    }

    fn by_index(&self, query: Request) -> Request {
        query.after(if self.dialect.is_postgres { USE_INDEX } else { "" })
    }

    fn select_page(&self, condition: &str) -> Request {
        let columns = self.select_columns();
        Request::query(format!("{columns} FROM {} t WHERE {condition} ORDER BY t.id LIMIT {PAGE_SIZE}", self.table))
    }

    /// Returns a hexadecimal literal, which doesn't depend on the connection's encoding and escaping.
    fn bytes(&self, text: &str) -> String {
        let digits = hex::encode(text.as_bytes());
        if self.dialect.is_postgres { format!(r"E'\\x{digits}'") } else { format!("X'{digits}'") }
    }

    pub(super) fn put(&self, row: &NewRow<'_>) -> Request {
        let NewRow { id, expected, version, body } = row;
        let Self { dialect: Dialect { is_postgres, now, .. }, table } = self;
        let (column, body) = (self.body_column(), self.bytes(body));
        self.write(&match expected {
            Some(expected) => format!(
                "UPDATE {table} SET version='{version:032x}',written={now},{column}={body} \
                 WHERE id='{id}' AND version='{expected:032x}'"
            ),
            None => format!(
                "INSERT INTO {table} (id,version,written,{column}) VALUES ('{id}','{version:032x}',{now},{body}){}",
                if *is_postgres { " ON CONFLICT (id) DO NOTHING" } else { "" }
            ),
        })
    }

    /// Reads several rows, as [`Self::select`] reads one.
    pub(super) fn select_batch(&self, ids: &[&str]) -> Request {
        let condition = if self.dialect.is_postgres {
            format!("id=ANY({})", array(ids.iter().copied()))
        } else {
            // The limit only overrides `sql_select_limit`. A row that it cut off would pass for a free lock.
            format!("id IN ('{}') LIMIT {}", ids.join("','"), i32::MAX)
        };
        let columns = self.select_columns();
        self.by_index(Request::query(format!("{columns} FROM (SELECT 1) one LEFT JOIN {} ON {condition}", self.table)))
    }

    /// Inserts several rows on PostgreSQL. Returns the status, and the [positions] of the rows that were inserted.
    pub(super) fn insert_batch(&self, rows: &[NewRow<'_>]) -> Request {
        let Self { dialect: Dialect { now, .. }, table } = self;
        let columns = new_columns(rows);
        // All processes insert in the same order, so they can't deadlock.
        let insert = format!(
            "INSERT INTO {table} (id,version,written,body) SELECT id,version,{now},pg_catalog.decode(hex,'hex') \
             FROM pilotman_new ORDER BY id COLLATE \"C\" ON CONFLICT (id) DO NOTHING RETURNING version::text"
        );
        let inserted = positions("SELECT n FROM pilotman_new WHERE version=ANY(ARRAY(TABLE pilotman_inserted))");
        Request::query(format!(
            "WITH pilotman_new AS (SELECT * FROM unnest({columns}) WITH ORDINALITY v(id,version,hex,n)),\
             pilotman_inserted AS ({insert}) SELECT ({now})::text,'off'::text,{inserted}"
        ))
    }

    /// Updates one row on PostgreSQL, unless another session has locked it. Returns the time and the version that
    /// the row has then. This costs the server much less than a batch with one row.
    pub(super) fn update_unless_locked(&self, row: &NewRow<'_>, expected: u128) -> Request {
        let NewRow { id, version, body, .. } = row;
        let Self { dialect: Dialect { now, .. }, table } = self;
        let body = self.bytes(body);
        let update = format!(
            "UPDATE {table} SET version='{version:032x}',written={now},body={body} WHERE id=\
             (SELECT id FROM {table} WHERE id='{id}' AND version='{expected:032x}' FOR NO KEY UPDATE SKIP LOCKED)"
        );
        Request::query(format!("SELECT written::text,'off'::text,version::text FROM {table} WHERE id='{id}'"))
            .after(&update)
    }

    /// Updates several rows on PostgreSQL. Returns the status, the [positions] of the rows that were updated, and those
    /// of the rows that were left out because another session has locked them.
    pub(super) fn update_batch(&self, rows: &[NewRow<'_>]) -> Request {
        let Self { dialect: Dialect { now, .. }, table } = self;
        let columns = new_columns(rows);
        let expected = array(rows.iter().map(|row| digits(row.expected.unwrap_or_default())));
        // With outdated statistics, a plain join may read the whole index for each row. The arrays bound the work.
        let is_in_batch = "id=ANY(ARRAY(SELECT id FROM pilotman_new))";
        let lockable = format!(
            "SELECT id FROM {table} WHERE {is_in_batch} AND version=ANY(ARRAY(SELECT expected FROM pilotman_new)) \
             FOR NO KEY UPDATE SKIP LOCKED"
        );
        let update = format!(
            "UPDATE {table} t SET version=v.version,written={now},body=pg_catalog.decode(v.hex,'hex') \
             FROM pilotman_new v WHERE t.id=v.id AND t.version=v.expected AND t.id=ANY(ARRAY({lockable})) \
             RETURNING v.n"
        );
        let updated = positions("TABLE pilotman_updated");
        let locked = positions(&format!(
            "SELECT n FROM pilotman_new WHERE CASE WHEN n<>ALL(ARRAY(TABLE pilotman_updated)) \
             THEN expected=ANY(ARRAY(SELECT version::text FROM {table} WHERE {is_in_batch})) END"
        ));
        Request::query(format!(
            "WITH pilotman_new AS \
             (SELECT * FROM unnest({columns},{expected}) WITH ORDINALITY v(id,version,hex,expected,n)),\
             pilotman_updated AS ({update}) SELECT ({now})::text,'off'::text,{updated},{locked}"
        ))
        .after(USE_INDEX)
    }

    pub(super) fn delete(&self, id: &str, expected: u128) -> Request {
        self.write(&format!("DELETE FROM {} WHERE id='{id}' AND version='{expected:032x}'", self.table))
    }

    /// Deletes the rows that still have their versions, and reads the status and the id of the others.
    pub(super) fn delete_batch(&self, rows: &[(String, u128)]) -> Request {
        let Self { dialect, table } = self;
        let ids = Vec::from_iter(rows.iter().map(|(id, _)| format!("'{id}'"))).join(",");
        // The plain list of ids lets every server use the primary key.
        let versions = Vec::from_iter(rows.iter().map(|(id, version)| format!("'{version:032x}{id}'"))).join(",");
        let status = dialect.status();
        let id = dialect.text("id");
        Request::query(format!("{status},{id} FROM {table} WHERE id IN ({ids}) LIMIT {PAGE_SIZE}"))
            .after(&format!("DELETE FROM {table} WHERE id IN ({ids}) AND CONCAT(version,id) IN ({versions})"))
    }

    /// Makes a write return a row if it has changed one.
    fn write(&self, statement: &str) -> Request {
        if self.dialect.is_postgres {
            // A server that has accepted the write isn't read-only.
            Request::query(format!("{statement} RETURNING written::text,'off'::text"))
        } else {
            // `read_only` doesn't stop an administrator's write, so the state is needed here too.
            Request::query(format!("{} FROM DUAL WHERE ROW_COUNT()>0", self.dialect.status())).after(statement)
        }
    }

    /// Returns an expression that is 1 if a commit survives a crash of the server's machine.
    pub(super) fn is_durable(&self) -> String {
        if self.dialect.is_postgres {
            format!(
                "(pg_catalog.current_setting('fsync')='on' AND NOT EXISTS (SELECT FROM pg_catalog.pg_class \
                 WHERE oid=pg_catalog.to_regclass('{}') AND relpersistence<>'p'))::int4",
                self.table.replace('\'', "''")
            )
        } else {
            "@@innodb_flush_log_at_trx_commit IN (1,3) AND (NOT @@log_bin OR @@sync_binlog=1)".to_owned()
        }
    }

    /// Returns an expression for the server's estimate of the number of rows. Counting them would take too long.
    pub(super) fn estimated_rows(&self) -> String {
        if self.dialect.is_postgres {
            let table = self.table.replace('\'', "''");
            return format!(
                "SELECT reltuples::int8 FROM pg_catalog.pg_class WHERE oid=pg_catalog.to_regclass('{table}')"
            );
        }
        // MySQL answers for `information_schema.tables` from a cache that lasts a day.
        format!("(SELECT SUM(table_rows) FROM information_schema.partitions WHERE {})", self.in_mysql_catalog())
    }

    /// Returns the condition for this table's rows in MySQL's `information_schema`.
    pub(super) fn in_mysql_catalog(&self) -> String {
        // These names have no quotes and backslashes.
        let mut parts = self.table.rsplit('.').map(|part| format!("'{}'", part.trim_matches('`')));
        let name = parts.next().unwrap_or_default();
        let database = parts.next().unwrap_or_else(|| "DATABASE()".to_owned());
        format!("table_schema={database} AND table_name={name}")
    }

    /// Returns PostgreSQL's expression for whether the user may create the table.
    pub(super) fn may_create(&self) -> String {
        let schema = self.table.rsplit('.').nth(1).map_or_else(|| "current_schema".to_owned(), literal);
        format!(
            "SELECT pg_catalog.has_schema_privilege(oid,'CREATE') FROM pg_catalog.pg_namespace WHERE nspname={schema}"
        )
    }
}

/// Returns PostgreSQL's arrays of the ids, the new versions, and the bodies in hexadecimal.
fn new_columns(rows: &[NewRow<'_>]) -> String {
    let ids = array(rows.iter().map(|row| row.id));
    let versions = array(rows.iter().map(|row| digits(row.version)));
    let bodies = array(rows.iter().map(|row| hex::encode(row.body.as_bytes())));
    format!("{ids},{versions},{bodies}")
}

/// Returns PostgreSQL's expression for the positions in a batch that `query` selects, separated by spaces.
///
/// The reply to a write has nothing longer. The server sends it before the commit once it exceeds 8 kB, and blocks if
/// the client's machine is cut off. All rows of the batch would then stay locked until TCP gives up.
fn positions(query: &str) -> String {
    format!("pg_catalog.array_to_string(ARRAY({query}),' ')")
}

/// Returns PostgreSQL's array of words that need no escaping. It is one literal, so that batches of all sizes share an
/// entry in `pg_stat_statements`.
fn array<W: Borrow<str>>(words: impl Iterator<Item = W>) -> String {
    format!("pg_catalog.string_to_array('{}',' ')", Vec::from_iter(words).join(" "))
}

/// Converts a quoted identifier of PostgreSQL to a string literal.
fn literal(identifier: &str) -> String {
    format!("'{}'", identifier.trim_matches('"').replace('\'', "''"))
}
