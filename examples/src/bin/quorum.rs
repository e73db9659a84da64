//! Holds a lock on five Redis servers while two of them are killed.
//!
//! Run `cargo example quorum`, which starts its own servers. It shows that the lock is still held after two nodes have
//! died, that others can acquire it after the release, and what happens when a third node dies.

use std::time::Duration;

use pilotman::Locks;
use pilotman_testkit::servers::redis::Node;
use tokio::time;

#[tokio::main]
async fn main() -> Result<(), examples::Error> {
    let mut nodes = (0..5).map(|_| Node::start(&[])).collect::<Result<Vec<_>, _>>()?;
    let hosts: Vec<String> = nodes.iter().map(|node| format!("127.0.0.1:{}", node.port())).collect();
    let locks = Locks::connect(&format!("redlock://{}", hosts.join(","))).await?;
    let lease = Duration::from_secs(3);
    let mutex = locks.mutex("nightly").lease(lease);

    let guard = mutex.acquire().await?;
    println!("the lock is held on {} of 5 nodes", guard.votes().map_or(0, |votes| votes.granted()));
    nodes[0].kill()?;
    nodes[1].kill()?;
    println!("killed two nodes");
    time::sleep(2 * lease).await;
    guard.ensure_held()?;
    println!("two leases later, the lock is still held");
    guard.release().await?;

    mutex.acquire().await?.release().await?;
    println!("three nodes are enough to acquire it again");
    nodes[2].kill()?;
    println!("killed a third node");
    match mutex.acquire().await {
        Ok(_) => println!("this can't happen"),
        Err(error) => println!("{:?}: {error}", error.kind()),
    }
    Ok(())
}
