//! PostgreSQL and MariaDB: the bare statements, `pilotman` and `sqlx`.

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Opts, OptsBuilder};
use pilotman_testkit::servers::mysql::{Encryption, Flavour, MySql};
use pilotman_testkit::servers::postgres::Postgres;
use sqlx::postgres::{PgAdvisoryLock, PgPool, PgPoolOptions};
use tokio_postgres::NoTls;

use crate::report::{BARE, Goal, Kind, PILOTMAN, Row};
use crate::workload::{CONTENDERS, Client, Pilotman, contend, latency, throughput};
use crate::{CONTENDED_ROUNDS, ROUNDS, Result};

const LATENCY_GOAL: Goal = Goal::MultipleOrMicros(1.35, 40.0);

/// A connection, and the key that it locks.
struct BarePostgres(tokio_postgres::Client, usize);

impl Client for BarePostgres {
    async fn run(&mut self, work: impl Future<Output = ()> + Send) -> Result<()> {
        self.0.simple_query(&format!("select pg_advisory_lock({})", self.1)).await?;
        work.await;
        self.0.simple_query(&format!("select pg_advisory_unlock({})", self.1)).await?;
        Ok(())
    }
}

struct Sqlx(PgPool, PgAdvisoryLock);

impl Client for Sqlx {
    async fn run(&mut self, work: impl Future<Output = ()> + Send) -> Result<()> {
        let guard = self.1.acquire(self.0.acquire().await?).await?;
        work.await;
        guard.release_now().await?;
        Ok(())
    }
}

impl Client for Conn {
    async fn run(&mut self, work: impl Future<Output = ()> + Send) -> Result<()> {
        self.query_drop("SELECT GET_LOCK('bare',1000)").await?;
        work.await;
        Ok(self.query_drop("SELECT RELEASE_LOCK('bare')").await?)
    }
}

pub(crate) async fn postgres() -> Result<[Row; 3]> {
    let server = Postgres::start(&["max_connections=200"])?;
    let url = server.url();
    let pool = PgPoolOptions::new().max_connections(CONTENDERS as u32).connect(&url).await?;
    let (mut bare, mut ours, mut sqlx) = (Vec::new(), Pilotman::tasks(&url, CONTENDERS).await?, Vec::new());
    for task in 0..CONTENDERS {
        let (client, connection) = tokio_postgres::connect(&url, NoTls).await?;
        tokio::spawn(connection);
        bare.push(BarePostgres(client, task));
        sqlx.push(Sqlx(pool.clone(), PgAdvisoryLock::new(format!("sqlx:{task}"))));
    }

    let mut latency_row = Row::new(Kind::Latency, "PostgreSQL", LATENCY_GOAL);
    for _ in 0..ROUNDS {
        latency_row.add(BARE, latency(&mut bare[0]).await?);
        latency_row.add(PILOTMAN, latency(&mut ours[0]).await?);
        latency_row.add("sqlx", latency(&mut sqlx[0]).await?);
    }
    let mut throughput_row = Row::new(Kind::Throughput, "PostgreSQL, 16 tasks", Goal::Share(0.9));
    for _ in 0..ROUNDS {
        throughput_row.add(BARE, throughput(&mut bare).await?);
        throughput_row.add(PILOTMAN, throughput(&mut ours).await?);
        throughput_row.add("sqlx", throughput(&mut sqlx).await?);
    }

    bare.iter_mut().for_each(|client| client.1 = 0);
    sqlx.iter_mut().for_each(|client| client.1 = PgAdvisoryLock::new("sqlx"));
    ours = Pilotman::contenders(&url, CONTENDERS).await?;
    let mut fairness_row = Row::fairness("PostgreSQL");
    for _ in 0..CONTENDED_ROUNDS {
        fairness_row.add(BARE, contend(&mut bare).await?.unfairness);
        fairness_row.add(PILOTMAN, contend(&mut ours).await?.unfairness);
        fairness_row.add("sqlx", contend(&mut sqlx).await?.unfairness);
    }
    Ok([latency_row, throughput_row, fairness_row])
}

pub(crate) async fn mariadb() -> Result<[Row; 2]> {
    // If the server offered TLS, pilotman would use it and the bare client wouldn't.
    let server = MySql::start_with(Flavour::MariaDb, Encryption::Off, &[])?;
    let url = server.url();
    let (mut bare, mut ours) = (Vec::new(), Pilotman::contenders(&url, CONTENDERS).await?);
    for _ in 0..CONTENDERS {
        bare.push(Conn::new(OptsBuilder::from_opts(Opts::from_url(&url)?).prefer_socket(false)).await?);
    }
    let (mut latency_row, mut fairness_row) =
        (Row::new(Kind::Latency, "MariaDB", LATENCY_GOAL), Row::fairness("MariaDB"));
    for _ in 0..ROUNDS {
        latency_row.add(BARE, latency(&mut bare[0]).await?);
        latency_row.add(PILOTMAN, latency(&mut ours[0]).await?);
    }
    for _ in 0..CONTENDED_ROUNDS {
        fairness_row.add(BARE, contend(&mut bare).await?.unfairness);
        fairness_row.add(PILOTMAN, contend(&mut ours).await?.unfairness);
    }
    Ok([latency_row, fairness_row])
}
