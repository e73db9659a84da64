//! One task takes one lock after another, as a request handler does: across a network, or without awaiting the release.

use std::time::Duration;

use pilotman::Locks;
use rslock::LockManager;
use sqlx::postgres::{PgAdvisoryLock, PgPool};

use crate::backends::postgres::{self, Sqlx};
use crate::backends::redis::{self, Rslock};
use crate::figure::{Figure, PILOTMAN};
use crate::network::{self, FAR, Network};
use crate::workload::Client;
use crate::workload::Workload::Pair;
use crate::{Options, Result};

/// With a single name, each acquire would wait for the release before it.
const NAMES: usize = 16;

/// Leaves the release to the background.
struct DropsGuard(Locks, String);

impl Client for DropsGuard {
    async fn run(&mut self, work: impl Future<Output = ()> + Send) -> Result<()> {
        let _guard = self.0.mutex(&self.1).acquire().await?;
        work.await;
        Ok(())
    }
}

/// Uses the clients of several locks in turn.
struct Rotation<C> {
    clients: Vec<C>,
    turn: usize,
}

impl<C> Rotation<C> {
    fn new(client: impl Fn(usize) -> C) -> Self {
        Self { clients: (0..NAMES).map(client).collect(), turn: 0 }
    }
}

impl<C: Client> Client for Rotation<C> {
    async fn run(&mut self, work: impl Future<Output = ()> + Send) -> Result<()> {
        self.turn = (self.turn + 1) % NAMES;
        self.clients[self.turn].run(work).await
    }
}

/// Returns the port at which a server has this round trip.
async fn route(port: u16, round_trip: Option<Duration>) -> Result<u16> {
    Network::new(&network::start_thread()?, round_trip).await?.route(port)
}

pub(crate) async fn far_redis(options: Options) -> Result<Vec<Figure>> {
    let nodes = redis::start(1)?;
    let url = format!("redis://127.0.0.1:{}", route(nodes[0].port(), Some(FAR)).await?);
    let mut comparison = Pair.compare(&url).await?;
    Pair.add(&mut comparison, "rslock", vec![Rslock(LockManager::new(vec![url]), "rslock:0".to_owned())]);
    comparison.run(options).await
}

pub(crate) async fn far_postgres(options: Options) -> Result<Vec<Figure>> {
    let server = postgres::start()?;
    let url = postgres::url_at(&server, route(server.port(), Some(FAR)).await?);
    let mut comparison = Pair.compare(&url).await?;
    Pair.add(&mut comparison, "sqlx", vec![Sqlx(PgPool::connect(&url).await?, PgAdvisoryLock::new("sqlx:0"))]);
    comparison.run(options).await
}

/// rslock awaits its release, because dropping its guard would leave the lock held.
pub(crate) async fn dropped_guard(options: Options, round_trip: Option<Duration>) -> Result<Vec<Figure>> {
    let nodes = redis::start(1)?;
    let url = format!("redis://127.0.0.1:{}", route(nodes[0].port(), round_trip).await?);
    let locks = Locks::connect(&url).await?;
    let manager = LockManager::new(vec![url]);
    let mut comparison = Pair.comparison();
    Pair.add(&mut comparison, PILOTMAN, vec![Rotation::new(|key| DropsGuard(locks.clone(), format!("invoice:{key}")))]);
    Pair.add(&mut comparison, "rslock", vec![Rotation::new(|key| Rslock(manager.clone(), format!("rslock:{key}")))]);
    comparison.run(options).await
}
