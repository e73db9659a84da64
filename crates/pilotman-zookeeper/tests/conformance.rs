//! Runs the conformance suite on one ZooKeeper server. The full tier adds Curator's layout and an ensemble.

mod suite;

use pilotman_zookeeper::Layout;

fn main() -> std::process::ExitCode {
    let full_tier = [
        suite::fixture("zookeeper-curator", "zookeeper", Layout::Curator),
        suite::fixture("zookeeper-ensemble", "zookeeper-ensemble", Layout::DotNet),
    ];
    let full_tier = full_tier.into_iter().flatten().map(|under_test| under_test.async_only().full_tier_only());
    pilotman_conformance::main_all(
        suite::fixture("zookeeper", "zookeeper", Layout::DotNet).into_iter().chain(full_tier),
    )
}
