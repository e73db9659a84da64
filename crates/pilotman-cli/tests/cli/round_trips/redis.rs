//! The round trips to Redis and to a quorum.

use pilotman_testkit::servers::redis::Node;

use super::{Bounds, Servers};

#[test]
fn one_server() {
    let node = Node::start(&[]).unwrap();
    let bounds = Bounds { run: 6, job: 9, all: 55 };
    Servers::at(&format!("redis://127.0.0.1:{}", node.port())).assert_round_trips(bounds, bounds);
}

#[test]
fn quorum() {
    let nodes: Vec<_> = (0..3).map(|_| Node::start(&[]).unwrap()).collect();
    let servers = Servers::new(&nodes.iter().map(Node::port).collect::<Vec<_>>(), |ports| {
        let hosts: Vec<_> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        format!("redlock://{}?quorum-name=trips", hosts.join(","))
    });
    let bounds = Bounds { run: 10, job: 13, all: 62 };
    servers.assert_round_trips(bounds, bounds);
}
