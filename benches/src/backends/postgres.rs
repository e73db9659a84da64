//! PostgreSQL: the bare statements and sqlx.

use pilotman_testkit::servers::postgres::Postgres;
use sqlx::postgres::{PgAdvisoryLock, PgPool, PgPoolOptions};
use tokio_postgres::{NoTls, SimpleQueryMessage};

use super::{TABLE_INSERT, table_update};
use crate::figure::{BARE, Figure};
use crate::workload::Workload::Pair;
use crate::workload::{Client, Workload};
use crate::{Options, Result};

/// The server's own defaults, which the test kit changes.
pub(crate) const DEFAULTS: [&str; 4] =
    ["fsync=on", "full_page_writes=on", "max_connections=100", "shared_buffers=128MB"];

/// The size of the pool for locks that the guides print.
pub(crate) const LOCK_POOL_SIZE: u32 = 8;

pub(crate) fn start() -> Result<Postgres> {
    Ok(Postgres::start(&["max_connections=200"])?)
}

/// Returns the server's URL with the port of a relay.
pub(crate) fn url_at(server: &Postgres, port: u16) -> String {
    server.url().replace(&format!(":{}/", server.port()), &format!(":{port}/"))
}

pub(crate) async fn connect(url: &str) -> Result<tokio_postgres::Client> {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

/// A connection, and the key that it locks.
struct Bare(tokio_postgres::Client, usize);

impl Client for Bare {
    async fn run(&mut self, work: impl Future<Output = ()> + Send) -> Result<()> {
        self.0.simple_query(&format!("select pg_advisory_lock({})", self.1)).await?;
        work.await;
        self.0.simple_query(&format!("select pg_advisory_unlock({})", self.1)).await?;
        Ok(())
    }
}

pub(crate) struct Sqlx(pub(crate) PgPool, pub(crate) PgAdvisoryLock);

impl Client for Sqlx {
    async fn run(&mut self, work: impl Future<Output = ()> + Send) -> Result<()> {
        let guard = self.1.acquire(self.0.acquire().await?).await?;
        work.await;
        guard.release_now().await?;
        Ok(())
    }
}

pub(crate) async fn advisory(options: Options, workload: Workload) -> Result<Vec<Figure>> {
    let server = start()?;
    let url = server.url();
    let mut comparison = workload.compare(&url).await?;
    let pool = PgPoolOptions::new().max_connections(16).connect(&url).await?;
    let (mut bare, mut sqlx) = (Vec::new(), Vec::new());
    for key in workload.keys() {
        bare.push(Bare(connect(&url).await?, key));
        sqlx.push(Sqlx(pool.clone(), PgAdvisoryLock::new(format!("sqlx:{key}"))));
    }
    workload.add(&mut comparison, BARE, bare);
    workload.add(&mut comparison, "sqlx", sqlx);
    comparison.run(options).await
}

/// A connection, and the version of its row.
struct BareTable(tokio_postgres::Client, u64);

impl BareTable {
    async fn write(&mut self) -> Result<()> {
        let reply = self.0.simple_query(&table_update(self.1)).await?;
        self.1 += 1;
        match reply.last() {
            Some(SimpleQueryMessage::CommandComplete(1)) => Ok(()),
            _ => Err("the bare write changed no row".into()),
        }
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
    // The lock table needs durable commits, which the test kit turns off.
    let server = Postgres::start(&["fsync=on"])?;
    let mut comparison = Pair.compare(&format!("{}?scope=lease", server.url())).await?;
    let client = connect(&server.url()).await?;
    let create = "CREATE TABLE bare (id text COLLATE \"C\" PRIMARY KEY, version text, written bigint, body bytea)";
    client.batch_execute(&format!("{create};{TABLE_INSERT}")).await?;
    Pair.add(&mut comparison, BARE, vec![BareTable(client, 0)]);
    comparison.run(options).await
}
