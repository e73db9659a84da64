//! Tests that records and `leader()` don't hold each other up.

use std::time::Duration;

use pilotman_core::Name;
use pilotman_core::backend::{RecordKey, RecordKind};
use pilotman_mysql::SessionOptions;
use pilotman_session::record_id;
use pilotman_testkit::proxy::{Proxy, RoundTrips};

use crate::common::{SqlSession, TIMEOUT, locks, locks_with, options, server_ports, unique, with_timeout};

#[tokio::test(flavor = "multi_thread")]
async fn leader_takes_two_round_trips() {
    for port in server_ports() {
        let name = unique("round-trips");
        let _leadership = locks(port).election(&name).campaign("here").await.unwrap();
        let proxy = Proxy::in_front_of(port).unwrap();
        let follower = locks(proxy.port());
        follower.check().await.unwrap();

        let round_trips = RoundTrips::new(Duration::from_millis(20));
        proxy.count_round_trips(&round_trips);
        assert_eq!(follower.election(&name).leader().await.unwrap().unwrap().value(), "here");
        assert_eq!(round_trips.count(), 2);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_of_locked_rows_let_a_job_pass_and_succeed_later() {
    for port in server_ports() {
        let mut operator = SqlSession::user(port).await;
        // MySQL 5.7 has no `NOWAIT`.
        if operator.value("SELECT VERSION()").await.unwrap().starts_with("5.") {
            continue;
        }
        // With this heartbeat, a blocked statement outlasts the test.
        let mut sessions = SessionOptions::default();
        sessions.heartbeat = TIMEOUT * 20;
        let replica = locks_with(options(port).sessions(sessions));

        operator.value("BEGIN").await;
        let mut leaderships = Vec::new();
        for name in ["a", "b", "c"].map(unique) {
            leaderships.push(replica.election(&name).campaign("first").await.unwrap());
            let id = record_id(&RecordKey { name: Name::new(name).unwrap(), kind: RecordKind::Election });
            operator.value(&format!("SELECT id FROM pilotman_record WHERE id='{id}' FOR UPDATE")).await.unwrap();
        }

        let write = async |nth: usize| leaderships[nth].proclaim("second").await.unwrap();
        let run_job_and_unlock = async {
            let job = replica.mutex(unique("other")).job().tick("1");
            assert!(!with_timeout("the job runs", job.run(async |_| ())).await.unwrap().is_skipped());
            operator.value("ROLLBACK").await;
        };
        tokio::join!(write(0), write(1), write(2), run_job_and_unlock);
    }
}
