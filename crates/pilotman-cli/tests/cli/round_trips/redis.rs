//! The round trips to Redis and to a quorum.

use pilotman_testkit::servers::redis::Node;

use super::{Bounds, Servers};

#[test]
fn one_server_in_real_time() {
    let node = Node::start(&[]).unwrap();
    // The login, the setup, the acquire, the check of the other kind of lock, and the release. The driver sends nothing
    // before the login's answer, and commands behind a failed login or `SELECT` would run as another user or in another
    // database.
    // A job adds three steps that each need the one before: it reads its last run while it holds the lock, records its
    // start before the command runs, and records its end. The release can't share that round trip: a write that fails is
    // repeated under the lock, or else a waiter with `retry_failed` would run a successful job again.
    let bounds = Bounds { run: 5, job: 8, all: 8 };
    Servers::at(&format!("redis://127.0.0.1:{}", node.port())).assert_round_trips(bounds, bounds);
}

#[test]
fn quorum_in_real_time() {
    let nodes: Vec<_> = (0..3).map(|_| Node::start(&[]).unwrap()).collect();
    let servers = Servers::new(&nodes.iter().map(Node::port).collect::<Vec<_>>(), |ports| {
        let hosts: Vec<_> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        format!("redlock://{}?quorum-name=trips", hosts.join(","))
    });
    // Before a node votes, it also passes the checks for duplicates, its membership and its clock.
    let bounds = Bounds { run: 9, job: 12, all: 12 };
    servers.assert_round_trips(bounds, bounds);
}
