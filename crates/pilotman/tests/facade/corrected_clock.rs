//! Tests that a job runs again after the server's clock was corrected.

use std::time::Duration;

use pilotman::Locks;
use pilotman_testkit::servers::{self, is_skipped, shared_or_skip};

const AHEAD: Duration = Duration::from_secs(8 * 3600);

/// Returns whether the job ran.
async fn tick(url: &str, name: &str) -> bool {
    let locks = Locks::open(url).unwrap();
    let job = locks.mutex(name).job().at_least(Duration::from_secs(3600));
    let has_run = !job.run(async |_| ()).await.unwrap().is_skipped();
    locks.close().await;
    has_run
}

/// Adds to the time in a record of the form `<token> <revision> <time> <value>`.
fn dated_ahead(record: &str, by: u128) -> String {
    let mut fields: Vec<String> = record.split(' ').map(str::to_owned).collect();
    fields[2] = (fields[2].parse::<u128>().unwrap() + by).to_string();
    fields.join(" ")
}

/// Runs the job, then `correct`, which must leave that run dated 8 hours ahead of the server's clock.
async fn assert_job_recovers(url: &str, name: &str, correct: impl AsyncFnOnce()) {
    assert!(tick(url, name).await);
    correct().await;
    assert!(tick(url, name).await, "a run in the future must not skip the job");
    assert!(!tick(url, name).await, "the new run starts the interval");
}

#[cfg(feature = "redis")]
#[tokio::test]
async fn redis_job_runs_after_the_clock_was_set_back() {
    if is_skipped("redis") {
        return;
    }
    let node = servers::redis::Node::start_with_clock(&[]).unwrap();
    let ahead = AHEAD.as_secs().cast_signed();
    node.step_clock(ahead).unwrap();
    assert_job_recovers(&node.url(), "job", async || node.step_clock(-ahead).unwrap()).await;
}

#[cfg(feature = "postgres")]
#[tokio::test]
async fn postgres_job_runs_after_the_clock_was_set_back() {
    if is_skipped("postgres") {
        return;
    }
    let server = servers::postgres::Postgres::start(&[]).unwrap();
    let sql = format!("update pilotman_record set since=since+interval '{} s'", AHEAD.as_secs());
    assert_job_recovers(&server.url(), "job", async || drop(server.sql(&sql).unwrap())).await;
}

#[cfg(feature = "mysql")]
#[tokio::test]
async fn mariadb_job_runs_after_the_clock_was_set_back() {
    if is_skipped("mariadb") {
        return;
    }
    let server = servers::mysql::MySql::start(servers::mysql::Flavour::MariaDb, &[]).unwrap();
    let sql = format!("UPDATE locks.pilotman_record SET since=since+{}", AHEAD.as_micros());
    assert_job_recovers(&server.url(), "job", async || drop(server.sql(&sql).unwrap())).await;
}

#[cfg(feature = "zookeeper")]
#[tokio::test]
async fn zookeeper_job_runs_after_the_clock_was_set_back() {
    let Some(server) = shared_or_skip("zookeeper") else { return };
    let name = pilotman_testkit::unique();
    let correct = async || {
        let address = format!("127.0.0.1:{}", server.ports()[0]);
        let client = pilotman::zookeeper::zookeeper_client::Client::connect(&address).await.unwrap();
        let nodes = client.list_children("/pilotman-records").await.unwrap();
        let node = format!("/pilotman-records/{}", nodes.iter().find(|node| node.ends_with(&name)).unwrap());
        let record = String::from_utf8(client.get_data(&node).await.unwrap().0).unwrap();
        client.set_data(&node, dated_ahead(&record, AHEAD.as_millis()).as_bytes(), None).await.unwrap();
    };
    assert_job_recovers(server.url(), &name, correct).await;
}

#[cfg(feature = "redis")]
#[tokio::test]
async fn one_corrected_node_of_a_quorum_does_not_repeat_the_job() {
    if is_skipped("redis") {
        return;
    }
    let nodes = [(); 3].map(|()| servers::redis::Node::start(&[]).unwrap());
    let hosts = nodes.each_ref().map(|node| format!("127.0.0.1:{}", node.port()));
    let url = format!("redlock://{}", hosts.join(","));
    assert!(tick(&url, "job").await);
    // Change the record, because a step of the clock would also quarantine the node.
    let key = "pilotman:record:job:{job}";
    let record = nodes.iter().find_map(|node| node.cli(&["GET", key]).unwrap().text().map(str::to_owned)).unwrap();
    let store = |node: usize, record: &str| drop(nodes[node].cli(&["SET", key, record]).unwrap());
    let ahead = dated_ahead(&record, AHEAD.as_micros());
    store(0, &ahead);
    store(1, &record);
    store(2, &record);
    for _ in 0..10 {
        assert!(!tick(&url, "job").await);
    }
    store(1, &ahead);
    store(2, &ahead);
    assert!(tick(&url, "job").await);
}
