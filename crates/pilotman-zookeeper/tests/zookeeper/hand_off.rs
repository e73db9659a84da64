//! Tests that the cost of a hand-off doesn't grow with the number of waiters.

use std::time::Duration;

use pilotman_testkit::servers::zookeeper::ZooKeeper as Server;

use crate::common::{client, locks_with, options, wait_for_grant, wait_for_queue, waiter};

/// The packet budget for one hand-off: a deletion, two reads, and some slack.
const PACKETS_PER_HAND_OFF: u64 = 6;
/// An allowance for the heartbeats of all sessions.
const HEARTBEAT_PACKETS: u64 = 150;

/// Hands a lock from each session to the next, and counts the packets that the server receives.
async fn count_packets(server: &Server, sessions: usize) -> u64 {
    let client = client(server.port()).await;
    let name = format!("of-{sessions}");
    let path = format!("/{name}");
    let contenders: Vec<_> =
        (0..sessions).map(|_| locks_with(options(server.port()).session_timeout(Duration::from_secs(60)))).collect();
    let mut guard = contenders[0].mutex(&name).acquire().await.unwrap();
    let mut waits = Vec::new();
    for (index, locks) in contenders.iter().enumerate().skip(1) {
        waits.push(waiter(&locks.mutex(&name)));
        wait_for_queue(&client, &path, index + 1).await;
    }
    let before = server.received().unwrap();
    for next in waits {
        let token = guard.token().unwrap();
        guard.release().await.unwrap();
        guard = wait_for_grant(next).await.0;
        assert!(guard.token().unwrap() > token);
    }
    let after = server.received().unwrap();
    guard.release().await.unwrap();
    after - before
}

#[tokio::test(flavor = "multi_thread")]
async fn hand_off_cost_is_independent_of_waiters() {
    let server = Server::start(&[]).unwrap();
    for sessions in [3, 40] {
        let packets = count_packets(&server, sessions).await;
        let hand_offs = sessions as u64 - 1;
        println!("{hand_offs} hand-offs: {packets} packets");
        // If each release woke all waiters, 40 sessions would send about 40 * 40 / 2 more packets.
        assert!(
            packets <= hand_offs * PACKETS_PER_HAND_OFF + HEARTBEAT_PACKETS,
            "{hand_offs} hand-offs took {packets} packets"
        );
    }
}
