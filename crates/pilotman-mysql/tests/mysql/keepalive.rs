//! Tests that TCP gives a holder two heartbeats and 10 s, on both ends.

use std::time::Duration;

use pilotman_core::Locks;
use pilotman_core::backend::Severity;
use pilotman_mysql::SessionOptions;
use pilotman_testkit::proxy::Proxy;
use pilotman_testkit::servers::mysql::{Flavour, MySql as Server};

use crate::common::{locks_with, mariadb, options, unique, until};
use crate::doctor::finding;

fn locks_with_heartbeat(port: u16, seconds: u64) -> Locks {
    let mut sessions = SessionOptions::default();
    sessions.heartbeat = Duration::from_secs(seconds);
    locks_with(options(port).sessions(sessions))
}

/// Returns the seconds until the kernel probes a connection to this port.
fn keepalive_timer(port: u16) -> Option<u64> {
    std::fs::read_to_string("/proc/net/tcp").unwrap().lines().find_map(|line| {
        let columns: Vec<_> = line.split_whitespace().collect();
        let ticks = columns[5].strip_prefix("02:").filter(|_| columns[2].ends_with(&format!(":{port:04X}")))?;
        Some(u64::from_str_radix(ticks, 16).unwrap() / 100)
    })
}

#[tokio::test]
async fn client_keepalive_grows_with_the_heartbeat() {
    for (heartbeat, expected) in [(5, 0..=10), (600, 1_100..=1_200), (86_400, 32_600..=32_767)] {
        let own_port = Proxy::in_front_of(mariadb()).unwrap();
        let locks = locks_with_heartbeat(own_port.port(), heartbeat);
        let guard = locks.mutex(unique("keepalive")).acquire().await.unwrap();
        let is_set = async || keepalive_timer(own_port.port()).is_some_and(|seconds| expected.contains(&seconds));
        until("the timer fits the heartbeat", is_set).await;
        guard.finish().await.unwrap();
    }
}

#[tokio::test]
async fn doctor_compares_the_server_keepalive_with_the_heartbeat() {
    let server = Server::start(Flavour::MariaDb, &[]).unwrap();
    let check = async |heartbeat| finding(&locks_with_heartbeat(server.port(), heartbeat), "vanished clients").await;
    assert!(check(30).await.advice.unwrap().contains("two heartbeats plus 10 s, which is 70 s"));

    server.sql("SET GLOBAL tcp_keepalive_time=10, tcp_keepalive_interval=5, tcp_keepalive_probes=3").unwrap();
    assert_eq!(check(7).await.severity, Severity::Fine);
    assert_eq!(check(8).await.severity, Severity::Warning);
}
