//! The round trips to ZooKeeper.

use pilotman_testkit::servers::shared;

use super::{Bounds, Servers};
use crate::common::with_option;

/// Connect; try to create the holder's node; create the lock's node and the holder's; check that the holder's node is
/// still ours; look for the other kind of lock; delete both; end the session. A job adds a read and two writes, and
/// `--all` a second pair of creations.
const MISSING_NODES: Bounds = Bounds { run: 7, job: 10, all: 9 };

#[test]
fn dotnet_layout_in_real_time() {
    // The release deletes the lock's node, so a used name costs as much as a new one.
    Servers::at(shared("zookeeper").unwrap().url()).assert_round_trips(MISSING_NODES, MISSING_NODES);
}

#[test]
fn curator_layout_in_real_time() {
    // The server deletes the node of a used name at a time of its choice.
    let url = with_option(shared("zookeeper").unwrap().url(), "layout=curator");
    Servers::at(&url).assert_round_trips(MISSING_NODES, MISSING_NODES);
}
