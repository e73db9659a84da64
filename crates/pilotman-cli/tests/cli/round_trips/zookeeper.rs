//! The round trips to ZooKeeper.

use pilotman_testkit::servers::shared;

use super::{Bounds, Servers};

#[test]
fn dotnet_layout() {
    let bounds = Bounds { run: 11, job: 19, all: 265 };
    Servers::at(shared("zookeeper").unwrap().url()).assert_round_trips(bounds, bounds);
}
