//! Nodes on the connections of a program, for the conformance suite.

use std::sync::LazyLock;

use pilotman_redis::RedisNode;
use redis::aio::{ConnectionManager, ConnectionManagerConfig};
use redis::{AsyncConnectionConfig, Client};
use tokio::runtime::{Builder, Runtime};

/// The program's runtime, which drives the connections.
static RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime"));

fn client(port: u16, protocol: &str) -> Client {
    Client::open(format!("redis://127.0.0.1:{port}?protocol={protocol}")).expect("a valid URL")
}

/// Returns a node on a RESP2 `ConnectionManager`. The driver's default timeouts are too short for a busy machine.
pub(crate) fn manager(port: u16) -> RedisNode {
    let _entered = RUNTIME.enter();
    let config = ConnectionManagerConfig::new().set_connection_timeout(None).set_response_timeout(None);
    RedisNode::connection(ConnectionManager::new_lazy_with_config(client(port, "resp2"), config).expect("a manager"))
}

/// Returns a node on a RESP3 `MultiplexedConnection`, which is opened on first use.
pub(crate) fn multiplexed(port: u16) -> RedisNode {
    let _entered = RUNTIME.enter();
    RedisNode::connection_from(move || async move {
        let config = AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(None);
        client(port, "resp3").get_multiplexed_async_connection_with_config(&config).await
    })
}
