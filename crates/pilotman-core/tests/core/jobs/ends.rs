//! Tests how a run is judged if its lock is lost after its work has ended, on simulated time.

use std::time::Duration;

use pilotman_core::backend::{NewRecord, RecordKey, RecordKind, RecordStore, RecordVersion};
use pilotman_core::memory::MemoryBackend;
use pilotman_core::{ErrorKind, Job, JobOutcome, JobState, Locks, LossReason, Name};
use tokio::time::sleep;

use super::flaky::{Fault, RELEASE, machines};

const SECOND: Duration = Duration::from_secs(1);
const LEASE: Duration = Duration::from_secs(15);
/// The number of the request that records the end of a healthy run.
const END: usize = 3;

fn job(locks: &Locks) -> Job {
    locks.mutex("a").job().tick("today")
}

fn leased_job(locks: &Locks) -> Job {
    locks.mutex("a").lease(LEASE).job().tick("today")
}

/// Does work that succeeds after `took`, and returns the loss that fails its run.
async fn loss_of(job: Job, took: Duration) -> Option<LossReason> {
    match job.run(async |_| sleep(took).await).await {
        Ok(JobOutcome::Ran(())) => None,
        other => Some(other.unwrap_err().loss().unwrap().clone()),
    }
}

async fn state(locks: &Locks) -> JobState {
    job(locks).status().await.unwrap().last_run.unwrap().state
}

#[tokio::test(start_paused = true)]
async fn lease_fails_a_run_only_if_it_ends_before_the_work() {
    for (took, loss, recorded) in [(14, None, JobState::Succeeded), (16, Some(LossReason::Expired), JobState::Failed)] {
        let [flaky, healthy] = machines(|_, time| (SECOND..20 * SECOND).contains(&time).then_some(Fault::Down));
        assert_eq!(loss_of(leased_job(&flaky), took * SECOND).await, loss);
        assert_eq!(state(&healthy).await, recorded);
    }
}

#[tokio::test(start_paused = true)]
async fn overrun_is_recorded_as_a_failure_and_can_be_retried() {
    let [locks, _] = machines(|_, _| None);
    let outcome = job(&locks).at_most(SECOND).run(async |_| sleep(2 * SECOND).await).await;
    assert_eq!(outcome.unwrap_err().kind(), ErrorKind::Overran);
    assert_eq!(state(&locks).await, JobState::Failed);
    assert_eq!(loss_of(job(&locks).retry_failed(), SECOND).await, None);
}

#[tokio::test(start_paused = true)]
async fn only_a_broken_session_at_the_release_leaves_a_recorded_success() {
    for (reason, recorded) in [
        (&LossReason::SessionEnded, JobState::Succeeded),
        (&LossReason::Gone, JobState::Failed),
        (&LossReason::Replaced, JobState::Failed),
    ] {
        let [flaky, healthy] = machines(|number, _| (number == RELEASE).then_some(Fault::Finds(reason)));
        let expected = (recorded == JobState::Failed).then(|| reason.clone());
        assert_eq!(loss_of(job(&flaky), SECOND).await, expected);
        assert_eq!(state(&healthy).await, recorded);

        let without_record = flaky.mutex("b").job().skip_if_held();
        assert_eq!(loss_of(without_record, SECOND).await.as_ref(), Some(reason));
    }
}

#[tokio::test(start_paused = true)]
async fn broken_session_fails_a_run_whose_record_is_not_confirmed_but_overwrites_no_success() {
    for (fault, recorded) in [(Fault::Rejected, JobState::Crashed), (Fault::Reset, JobState::Succeeded)] {
        let [flaky, healthy] = machines(move |number, time| match number {
            RELEASE => Some(Fault::Finds(&LossReason::SessionEnded)),
            _ => (number >= END && time < 33 * SECOND).then_some(fault),
        });
        assert_eq!(loss_of(job(&flaky), SECOND).await, Some(LossReason::SessionEnded));
        assert_eq!(state(&healthy).await, recorded);
    }
}

#[tokio::test(start_paused = true)]
async fn record_of_a_later_holder_fails_a_run_whatever_the_release_says() {
    // As on a half-open session, nothing but the record shows that the lock has had another holder.
    let server = "record of a later holder";
    let work = async |_| {
        let key = RecordKey { name: Name::new("a")?, kind: RecordKind::Job };
        let version = RecordVersion { token: u64::MAX, revision: 0 };
        MemoryBackend::shared(server).write(&key, &NewRecord { version, value: "running".into(), keep: None }).await
    };
    let outcome = job(&Locks::new(MemoryBackend::shared(server))).run(work).await;
    assert_eq!(outcome.unwrap_err().loss(), Some(&LossReason::Gone));
}

#[tokio::test(start_paused = true)]
async fn late_end_after_a_lost_record_keeps_the_interval_as_it_was() {
    let [flaky, _] = machines(|number, time| (number >= END && time < 20 * SECOND).then_some(Fault::RecordsLost));
    let job = flaky.mutex("a").job().at_least(60 * SECOND);
    let began = tokio::time::Instant::now();
    for (time, skips) in [(0, false), (59, true), (61, false)] {
        tokio::time::sleep_until(began + time * SECOND).await;
        assert_eq!(job.run(async |_| ()).await.unwrap().is_skipped(), skips, "after {time} s");
    }
}

#[tokio::test(start_paused = true)]
async fn lock_that_is_gone_only_after_its_lease_leaves_a_success() {
    // The answer to the release takes a second.
    for (took, loss) in [(13, Some(LossReason::Gone)), (14, None)] {
        let [flaky, _] = machines(|number, _| match number {
            ..=END => None,
            RELEASE => Some(Fault::Finds(&LossReason::Gone)),
            _ => Some(Fault::Down),
        });
        assert_eq!(loss_of(leased_job(&flaky), took * SECOND).await, loss);
    }
}

#[cfg(feature = "schedule")]
#[tokio::test(start_paused = true)]
async fn scheduler_records_a_success_after_a_long_outage_and_never_repeats_it() {
    let [flaky, healthy] = machines(|_, time| (61 * SECOND..600 * SECOND).contains(&time).then_some(Fault::Down));
    let job = leased_job(&flaky).schedule("1 * * * *".parse().unwrap()).retry_failed();
    let mut outcomes = Vec::new();
    let report = |_, outcome| outcomes.push(outcome);
    job.run_on_schedule(sleep(605 * SECOND), async |_| sleep(2 * SECOND).await, report).await.unwrap();
    assert!(matches!(outcomes[..], [Ok(JobOutcome::Ran(()))]), "{outcomes:?}");
    assert_eq!(state(&healthy).await, JobState::Succeeded);
}
