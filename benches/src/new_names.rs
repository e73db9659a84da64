//! A lock for each invoice on the lock table, against a lease that a program writes for itself. The server commits to disk.

use std::time::Duration;

use pilotman::Locks;
use pilotman_sqlx::postgres::table_backend;
use pilotman_testkit::servers::postgres::Postgres;
use sqlx::postgres::{PgPool, PgPoolOptions};

use crate::backends::postgres::{self, DEFAULTS, LOCK_POOL_SIZE};
use crate::comparison::Comparison;
use crate::figure::{BARE, Figure, PILOTMAN};
use crate::network::{self, Network};
use crate::workload::{Client, Workload};
use crate::{Options, Result};

/// The round trip to a managed database.
const DISTANCE: Duration = Duration::from_millis(1);
/// Makes each commit take 1 ms more, as on such a database's network disk.
const NETWORK_DISK: [&str; 2] = ["commit_delay=1000", "commit_siblings=0"];

/// A task that never locks the same name twice.
struct NewNames<L> {
    locks: L,
    task: usize,
    turn: u64,
}

impl<L: Clone> NewNames<L> {
    fn tasks(workload: Workload, locks: &L) -> Vec<Self> {
        workload.keys().into_iter().map(|task| Self { locks: locks.clone(), task, turn: 0 }).collect()
    }

    fn next_name(&mut self) -> String {
        self.turn += 1;
        format!("invoice:{}:{}", self.task, self.turn)
    }
}

impl Client for NewNames<Locks> {
    async fn run(&mut self, work: impl Future<Output = ()> + Send) -> Result<()> {
        let name = self.next_name();
        let guard = self.locks.mutex(name).acquire().await?;
        work.await;
        Ok(guard.finish().await?)
    }
}

const CREATE_BARE_TABLE: &str = "create table bare (name text primary key, owner int8, expires timestamptz)";
const UPSERT: &str = "insert into bare values ($1,$2,now()+'30 s') on conflict (name) \
                      do update set owner=excluded.owner,expires=excluded.expires where bare.expires<now()";
const DELETE: &str = "delete from bare where name=$1 and owner=$2";

/// The lease that programs write for themselves. sqlx prepares both statements.
impl Client for NewNames<PgPool> {
    async fn run(&mut self, work: impl Future<Output = ()> + Send) -> Result<()> {
        let name = self.next_name();
        let owner = i64::try_from(self.task)?;
        let taken = sqlx::query(UPSERT).bind(&name).bind(owner).execute(&self.locks).await?;
        if taken.rows_affected() != 1 {
            return Err(format!("{name} was refused").into());
        }
        work.await;
        sqlx::query(DELETE).bind(&name).bind(owner).execute(&self.locks).await?;
        Ok(())
    }
}

pub(crate) async fn near(options: Options, tasks: usize) -> Result<Vec<Figure>> {
    let server = Postgres::start(&DEFAULTS)?;
    compare(options, Workload::Tasks(tasks), &server.url()).await
}

pub(crate) async fn far(options: Options, tasks: usize) -> Result<Vec<Figure>> {
    let server = Postgres::start(&[&DEFAULTS[..], &NETWORK_DISK].concat())?;
    let network = Network::new(&network::start_thread()?, Some(DISTANCE)).await?;
    let url = postgres::url_at(&server, network.route(server.port())?);
    compare(options, Workload::Tasks(tasks), &url).await
}

async fn compare(options: Options, workload: Workload, url: &str) -> Result<Vec<Figure>> {
    let lock_pool = PgPoolOptions::new().max_connections(LOCK_POOL_SIZE).connect(url).await?;
    let locks = Locks::builder().use_backend(table_backend(lock_pool)).build()?;
    // The locks use half of their pool.
    let bare_pool = PgPoolOptions::new().max_connections(LOCK_POOL_SIZE / 2).connect(url).await?;
    sqlx::query(CREATE_BARE_TABLE).execute(&bare_pool).await?;

    // A pair takes several commits here, so the usual rounds would be too short.
    let mut comparison = Comparison::new(&[("rate", "/s")], 15, Duration::from_millis(300));
    workload.add(&mut comparison, PILOTMAN, NewNames::tasks(workload, &locks));
    workload.add(&mut comparison, BARE, NewNames::tasks(workload, &bare_pool));
    comparison.run(options).await
}
