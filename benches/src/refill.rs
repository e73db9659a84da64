//! A cached value has expired, and the requests of all replicas miss it at once.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use pilotman::{Error, Locks, Mutex};
use pilotman_testkit::servers::postgres::Postgres;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::backends::{postgres, redis};
use crate::comparison::Length;
use crate::figure::{Figure, PILOTMAN};
use crate::network::{self, Network};
use crate::{Options, Result};

/// Each replica is a client with its own connections and lock queues.
const REPLICAS: usize = 12;
const CALLERS_PER_REPLICA: usize = 50;
/// To the lock server, and to the cache.
const ROUND_TRIP: Duration = Duration::from_millis(20);
const REFILL_TIME: Duration = Duration::from_millis(500);
/// Long enough that no caller of the double check times out.
const LIMIT: Duration = Duration::from_secs(300);
const ROUNDS: usize = 6;

#[derive(Clone, Copy)]
enum Method {
    GetOrFill,
    /// Looks up the value, takes the lock, and looks again.
    DoubleCheck,
}

/// The value is the number of finished refills, and is missing while that is zero.
#[derive(Default)]
struct Cache(AtomicUsize);

impl Cache {
    async fn look_up(&self) -> pilotman::Result<Option<usize>> {
        sleep(ROUND_TRIP / 2).await;
        let refills = self.0.load(Ordering::SeqCst);
        sleep(ROUND_TRIP / 2).await;
        Ok((refills > 0).then_some(refills))
    }

    async fn refill(&self) -> pilotman::Result<usize> {
        sleep(REFILL_TIME).await;
        Ok(self.0.fetch_add(1, Ordering::SeqCst) + 1)
    }

    async fn get(&self, mutex: &Mutex, method: Method) -> pilotman::Result<usize> {
        match method {
            Method::GetOrFill => mutex.get_or_fill(LIMIT, || self.look_up(), |_| self.refill()).await?,
            Method::DoubleCheck => {
                if let Some(value) = self.look_up().await? {
                    return Ok(value);
                }
                let check_again = async |_| match self.look_up().await? {
                    Some(value) => Ok::<_, Error>(value),
                    None => self.refill().await,
                };
                mutex.acquire_timeout(LIMIT).await?.run(check_again).await?
            }
        }
    }
}

pub(crate) async fn on_redis(options: Options) -> Result<Vec<Figure>> {
    let nodes = redis::start(1)?;
    compare(options, &redis::url_at(&[route(nodes[0].port()).await?])).await
}

pub(crate) async fn on_postgres(options: Options, query: &str) -> Result<Vec<Figure>> {
    let server = Postgres::start(&postgres::DEFAULTS)?;
    compare(options, &(postgres::url_at(&server, route(server.port()).await?) + query)).await
}

async fn route(port: u16) -> Result<u16> {
    Network::new(&network::start_thread()?, Some(ROUND_TRIP)).await?.route(port)
}

async fn compare(options: Options, url: &str) -> Result<Vec<Figure>> {
    let replicas = (0..REPLICAS).map(|_| Locks::open(url)).collect::<pilotman::Result<Vec<_>>>()?;
    for locks in &replicas {
        locks.mutex("warm-up").run(async |_| ()).await?;
    }
    let rounds = if matches!(options.length, Length::Short) { ROUNDS / 3 } else { ROUNDS };
    let (mut ours, mut double_check) = (Vec::new(), Vec::new());
    for round in 0..rounds {
        ours.push(last_answer(&replicas, &format!("fill:{round}"), Method::GetOrFill).await?);
        double_check.push(last_answer(&replicas, &format!("check:{round}"), Method::DoubleCheck).await?);
    }
    for locks in &replicas {
        locks.close().await;
    }
    Ok(vec![Figure::new(("time", "ms"), &[(PILOTMAN, ours), ("double-check", double_check)])])
}

/// Returns the milliseconds until all callers have the value.
async fn last_answer(replicas: &[Locks], name: &str, method: Method) -> Result<f64> {
    let cache = Arc::<Cache>::default();
    let start = Instant::now();
    let mut callers = JoinSet::new();
    for locks in replicas.iter().cycle().take(REPLICAS * CALLERS_PER_REPLICA) {
        let (cache, mutex) = (cache.clone(), locks.mutex(name));
        callers.spawn(async move { cache.get(&mutex, method).await });
    }
    while let Some(answer) = callers.join_next().await {
        if answer?? != 1 {
            return Err("the value was refilled more than once".into());
        }
    }
    Ok(start.elapsed().as_secs_f64() * 1000.0)
}
