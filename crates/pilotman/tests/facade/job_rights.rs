//! Starts a job's loop as a PostgreSQL role that can read the job's record, but not write it.

use std::fs;
use std::future::pending;
use std::time::{Duration, SystemTime};

use pilotman::Locks;
use pilotman_testkit::servers::is_skipped;
use pilotman_testkit::servers::postgres::Postgres;
use pilotman_testkit::wait::{until, with_timeout};
use tempfile::NamedTempFile;
use tokio_util::sync::CancellationToken;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::util::SubscriberInitExt;

use crate::job_outages::daily_at;

const WARNING: &str = "can't write";
const HALF_A_DAY: Duration = Duration::from_secs(12 * 60 * 60);

#[tokio::test]
async fn role_that_cannot_write_is_warned_at_the_start_on_sessions() {
    check_warning("scope=session").await;
}

#[tokio::test]
async fn role_that_cannot_write_is_warned_at_the_start_on_the_table() {
    check_warning("scope=lease").await;
}

async fn check_warning(scope: &str) {
    if is_skipped("postgres") {
        return;
    }
    let log = NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt().with_max_level(LevelFilter::WARN).with_writer(log.reopen().unwrap());
    let _subscription = subscriber.finish().set_default();
    let has_warned = |name: &str| {
        fs::read_to_string(log.path()).unwrap().lines().any(|line| line.contains(WARNING) && line.contains(name))
    };
    let server = Postgres::start(&[]).unwrap();
    let options = format!("{scope}&operation-timeout=20s");

    let owner = Locks::connect(&format!("{}?{options}", server.url())).await.unwrap();
    loop_until_first_run(&owner, "old-job").await;
    assert!(!has_warned("old-job"), "the owner of the tables was warned");

    let grants = "CREATE ROLE reader LOGIN PASSWORD 'reader';
        GRANT SELECT ON ALL TABLES IN SCHEMA public TO reader;
        GRANT USAGE, UPDATE ON ALL SEQUENCES IN SCHEMA public TO reader";
    server.sql(grants).unwrap();
    let url = format!("postgres://reader:reader@127.0.0.1:{}/postgres?{options}", server.port());
    let reader = Locks::connect(&url).await.unwrap();
    for name in ["old-job", "new-job"] {
        let job = reader.mutex(name).job().schedule(daily_at(SystemTime::now() + HALF_A_DAY));
        let report = |_, outcome| panic!("{name} is not due, but has reported {outcome:?}");
        tokio::select! {
            result = job.run_on_schedule(pending(), |_| async {}, report) => panic!("the loop has ended: {result:?}"),
            () = until("the warning", || has_warned(name)) => {}
        }
    }
}

async fn loop_until_first_run(locks: &Locks, name: &str) {
    let job = locks.mutex(name).job().schedule("* * * * * *".parse().unwrap());
    let shutdown = CancellationToken::new();
    let work = |_| async { shutdown.cancel() };
    let running = job.run_on_schedule(shutdown.clone().cancelled_owned(), work, |_, outcome| println!("{outcome:?}"));
    with_timeout("the first run", running).await.unwrap();
}
