//! Runs the conformance suite on each topology. The single-node and three-node quorum topologies run in both test
//! tiers, the others only in the full tier. The .NET layouts also run the basic cases in the quick tier: see
//! `.cargo/config.toml`.

mod existing;
mod quorum;
mod suite;

use std::path::Path;
use std::time::Duration;

use pilotman_conformance::UnderTest;
use pilotman_core::Result;
use pilotman_redis::RedisNode;
use pilotman_testkit::certificates::Certificates;
use pilotman_testkit::servers::redis::{LOCKER, LOCKER_PASSWORD, SERVICE};

fn main() -> std::process::ExitCode {
    let three_nodes =
        quorum::QuorumConfig { name: "", nodes: 3, down: 0, sentinel: false, dotnet_rw: false, node: suite::endpoint };
    let quorum = |name, nodes, down, sentinel| {
        quorum::fixture(quorum::QuorumConfig { name, nodes, down, sentinel, ..three_nodes })
    };
    let both_tiers = [suite::single_node("redis"), quorum("redlock-3", 3, 0, false)];
    let full_tier = [
        suite::single_node("redis-oldest"),
        suite::single_node("redis-newest"),
        suite::single_node("valkey-newest"),
        suite::server("redis-tls", tls),
        // A replica has to acknowledge each write.
        suite::server("redis-sentinel", |location| {
            Ok(RedisNode::sentinel(location.addresses(), SERVICE)?.wait_replicas(1, Duration::from_secs(1)))
        }),
        suite::server("redis-cluster", |location| RedisNode::cluster(location.addresses())),
        quorum("redlock-5-down-0", 5, 0, false),
        quorum("redlock-5-down-1", 5, 1, false),
        quorum("redlock-5-down-2", 5, 2, false),
        quorum("redlock-sentinel", 3, 0, true),
        quorum::fixture(quorum::QuorumConfig { name: "redlock-dotnet", dotnet_rw: true, ..three_nodes }),
        suite::single_node_with("redis-dotnet", "redis", |port| {
            suite::endpoint(port).dotnet_rw(true).dotnet_semaphore(true)
        }),
        suite::single_node_with("redis-manager", "redis", existing::manager),
        suite::single_node_with("redis-multiplexed", "redis", existing::multiplexed),
        quorum::fixture(quorum::QuorumConfig { name: "redlock-manager", node: existing::manager, ..three_nodes }),
    ];
    let full_tier = full_tier.into_iter().flatten().map(|under_test| under_test.async_only().full_tier_only());
    pilotman_conformance::main_all(both_tiers.into_iter().flatten().chain(full_tier).collect::<Vec<UnderTest>>())
}

fn tls(location: &suite::ServerLocation) -> Result<RedisNode> {
    let certificates = Certificates::of(Path::new(&location.directory));
    // The suite reads the backend's capabilities before these files exist.
    let read = |file: &Path| std::fs::read(file).unwrap_or_default();
    Ok(RedisNode::endpoint(&location.addresses()[0])?
        .username(LOCKER)
        .password(LOCKER_PASSWORD)
        .ca(read(&certificates.ca))
        .client_certificate(read(&certificates.client), read(&certificates.client_key)))
}
