//! The stand-ins for SQL Server and Oracle Database. They can't show a definition, so a dump has the statement that
//! created it.

use std::cell::RefCell;

use pilotman::mssql::tiberius::{Client, ColumnData, Config, Row};
use pilotman::oracle::oracledb;
use pilotman_testkit_oracle::Sequence;
use pilotman_testkit_oracle::database::Value as OracleValue;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio_util::compat::TokioAsyncWriteCompatExt;

use super::{Place, block_on, text};

const RECORD_COLUMNS: &str = "id, name, token, revision, since, value";

fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

pub(crate) struct MsSql(pilotman_testkit_mssql::StandIn);

impl MsSql {
    pub(crate) fn new() -> Self {
        Self(pilotman_testkit_mssql::StandIn::start().unwrap())
    }

    fn query(&self, sql: &str) -> Vec<Row> {
        block_on(async {
            let stream = TcpStream::connect(self.0.address()).await.unwrap();
            let config = Config::from_ado_string(&self.0.ado()).unwrap();
            let mut client = Client::connect(config, stream.compat_write()).await.unwrap();
            client.simple_query(sql).await.unwrap().into_first_result().await.unwrap()
        })
    }

    fn first_statement_with(&self, words: &str) -> Option<String> {
        self.0.statements().into_iter().map(|statement| statement.text).find(|text| text.starts_with(words))
    }
}

impl Place for MsSql {
    fn url(&self) -> String {
        format!("{}?tls=require", self.0.url())
    }

    fn dump(&self) -> Vec<Value> {
        const SEQUENCE: &str = "dbo.pilotman_fencing_token";
        let last_token: i64 = self.query("SELECT current_value FROM sys.sequences")[0].get(0).unwrap();
        let mut statements = vec![
            self.first_statement_with("CREATE SEQUENCE").unwrap(),
            format!("ALTER SEQUENCE {SEQUENCE} RESTART WITH {last_token}; SELECT NEXT VALUE FOR {SEQUENCE}"),
        ];
        if let Some(definition) = self.first_statement_with("CREATE TABLE") {
            statements.push(definition);
            for row in self.query(&format!("SELECT {RECORD_COLUMNS} FROM pilotman_record")) {
                let literal = |value| match value {
                    ColumnData::String(Some(text)) => format!("N{}", quoted(&text)),
                    ColumnData::I64(Some(number)) => number.to_string(),
                    other => panic!("{other:?} is in no record"),
                };
                let values = Vec::from_iter(row.into_iter().map(literal)).join(", ");
                statements.push(format!("INSERT INTO pilotman_record ({RECORD_COLUMNS}) SELECT {values}"));
            }
        }
        statements.into_iter().map(Value::from).collect()
    }

    fn restore(&mut self, entries: &[Value]) {
        *self = Self::new();
        for entry in entries {
            self.query(text(entry));
        }
    }

    fn counter(&self, token: u64) -> Option<String> {
        Some(format!("RESTART WITH {token};"))
    }
}

pub(crate) struct Oracle(pilotman_testkit_oracle::StandIn);

impl Oracle {
    pub(crate) fn new() -> Self {
        Self(pilotman_testkit_oracle::StandIn::start().unwrap())
    }

    fn dump_records(&self) -> Vec<Value> {
        let Some(rows) = self.0.rows("PILOTMAN.PILOTMAN_RECORD") else { return Vec::new() };
        let statements = RefCell::new(Vec::new());
        self.0.count_statements(|statement| {
            let is_definition = statement.contains("CREATE TABLE");
            statements.borrow_mut().extend(is_definition.then(|| statement.to_owned()));
            is_definition
        });
        let mut statements = statements.into_inner();
        for row in rows {
            let literal = |value: &OracleValue| match value {
                OracleValue::Text(text) => quoted(text),
                OracleValue::Number(number) => number.to_string(),
                OracleValue::Null => "NULL".to_owned(),
            };
            let values = Vec::from_iter(row.iter().map(literal)).join(", ");
            let insert = format!("INSERT INTO pilotman_record ({RECORD_COLUMNS}) SELECT {values} FROM DUAL");
            statements.push(format!("BEGIN {insert}; COMMIT WRITE WAIT; END;"));
        }
        statements.into_iter().map(Value::from).collect()
    }
}

impl Place for Oracle {
    fn url(&self) -> String {
        self.0.url()
    }

    fn dump(&self) -> Vec<Value> {
        let dump_sequence = |(name, Sequence { last, increment, maximum, cycles, is_ordered }): (String, Sequence)| {
            json!({
                "sequence": name, "last": last, "increment": increment, "maximum": maximum.to_string(),
                "cycles": cycles, "is_ordered": is_ordered,
            })
        };
        let mut entries = Vec::new();
        self.0.configure(|catalog| entries.extend(catalog.sequences.clone().into_iter().map(dump_sequence)));
        [entries, self.dump_records()].concat()
    }

    fn restore(&mut self, entries: &[Value]) {
        *self = Self::new();
        let settings = self.0.settings();
        let config = oracledb::Config::default().set_credentials(&settings.user, &settings.password);
        let config = config.set_connect_string(&format!("{}/{}", self.0.address(), settings.service)).unwrap();
        let connection = oracledb::connect(config).unwrap();
        for entry in entries {
            if let Some(statement) = entry.as_str() {
                connection.execute(statement, &[]).unwrap();
                continue;
            }
            let sequence = Sequence {
                last: entry["last"].as_i64().unwrap(),
                increment: entry["increment"].as_i64().unwrap(),
                maximum: text(&entry["maximum"]).parse().unwrap(),
                cycles: entry["cycles"] == true,
                is_ordered: entry["is_ordered"] == true,
            };
            self.0.configure(|catalog| catalog.sequences.insert(text(&entry["sequence"]).to_owned(), sequence));
        }
    }

    fn counter(&self, token: u64) -> Option<String> {
        Some(format!(r#""last":{token},"#))
    }
}
