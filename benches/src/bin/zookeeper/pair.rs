//! Compares an uncontended acquire and release (a *pair*) with a sequence of bare requests: create, list, delete.

use std::time::{Duration, Instant};

use pilotman_bench::{Failure, figure, median};
use pilotman_core::{Locks, Release};
use pilotman_zookeeper::zookeeper_client::{Acls, Client, CreateMode};
use pilotman_zookeeper::{ZooKeeper, ZooKeeperBackend};

/// How many times pilotman and the baseline each run, in alternation.
const RUNS: usize = 5;
const SESSION_TIMEOUT: Duration = Duration::from_secs(30);
const BASELINE_PATH: &str = "/bare";

pub(crate) async fn measure(address: &str, pairs: usize) -> Result<(), Failure> {
    let client = connect(address).await?;
    client.create(BASELINE_PATH, b"", &CreateMode::Persistent.with_acls(Acls::anyone_all())).await?;
    let locks = locks(address)?;
    let (mut bare, mut ours) = (Vec::new(), Vec::new());
    // Warm up, which also creates any missing parent nodes.
    bare_pair(&client).await?;
    our_pair(&locks).await?;
    for _ in 0..RUNS {
        for _ in 0..pairs {
            let start = Instant::now();
            bare_pair(&client).await?;
            bare.push(micros_since(start));
        }
        for _ in 0..pairs {
            let start = Instant::now();
            our_pair(&locks).await?;
            ours.push(micros_since(start));
        }
    }
    locks.close().await;
    figure("pair", median(&ours) / median(&bare), "×");
    figure("pair-pilotman", median(&ours), "µs");
    figure("pair-bare", median(&bare), "µs");
    Ok(())
}

pub(crate) async fn connect(address: &str) -> Result<Client, Failure> {
    Ok(Client::connector().with_session_timeout(SESSION_TIMEOUT).connect(address).await?)
}

pub(crate) fn locks(address: &str) -> Result<Locks, Failure> {
    Ok(Locks::new(ZooKeeperBackend::new(ZooKeeper::host(address)?.session_timeout(SESSION_TIMEOUT))?))
}

async fn bare_pair(client: &Client) -> Result<(), Failure> {
    let prefix = format!("{BASELINE_PATH}/lock-");
    let (_, number) =
        client.create(&prefix, b"", &CreateMode::EphemeralSequential.with_acls(Acls::anyone_all())).await?;
    let children = client.list_children(BASELINE_PATH).await?;
    if children.len() != 1 {
        return Err("the baseline's node is already in use".into());
    }
    Ok(client.delete(&format!("{prefix}{number}"), None).await?)
}

async fn our_pair(locks: &Locks) -> Result<(), Failure> {
    match locks.mutex("ours").acquire().await?.release().await? {
        Release::Released => Ok(()),
        Release::AlreadyLost(reason) => Err(format!("the lock was lost: {reason:?}").into()),
    }
}

fn micros_since(start: Instant) -> f64 {
    start.elapsed().as_secs_f64() * 1e6
}
