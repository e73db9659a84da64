//! Tests what a replica does while another runs its tick, on simulated time.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use pilotman_core::{
    Error, ErrorKind, FencedGuard, Job, JobOutcome, JobRun, JobStart, JobState, Locks, Primitive, Result,
};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::flaky::{Fault, machines};

const SECOND: Duration = Duration::from_secs(1);

fn job(locks: &Locks) -> Job {
    locks.mutex("a").job().tick("1970-01-01T01:00:00Z")
}

async fn start(locks: &Locks) -> (FencedGuard, JobRun) {
    let guard = locks.mutex("a").fenced().unwrap().acquire().await.unwrap();
    let JobStart::Started(run) = job(locks).start(&guard).await.unwrap() else { panic!("the tick has run") };
    (guard, run)
}

/// Starts a replica. It returns the state of the run for which it has skipped, or `None` if it has run.
fn replica(job: Job) -> JoinHandle<Result<Option<JobState>>> {
    tokio::spawn(async move {
        match job.run(async |_| ()).await? {
            JobOutcome::Ran(()) => Ok(None),
            JobOutcome::SkippedRecent(last) => Ok(Some(last.state)),
            other => panic!("{other}"),
        }
    })
}

/// Removes the lock and the record, as a restart without persistence does.
async fn empty_the_server(locks: &Locks) {
    locks.force_release("a", Primitive::Mutex).await.unwrap();
    assert_eq!(locks.prune(SECOND).await.unwrap().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn replica_only_reads_the_record_once_it_has_seen_the_start() {
    let requests = Arc::new(AtomicUsize::new(0));
    let counted = requests.clone();
    let [loser, winner] = machines(move |_, _| {
        counted.fetch_add(1, Ordering::SeqCst);
        None
    });
    // The start comes so late that the loser has joined the queue.
    let guard = winner.mutex("a").fenced().unwrap().acquire().await.unwrap();
    let loser = replica(job(&loser).retry_failed());
    sleep(10 * SECOND).await;
    let JobStart::Started(run) = job(&winner).start(&guard).await.unwrap() else { panic!("the tick has run") };
    sleep(20 * SECOND).await;
    requests.store(0, Ordering::SeqCst);
    sleep(40 * SECOND).await;
    assert_eq!(requests.load(Ordering::SeqCst), 10);
    run.finish(true).await.unwrap();
    assert_eq!(loser.await.unwrap().unwrap(), Some(JobState::Succeeded));
}

#[tokio::test(start_paused = true)]
async fn crash_is_noticed_within_five_seconds() {
    let [loser, winner] = machines(|_, _| None);
    let (guard, _) = start(&winner).await;
    let loser = replica(job(&loser).retry_failed());
    sleep(1000 * SECOND).await;
    drop(guard);
    let crashed = Instant::now();
    assert_eq!(loser.await.unwrap().unwrap(), None);
    assert!(crashed.elapsed() < 5 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn withdrawn_start_is_taken_over() {
    let [loser, winner] = machines(|_, _| None);
    let (guard, run) = start(&winner).await;
    let loser = replica(job(&loser));
    sleep(10 * SECOND).await;
    run.withdraw().await.unwrap();
    drop(guard);
    assert_eq!(loser.await.unwrap().unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn vanished_record_counts_as_a_crash() {
    for (retries, expected) in [(false, Err(true)), (true, Ok(None))] {
        let [loser, winner] = machines(|_, _| None);
        let _running = start(&winner).await;
        let loser = replica(if retries { job(&loser).retry_failed() } else { job(&loser) });
        sleep(10 * SECOND).await;
        empty_the_server(&winner).await;
        let is_crash = |error: Error| error.kind() == ErrorKind::Failed && error.to_string().contains("has crashed");
        assert_eq!(loser.await.unwrap().map_err(is_crash), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_long_outage_ends_the_watch() {
    let success = Ok(Some(JobState::Succeeded));
    for (end, expected) in [(14, success), (25, Err(ErrorKind::Unavailable))] {
        let [loser, winner] = machines(move |_, time| (10..end).contains(&time.as_secs()).then_some(Fault::Rejected));
        let (_guard, run) = start(&winner).await;
        let loser = replica(job(&loser));
        sleep(30 * SECOND).await;
        run.finish(true).await.unwrap();
        assert_eq!(loser.await.unwrap().map_err(|error| error.kind()), expected);
    }
}

#[cfg(feature = "schedule")]
#[tokio::test(start_paused = true)]
async fn loop_remembers_the_start_across_errors() {
    let [loser, winner] = machines(|_, time| (3610..3700).contains(&time.as_secs()).then_some(Fault::Rejected));
    let mut outcomes = Vec::new();
    let job = loser.mutex("a").job().schedule("@hourly".parse().unwrap());
    let serve = job.run_on_schedule(sleep(4000 * SECOND), async |_| (), |_, outcome| outcomes.push(outcome));
    let run_and_restart = async {
        sleep(3599 * SECOND).await;
        let _running = start(&winner).await;
        sleep(50 * SECOND).await;
        empty_the_server(&winner).await;
    };
    tokio::join!(serve, run_and_restart).0.unwrap();
    let [Err(_), .., Ok(JobOutcome::SkippedRecent(last))] = &outcomes[..] else { panic!("{:?}", outcomes.last()) };
    assert_eq!(last.state, JobState::Crashed);
}
