//! Connects pilotman to the benchmark servers.

use pilotman_bench::Failure;
use pilotman_core::Locks;
use pilotman_redis::{RedisNode, Redlock, RedlockBackend};

/// Creates a `Locks` with its own connections, and checks the quorum.
pub(crate) async fn locks(ports: &[u16]) -> Result<Locks, Failure> {
    let nodes: Vec<RedisNode> =
        ports.iter().map(|port| RedisNode::endpoint(format!("127.0.0.1:{port}"))).collect::<Result<_, _>>()?;
    let locks = Locks::new(RedlockBackend::new(Redlock::new(nodes))?);
    locks.check().await?;
    Ok(locks)
}
