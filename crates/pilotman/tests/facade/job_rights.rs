//! Tests PostgreSQL roles that can read a job's record, but not write it.

use std::fs;
use std::future::pending;
use std::time::{Duration, SystemTime};

use pilotman::Locks;
use pilotman_testkit::servers::is_skipped;
use pilotman_testkit::servers::postgres::Postgres;
use pilotman_testkit::wait::{until, with_timeout};
use tempfile::NamedTempFile;
use tokio_util::sync::CancellationToken;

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

#[tokio::test]
async fn role_that_is_read_only_by_default_reads_the_table() {
    if is_skipped("postgres") {
        return;
    }
    let server = Postgres::start(&[]).unwrap();
    let options = "scope=lease&operation-timeout=20s";
    let owner = Locks::connect(&format!("{}?{options}", server.url())).await.unwrap();
    loop_until_first_run(&owner, "nightly").await;
    let role = "CREATE ROLE reader LOGIN PASSWORD 'reader';
        GRANT ALL ON ALL TABLES IN SCHEMA public TO reader;
        ALTER ROLE reader SET default_transaction_read_only=on";
    server.sql(role).unwrap();
    let open = |port: u16, more: &str| {
        Locks::open(&format!("postgres://reader:reader@127.0.0.1:{port}/postgres?{options}{more}")).unwrap()
    };

    let reader = open(server.port(), "");
    assert_eq!(reader.jobs().await.unwrap()[0].name, "nightly");
    let error = reader.mutex("free").try_acquire().await.unwrap_err();
    assert!(error.to_string().contains("read-only"), "{error}");

    let standby = server.standby(&[]).unwrap();
    for refused in [open(standby.port(), ""), open(server.port(), "&target_session_attrs=read-write")] {
        let error = refused.jobs().await.unwrap_err();
        assert!(error.to_string().contains("read-only or a replica"), "{error}");
    }
}

async fn check_warning(scope: &str) {
    if is_skipped("postgres") {
        return;
    }
    let log = NamedTempFile::new().unwrap();
    let _logging = pilotman_testkit::log_this_thread!(WARN, log.reopen().unwrap());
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
