//! PostgreSQL and MariaDB. Each entry of a dump is a statement.

use std::process::Command;
use std::time::SystemTime;

use pilotman::mysql::mysql_async::prelude::Queryable;
use pilotman::mysql::mysql_async::{Conn, Row};
use pilotman_testkit::servers::{mysql, postgres};
use serde_json::Value;

use super::{Place, block_on, output_of, text};

/// Returns the statements of a dump, followed by one that makes the rows of a lock table new.
fn statements(entries: &[Value]) -> Vec<String> {
    let mut statements = Vec::from_iter(entries.iter().map(|entry| text(entry).to_owned()));
    if statements.iter().any(|statement| statement.contains("pilotman_lock")) {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_micros();
        statements.push(format!("UPDATE pilotman_lock SET written = {now}"));
    }
    statements
}

pub(crate) struct Postgres {
    server: postgres::Postgres,
    is_table: bool,
}

impl Postgres {
    pub(crate) fn sessions() -> Self {
        Self { server: postgres::Postgres::start(&[]).unwrap(), is_table: false }
    }

    pub(crate) fn table() -> Self {
        Self { is_table: true, ..Self::sessions() }
    }
}

impl Place for Postgres {
    fn url(&self) -> String {
        self.server.url() + if self.is_table { "?scope=lease" } else { "" }
    }

    fn dump(&self) -> Vec<Value> {
        let mut dump = Command::new("pg_dump");
        dump.args(["--inserts", "--no-owner", "--table=pilotman*", &self.server.url()]);
        // The records of a lock table are then readable.
        let script = output_of(dump.env("PGOPTIONS", "-c bytea_output=escape"));
        let is_data = |line: &&str| {
            !["--", "\\", "SET ", "SELECT pg_catalog.set_config"].iter().any(|start| line.starts_with(start))
        };
        let script = Vec::from_iter(script.lines().filter(is_data)).join("\n") + "\n";
        script.split(";\n").map(str::trim).filter(|statement| !statement.is_empty()).map(Value::from).collect()
    }

    fn restore(&mut self, entries: &[Value]) {
        self.server.sql("DROP SCHEMA public CASCADE; CREATE SCHEMA public").unwrap();
        self.server.sql(&(statements(entries).join(";") + ";")).unwrap();
    }

    fn counter(&self, token: u64) -> Option<String> {
        Some(if self.is_table { token.to_string() } else { format!("', {token}, true)") })
    }
}

pub(crate) struct MySql {
    server: mysql::MySql,
    is_table: bool,
}

impl MySql {
    pub(crate) fn sessions() -> Self {
        Self { server: mysql::MySql::start(mysql::Flavour::MariaDb, &[]).unwrap(), is_table: false }
    }

    pub(crate) fn table() -> Self {
        Self { is_table: true, ..Self::sessions() }
    }

    pub(crate) async fn connect(&self) -> Conn {
        Conn::from_url(self.server.url()).await.unwrap()
    }
}

impl Place for MySql {
    fn url(&self) -> String {
        self.server.url() + if self.is_table { "?scope=lease" } else { "" }
    }

    fn dump(&self) -> Vec<Value> {
        block_on(async {
            let (mut connection, mut entries) = (self.connect().await, Vec::new());
            for table in connection.query::<String, _>("SHOW TABLES").await.unwrap() {
                let shown = connection.query_first(format!("SHOW CREATE TABLE {table}")).await.unwrap();
                let (_, definition): (String, String) = shown.unwrap();
                entries.push(definition.into());
                for row in connection.query::<Row, _>(format!("SELECT * FROM {table}")).await.unwrap() {
                    let values = Vec::from_iter(row.unwrap().iter().map(|value| value.as_sql(false)));
                    entries.push(format!("INSERT INTO {table} VALUES ({})", values.join(", ")).into());
                }
            }
            entries
        })
    }

    fn restore(&mut self, entries: &[Value]) {
        self.server.sql(&format!("DROP DATABASE {0}; CREATE DATABASE {0}", mysql::DATABASE)).unwrap();
        block_on(async {
            let mut connection = self.connect().await;
            for statement in statements(entries) {
                connection.query_drop(statement).await.unwrap();
            }
        });
    }

    fn counter(&self, token: u64) -> Option<String> {
        Some(if self.is_table { token.to_string() } else { format!(", '{token}')") })
    }
}
