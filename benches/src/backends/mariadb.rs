//! MariaDB: the bare statements.

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Opts, OptsBuilder};
use pilotman_testkit::servers::mysql::{Encryption, Flavour, MySql};

use super::{TABLE_INSERT, table_update};
use crate::figure::{BARE, Figure};
use crate::workload::Workload::Pair;
use crate::workload::{Client, Workload};
use crate::{Options, Result};

/// The lock table needs durable commits, which the test kit turns off.
pub(crate) const DURABLE: [&str; 2] = ["--innodb-flush-log-at-trx-commit=1", "--innodb-flush-method=fsync"];

pub(crate) fn start(arguments: &[&str]) -> Result<MySql> {
    // If the server offered TLS, pilotman would use it and the bare client wouldn't.
    Ok(MySql::start_with(Flavour::MariaDb, Encryption::Off, arguments)?)
}

async fn connect(server: &MySql) -> Result<Conn> {
    Ok(Conn::new(OptsBuilder::from_opts(Opts::from_url(&server.url())?).prefer_socket(false)).await?)
}

/// A connection, and the key that it locks.
struct Bare(Conn, usize);

impl Client for Bare {
    async fn run(&mut self, work: impl Future<Output = ()> + Send) -> Result<()> {
        self.0.query_drop(format!("SELECT GET_LOCK('bare:{}',1000)", self.1)).await?;
        work.await;
        Ok(self.0.query_drop(format!("SELECT RELEASE_LOCK('bare:{}')", self.1)).await?)
    }
}

pub(crate) async fn named(options: Options, workload: Workload) -> Result<Vec<Figure>> {
    let server = start(&[])?;
    let mut comparison = workload.compare(&server.url()).await?;
    let mut bare = Vec::new();
    for key in workload.keys() {
        bare.push(Bare(connect(&server).await?, key));
    }
    workload.add(&mut comparison, BARE, bare);
    comparison.run(options).await
}

/// A connection, and the version of its row.
struct BareTable(Conn, u64);

impl BareTable {
    async fn write(&mut self) -> Result<()> {
        self.0.query_drop(table_update(self.1)).await?;
        self.1 += 1;
        if self.0.affected_rows() == 1 { Ok(()) } else { Err("the bare write changed no row".into()) }
    }
}

impl Client for BareTable {
    async fn run(&mut self, work: impl Future<Output = ()> + Send) -> Result<()> {
        self.write().await?;
        work.await;
        self.write().await
    }
}

pub(crate) async fn table(options: Options) -> Result<Vec<Figure>> {
    let server = start(&DURABLE)?;
    let mut comparison = Pair.compare(&format!("{}?scope=lease", server.url())).await?;
    let mut connection = connect(&server).await?;
    let columns = "id VARBINARY(255) PRIMARY KEY, version VARBINARY(32), written BIGINT, body MEDIUMBLOB";
    connection.query_drop(format!("CREATE TABLE bare ({columns}) ENGINE=InnoDB")).await?;
    connection.query_drop(TABLE_INSERT).await?;
    Pair.add(&mut comparison, BARE, vec![BareTable(connection, 0)]);
    comparison.run(options).await
}
