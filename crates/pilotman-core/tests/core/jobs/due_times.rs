//! Tests that a scheduler accounts for each due time, on simulated time. The job is due every five seconds.

use std::ops::Range;
use std::sync::Mutex;
use std::time::{Duration, SystemTime};

use pilotman_core::unstable::JobExt;
use pilotman_core::{ErrorKind, Job, JobOutcome, Locks, Result, ScheduledRun};
use tokio::time::sleep;

use super::flaky::{Fault, machines};
use super::logs::logged;

const SECOND: Duration = Duration::from_secs(1);

fn job(locks: &Locks) -> Job {
    locks.mutex("a").job().schedule("*/5 * * * * *".parse().unwrap())
}

fn seconds(due: SystemTime) -> u64 {
    due.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs()
}

fn with_outage(seconds: Range<u64>, fault: Fault) -> [Locks; 2] {
    machines(move |_, time| seconds.contains(&time.as_secs()).then_some(fault))
}

#[derive(Default)]
struct Fleet {
    /// The due times of the runs, in the order of their starts.
    runs: Mutex<Vec<u64>>,
}

impl Fleet {
    /// Schedules `job` for a `length` of seconds. The run that is due at 5 s takes `first_run` seconds. Returns the
    /// messages of the missed ticks, without dates.
    async fn serve(&self, job: Job, length: u32, first_run: u32) -> Vec<String> {
        let work = async |run: ScheduledRun| {
            self.runs.lock().unwrap().push(seconds(run.due()));
            sleep(if seconds(run.due()) == 5 { first_run * SECOND } else { SECOND / 10 }).await;
        };
        let mut missed = Vec::new();
        let report = |_, outcome: Result<JobOutcome<()>>| match outcome {
            Err(error) if error.kind() == ErrorKind::TimedOut => {
                let text = error.to_string().replace("1970-01-01T00:", "");
                missed.push(text.split(": ").nth(1).unwrap().to_owned());
            }
            _ => {}
        };
        // No due time coincides with the start.
        sleep(SECOND / 2).await;
        job.run_on_schedule(sleep(length * SECOND), work, report).await.unwrap();
        missed
    }

    fn runs(self) -> Vec<u64> {
        self.runs.into_inner().unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn long_run_reports_all_due_times_that_it_outlasts() {
    // The last two show that this needs no answer of the backend, and that a shutdown doesn't hide it.
    for (outage, length) in [(0..0, 29), (26..1000, 28), (0..0, 7)] {
        let [locks, _] = with_outage(outage, Fault::Rejected);
        let missed = Fleet::default().serve(job(&locks), length, 22).await;
        assert_eq!(
            missed,
            ["the 3 ticks from 00:10Z to 00:20Z were missed, because the run before them took too long"]
        );
    }
}

#[tokio::test(start_paused = true)]
async fn outage_is_reported_as_one_gap_also_before_the_first_run() {
    for (outage, gap) in [(7..122, "22 ticks from 00:10Z"), (0..122, "23 ticks from 00:05Z")] {
        let [locks, _] = with_outage(outage, Fault::Rejected);
        let missed = Fleet::default().serve(job(&locks), 129, 1).await;
        assert_eq!(missed, [format!("the {gap} to 01:55Z were missed, because the backend could not serve the job")]);
    }
}

#[tokio::test(start_paused = true)]
async fn outage_around_a_short_run_is_not_blamed_on_that_run() {
    // It delays the start, or the record of the end.
    for outage in [4..22, 6..22] {
        let [locks, _] = with_outage(outage, Fault::Reset);
        let fleet = Fleet::default();
        let missed = fleet.serve(job(&locks), 29, 1).await;
        assert_eq!(
            missed,
            ["the 2 ticks from 00:10Z to 00:15Z were missed, because the backend could not serve the job"]
        );
        assert_eq!(fleet.runs(), [5, 20, 25]);
    }
}

#[tokio::test(start_paused = true)]
async fn replica_that_was_cut_off_runs_no_older_tick_after_a_newer() {
    let [flaky, healthy] = with_outage(4..22, Fault::RequestLost);
    let fleet = Fleet::default();
    let later_replica = async {
        sleep(12 * SECOND).await;
        fleet.serve(job(&healthy), 17, 1).await
    };
    let (missed, _) = tokio::join!(fleet.serve(job(&flaky), 29, 1), later_replica);
    assert_eq!(fleet.runs(), [10, 15, 20, 25]);
    assert_eq!(missed, ["the tick 00:05Z was missed, because the backend could not serve the job"]);
}

#[tokio::test(start_paused = true)]
async fn scheduler_is_overtaken_although_the_record_has_older_ticks() {
    let [flaky, healthy] = with_outage(9..22, Fault::RequestLost);
    let fleet = Fleet::default();
    let single_run = async {
        sleep(16 * SECOND).await;
        assert!(!job(&healthy).run(async |_| fleet.runs.lock().unwrap().push(15)).await.unwrap().is_skipped());
    };
    let (missed, ()) = tokio::join!(fleet.serve(job(&flaky), 29, 1), single_run);
    assert_eq!(fleet.runs(), [5, 15, 20, 25]);
    assert_eq!(missed, ["the tick 00:10Z was missed, because the backend could not serve the job"]);

    let backfill = job(&healthy).tick("1970-01-01T00:00:10Z").run(async |_| ()).await.unwrap();
    assert!(!backfill.is_skipped());
}

#[tokio::test(start_paused = true)]
async fn ticks_that_the_record_has_forgotten_get_one_line_and_are_not_missed() {
    let [flaky, healthy] = with_outage(7..202, Fault::Rejected);
    let fleet = Fleet::default();
    let service = async {
        let missed = tokio::join!(fleet.serve(job(&flaky), 209, 1), fleet.serve(job(&healthy), 209, 1));
        assert_eq!(missed, (vec![], vec![]));
    };
    let lines = logged("can't tell", service).await;
    let ticks = "the 23 ticks from 1970-01-01T00:00:10Z to 1970-01-01T00:02:00Z";
    assert!(matches!(&lines[..], [line] if line.contains(ticks)), "{lines:?}");
}

#[tokio::test(start_paused = true)]
async fn ticks_from_before_a_lost_record_are_not_missed() {
    let [locks, _] = with_outage(7..22, Fault::RecordsLost);
    let service = async { assert_eq!(Fleet::default().serve(job(&locks), 29, 1).await, [""; 0]) };
    let lines = logged("can't tell", service).await;
    assert!(matches!(&lines[..], [line] if line.contains("00:00:15Z")), "{lines:?}");
}

#[tokio::test(start_paused = true)]
async fn outlasted_tick_that_runs_elsewhere_after_the_lease_is_not_missed() {
    let [flaky, healthy] = with_outage(16..28, Fault::Down);
    let leased = flaky.mutex("a").lease(12 * SECOND).job().schedule("*/5 * * * * *".parse().unwrap());
    let late_run = async {
        sleep(26 * SECOND).await;
        assert!(!job(&healthy).tick("1970-01-01T00:00:10Z").run(async |_| ()).await.unwrap().is_skipped());
    };
    let fleet = Fleet::default();
    let (missed, ()) = tokio::join!(fleet.serve(leased, 34, 12), late_run);
    assert_eq!(missed, ["the 2 ticks from 00:15Z to 00:20Z were missed, because the backend could not serve the job"]);
}

#[tokio::test(start_paused = true)]
async fn shutdown_during_an_outage_names_the_open_ticks() {
    let [locks, _] = with_outage(7..1000, Fault::Rejected);
    let lines = logged("can't tell", Fleet::default().serve(job(&locks), 22, 1)).await;
    assert!(matches!(&lines[..], [line] if line.contains("the 2 ticks from 1970-01-01T00:00:10Z")), "{lines:?}");
}

#[tokio::test(start_paused = true)]
async fn scheduler_that_others_may_have_skipped_for_outwaits_a_held_lock() {
    // Two requests at the scheduler's start, the attempt and the read come before the record of the start.
    let [locks, _] = machines(|number, _| (number == 4).then_some(Fault::SessionEnded(60 * SECOND)));
    let job = job(&locks).schedule("1 * * * *".parse().unwrap()).skip_if_held();
    let fleet = Fleet::default();
    assert_eq!(fleet.serve(job, 200, 1).await, [""; 0]);
    assert_eq!(fleet.runs(), [60]);
}

#[tokio::test(start_paused = true)]
async fn miss_behind_a_long_run_says_that_the_holder_may_still_start_the_tick() {
    let [slow, fast] = machines(|_, _| Some(Fault::Delayed(SECOND / 50)));
    let job = |locks| job(locks).schedule("5 * * * * *".parse().unwrap()).skip_if_held();
    let fleet = Fleet::default();
    let (missed, _) = tokio::join!(fleet.serve(job(&slow), 100, 1), fleet.serve(job(&fast), 100, 80));
    assert_eq!(fleet.runs(), [5, 65]);
    let expected = "the tick 01:05Z was missed here, because others kept the lock; the holder may still start it";
    assert!(matches!(&missed[..], [message] if message.starts_with(expected)), "{missed:?}");
}

#[tokio::test(start_paused = true)]
async fn plain_holder_delays_the_report_of_an_outage_by_only_five_seconds() {
    let began = tokio::time::Instant::now();
    let [flaky, healthy] = with_outage(30..130, Fault::Rejected);
    let _guard = healthy.mutex("a").acquire().await.unwrap();
    let mut reported_at = Vec::new();
    let report = |due, outcome: Result<JobOutcome<()>>| {
        if seconds(due) == 60 && outcome.is_err_and(|error| error.kind() == ErrorKind::TimedOut) {
            reported_at.push(began.elapsed().as_secs());
        }
    };
    let job = job(&flaky).schedule("1,2 * * * *".parse().unwrap());
    job.run_on_schedule(sleep(200 * SECOND), async |_| (), report).await.unwrap();
    assert_eq!(reported_at, [135]);
}

#[tokio::test(start_paused = true)]
async fn failed_tick_is_not_missed_when_its_retry_would_be_late() {
    let [locks, _] = machines(|_, _| None);
    let job = job(&locks).retry_failed().start_within(SECOND / 2);
    let report = |_, outcome: Result<JobOutcome<()>>| assert_eq!(outcome.unwrap_err().kind(), ErrorKind::Failed);
    job.run_on_schedule(sleep(20 * SECOND), async |_| Err("no"), report).await.unwrap();
    assert_eq!(job.last_run().await.unwrap().unwrap().attempts, 1);
}

#[tokio::test(start_paused = true)]
async fn failing_machine_delays_its_next_start_by_a_bounded_time() {
    let hour = 3600 * SECOND;
    for (schedule, start_within, longest) in
        [("*/2 * * * * *", hour, SECOND / 2), ("*/20 * * * * *", hour, SECOND), ("*/20 * * * * *", SECOND, SECOND / 4)]
    {
        let began = tokio::time::Instant::now();
        let [locks, _] = machines(|_, _| None);
        let job = job(&locks).schedule(schedule.parse().unwrap()).start_within(start_within);
        let mut delays = Vec::new();
        let work = |run: ScheduledRun| {
            delays.push(began.elapsed() - Duration::from_secs(seconds(run.due())));
            std::future::ready(if delays.len() <= 10 { Err("no") } else { Ok(()) })
        };
        job.run_on_schedule(sleep(250 * SECOND), work, |_, _| ()).await.unwrap();

        assert_eq!([delays[0], delays[11]], [Duration::ZERO; 2]);
        assert!(delays[1..=10].iter().all(|delay| (longest / 2..=longest).contains(delay)), "{delays:?}");
        assert!(delays[2..=10].iter().any(|delay| *delay != delays[1]), "{delays:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn healthy_machine_takes_over_from_a_failing_one_that_is_always_first() {
    let [slow, fast] = machines(|_, _| Some(Fault::Delayed(Duration::from_millis(20))));
    let fleet = Fleet::default();
    let failing_job = job(&fast);
    let failing = failing_job.run_on_schedule(sleep(32 * SECOND), async |_| Err::<(), _>("no"), |_, _| ());
    tokio::join!(failing, fleet.serve(job(&slow), 32, 1)).0.unwrap();
    assert_eq!(fleet.runs(), [10, 15, 20, 25, 30]);
}

#[tokio::test(start_paused = true)]
async fn retired_job_counts_as_new() {
    let [locks, _] = machines(|_, _| None);
    let fleet = Fleet::default();
    fleet.serve(job(&locks), 7, 1).await;
    assert!(job(&locks).retire().await.unwrap());
    sleep(60 * SECOND).await;
    fleet.serve(job(&locks), 5, 1).await;
    assert_eq!(fleet.runs(), [5, 70]);
}
