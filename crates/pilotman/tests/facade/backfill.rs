//! Tests that a backfill runs each tick once, although it crashes and its backend is pruned.

#![expect(clippy::future_not_send, reason = "a test server stays on the thread of its test")]

use std::future::pending;
use std::ops::Range;
use std::time::Duration;

use pilotman::{ErrorKind, Job, Locks};
use tokio::sync::oneshot;

use crate::server::{Server, with_options};

/// The ticks are as long as Git's commits.
fn job(locks: &Locks, number: usize) -> Job {
    locks.mutex("backfill").job().tick(format!("{number:040}"))
}

/// Returns the ticks that have failed or crashed earlier.
async fn backfill(locks: &Locks, numbers: Range<usize>, runs: &mut [u32]) -> Vec<usize> {
    let mut failed = Vec::new();
    for number in numbers {
        let count = &mut runs[number];
        if let Err(error) = job(locks, number).run(async |_| *count += 1).await {
            assert_eq!(error.kind(), ErrorKind::Failed, "{error}");
            failed.push(number);
        }
    }
    failed
}

/// Drops a run in the middle of its work, so that it records no end.
async fn crash(locks: &Locks, number: usize) {
    let (began, has_begun) = oneshot::channel();
    let job = job(locks, number);
    let work = async |_| {
        began.send(()).unwrap();
        pending::<()>().await;
    };
    tokio::select! {
        outcome = job.run(work) => panic!("the run has ended: {outcome:?}"),
        Ok(()) = has_begun => {}
    }
}

async fn check(url: &str, ticks: usize) {
    let mut runs = vec![0; ticks];
    let first = Locks::open(url).unwrap();
    assert_eq!(backfill(&first, 0..ticks / 2, &mut runs).await, [0; 0]);
    crash(&first, ticks / 2).await;
    runs[ticks / 2] += 1;
    first.close().await;

    let second = Locks::open(url).unwrap();
    for _ in 0..2 {
        second.prune(Duration::ZERO).await.unwrap();
        assert_eq!(backfill(&second, 0..ticks, &mut runs).await, [ticks / 2]);
    }
    let wrong = Vec::from_iter(runs.iter().enumerate().filter(|(_, count)| **count != 1).take(10));
    assert!(wrong.is_empty(), "on {url}, these ticks didn't run once: {wrong:?}");
}

async fn check_on_server(server: Option<Server>, ticks: usize) {
    let Some(server) = server else { return };
    // The tests run beside others, which can delay any answer.
    Box::pin(check(&with_options(&server.url(&server.ports), "operation-timeout=20s"), ticks)).await;
}

async fn check_on_files_redis_and_the_table(ticks: usize) {
    let directory = tempfile::tempdir().unwrap();
    Box::pin(check(&format!("file://{}/locks", directory.path().display()), ticks)).await;
    check_on_server(Server::redis(), ticks).await;
    check_on_server(Server::shared("postgres", "scope=lease&lock-table=public.{unique}"), ticks).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hundred_ticks_run_once_each() {
    check_on_files_redis_and_the_table(100).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: 10 000 runs and 15 000 skips on each backend"]
async fn ten_thousand_ticks_run_once_each() {
    check_on_files_redis_and_the_table(10_000).await;
}

/// The job's hold occupies that connection, and its pages have other names than its lock.
#[tokio::test(flavor = "multi_thread")]
async fn one_connection_is_enough_for_pages() {
    check_on_server(Server::shared("postgres", "prefix={unique}&max-sessions=1"), 40).await;
    #[cfg(feature = "mysql")]
    check_on_server(Server::shared("mariadb", "prefix={unique}&max-sessions=1"), 40).await;
}
