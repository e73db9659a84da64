//! Tests that a named tick is remembered after it has left its job's record, on simulated time.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use pilotman_core::backend::{ListedJob, NewRecord, RecordKey, RecordKind, RecordStore, RecordVersion};
use pilotman_core::memory::MemoryBackend;
use pilotman_core::unstable::JobExt;
use pilotman_core::{ErrorKind, Job, JobOutcome, JobState, Locks, Name};
use tokio::time::{Instant, sleep};

use super::flaky::{FAULTS, machines};
use crate::budget::PausedClock;

const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_secs(86_400);
/// The first page of the job `a`.
const ROOT: &str = "pilotman-ticks-ca978112ca1bbdcafac231b39a23dc4d-0";

struct Server {
    backend: Arc<MemoryBackend>,
    locks: Locks,
    job: Job,
}

impl Server {
    fn new() -> Self {
        let backend = Arc::new(MemoryBackend::new());
        let builder = Locks::builder_shared(backend.clone()).clock(Arc::new(PausedClock(Instant::now())));
        let locks = builder.runtime(tokio::runtime::Handle::current()).build();
        Self { backend, job: locks.mutex("a").job(), locks }
    }

    async fn read(&self, name: &str) -> String {
        self.backend.read(&key(name)).await.unwrap().unwrap_or_else(|| panic!("{name} is missing")).value
    }

    async fn write(&self, name: &str, token: u64, text: &str) {
        let record = NewRecord { version: RecordVersion { token, revision: 9 }, value: text.into(), keep: None };
        assert!(self.backend.write(&key(name), &record).await.unwrap());
    }

    async fn count_pages(&self) -> usize {
        let is_page = |job: &&ListedJob| **job != ListedJob::Named(Name::new("a").unwrap());
        self.backend.list_jobs().await.unwrap().iter().filter(is_page).count()
    }
}

fn key(name: &str) -> RecordKey {
    RecordKey { name: Name::new(name).unwrap(), kind: RecordKind::Job }
}

async fn runs(job: Job) -> bool {
    !job.run(async |_| ()).await.unwrap().is_skipped()
}

/// Returns a tick of the greatest length, so that a few fill a page.
fn tick(number: usize) -> String {
    format!("{number:064}")
}

/// Returns how many of these ticks ran.
async fn backfill(job: &Job, numbers: Range<usize>) -> usize {
    let mut count = 0;
    for number in numbers {
        count += usize::from(runs(job.clone().tick(tick(number))).await);
    }
    count
}

/// Returns a job, and the number of its attempts, reads and writes.
fn counted_job() -> (Job, Arc<AtomicUsize>) {
    let requests = Arc::new(AtomicUsize::new(0));
    let counted = requests.clone();
    let [locks, _] = machines(move |number, _| {
        // Releases and renewals have the greatest numbers.
        counted.fetch_add(usize::from(number < usize::MAX / 2), Ordering::SeqCst);
        None
    });
    (locks.mutex("a").job(), requests)
}

#[tokio::test(start_paused = true)]
async fn resumed_backfill_repeats_no_tick_for_a_hundred_days() {
    let Server { job, locks, .. } = Server::new();
    assert_eq!(backfill(&job, 0..150).await, 150);
    sleep(50 * DAY).await;
    assert_eq!(backfill(&job, 0..200).await, 50);
    assert_eq!(locks.jobs().await.unwrap().len(), 1);

    sleep(50 * DAY - SECOND).await;
    assert_eq!(backfill(&job, 0..200).await, 0);
    sleep(SECOND).await;
    assert_eq!((backfill(&job, 150..200).await, backfill(&job, 0..150).await), (0, 150));
}

/// Later releases must keep reading these names and texts.
#[tokio::test(start_paused = true)]
async fn pages_have_their_stored_names_and_texts() {
    let server = Server::new();
    let ticks: String = (1..15).map(|number| format!(" s:{number}:t{number}")).collect();
    server.write("a", 0, &format!("succeeded pid 7 on web-1  tick=t0{ticks} f:20:b x3 @acme")).await;
    for tick in ["u", "v"] {
        sleep(SECOND).await;
        assert!(runs(server.job.clone().tick(tick)).await);
    }
    let head = "withdrawn ticks  0  succeeded another process  page=1";
    assert_eq!(server.read(ROOT).await, format!("{head} f:2020:b x3 @acme s:2014:t14 retired=1"));
    let record = server.read("a").await;
    assert!(record.ends_with(" s:2013:t13 paged=2014"), "{record}");

    assert_eq!(backfill(&server.job, 0..38).await, 38);
    assert!(server.read(ROOT).await.starts_with(&format!("{head} full=1 f:2020:b x3 @acme ")));
    // The SHA-256 of this tick begins with d.
    assert_eq!(server.read(&format!("{ROOT}d")).await, format!("{head} s:0:{} retired=1", tick(21)));
}

#[tokio::test(start_paused = true)]
async fn page_keeps_the_result_and_the_attempts_of_a_tick() {
    let Server { job, .. } = Server::new();
    let flaky = job.clone().tick("flaky");
    let skipped_for = async |job: Job| match job.skip_if_held().run(async |_| ()).await.unwrap() {
        JobOutcome::SkippedRecent(run) => (run.state, run.attempts),
        other => panic!("{other}"),
    };
    for attempts in 1..=2 {
        let error = flaky.clone().max_attempts(2).run(async |_| Err::<(), _>("no")).await.unwrap_err();
        assert!(error.to_string().ends_with("the job failed: no"), "{error}");
        backfill(&job, attempts * 100..attempts * 100 + 50).await;
        let error = flaky.run(async |_| ()).await.unwrap_err();
        assert!(error.to_string().contains("the tick flaky has failed"), "{error}");
        assert_eq!(skipped_for(flaky.clone()).await, (JobState::Failed, attempts as u32));
    }
    assert_eq!(skipped_for(flaky.clone().max_attempts(2)).await, (JobState::Failed, 2));

    // The tick stays a named one, although a period of that text repeats it.
    assert!(runs(job.clone().period("flaky").retry_failed()).await);
    backfill(&job, 0..16).await;
    assert_eq!(skipped_for(flaky.clone().retry_failed()).await, (JobState::Succeeded, 3));
    assert!(runs(flaky.force()).await);
}

#[tokio::test(start_paused = true)]
async fn later_attempt_counts_if_two_pages_have_the_tick() {
    let server = Server::new();
    let head = "withdrawn ticks  0  succeeded another process  page=1";
    server.write("a", 0, "succeeded pid 7 on web-1  tick=z paged=0").await;
    server.write(ROOT, 0, &format!("{head} full=1 f:1:a retired=1")).await;
    server.write(&format!("{ROOT}c"), 0, &format!("{head} s:2:a x2 retired=1")).await;
    assert!(!runs(server.job.tick("a").retry_failed()).await);
}

#[tokio::test(start_paused = true)]
async fn paged_tick_is_skipped_without_waiting_for_the_lock() {
    let Server { job, locks, .. } = Server::new();
    backfill(&job, 0..17).await;
    let _guard = locks.mutex("a").acquire().await.unwrap();
    assert!(!runs(job.tick(tick(0)).skip_if_held()).await);
}

#[tokio::test(start_paused = true)]
async fn no_failed_request_of_a_start_forgets_a_tick() {
    for fault in FAULTS {
        for first_failing in 0..8 {
            for failures in [1, usize::MAX / 2] {
                let failing = first_failing..first_failing + failures;
                let [flaky, healthy] = machines(move |number, _| failing.contains(&number).then_some(fault));
                let job = healthy.mutex("a").job();
                backfill(&job, 0..17).await;
                let result = flaky.mutex("a").job().tick("next").run(async |_| ()).await;
                assert!(result.is_ok() || failures > 1, "{fault:?} at {first_failing}: {result:?}");
                assert_eq!(backfill(&job, 0..20).await, 3, "{fault:?} at {first_failing}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn refused_page_fails_the_start() {
    let server = Server::new();
    backfill(&server.job, 0..16).await;
    server.write(ROOT, u64::MAX, "withdrawn ticks  0  succeeded another process  page=1 retired=1").await;
    let error = server.job.clone().tick("next").run(async |_| ()).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Unavailable && error.to_string().contains(ROOT), "{error}");
    assert_eq!(backfill(&server.job, 0..16).await, 0);
}

#[tokio::test(start_paused = true)]
async fn first_sixteen_ticks_and_all_periods_cost_no_extra_request() {
    // An attempt, a read, the start and the end. A skip needs the first two.
    let (job, requests) = counted_job();
    assert_eq!((backfill(&job, 0..16).await, backfill(&job, 0..16).await), (16, 0));
    assert_eq!(requests.load(Ordering::SeqCst), 16 * 4 + 16 * 2);

    let (job, requests) = counted_job();
    for number in 0..40 {
        assert!(runs(job.clone().period(tick(number))).await);
    }
    assert_eq!(requests.load(Ordering::SeqCst), 40 * 4);
}

#[tokio::test(start_paused = true)]
#[ignore = "long: 10 000 runs for each length of a tick"]
async fn look_up_among_ten_thousand_ticks_takes_at_most_five_reads() {
    for length in [10, 40, 64] {
        let (job, requests) = counted_job();
        let job = |number: usize| job.clone().tick(format!("{number:0length$}"));
        for number in 0..10_000 {
            assert!(runs(job(number)).await);
        }
        for number in 0..10_000 {
            requests.store(0, Ordering::SeqCst);
            assert!(!runs(job(number)).await);
            let reads = requests.load(Ordering::SeqCst) - 1;
            assert!(reads <= 5, "{reads} reads for the tick {number} of {length} bytes");
        }
    }
}

#[cfg(feature = "schedule")]
#[tokio::test(start_paused = true)]
async fn due_time_goes_into_a_page_only_if_the_user_has_named_it() {
    let server = Server::new();
    let run_schedule = async || {
        for _ in 0..20 {
            assert!(runs(server.job.clone().schedule("* * * * *".parse().unwrap())).await);
            sleep(60 * SECOND).await;
        }
    };
    run_schedule().await;
    assert_eq!(server.count_pages().await, 0);

    let named = server.job.clone().tick("1969-12-31T23:00:00Z");
    assert!(runs(named.clone()).await);
    run_schedule().await;
    assert!(!runs(named).await);
}

#[tokio::test(start_paused = true)]
async fn pages_are_found_after_a_run_of_a_release_without_pages() {
    let server = Server::new();
    backfill(&server.job, 0..20).await;
    let version = server.backend.read(&key("a")).await.unwrap().unwrap().version;
    let record = server.read("a").await;
    server.write("a", version.token, record.rsplit_once(" paged=").unwrap().0).await;
    assert_eq!(backfill(&server.job, 0..20).await, 0);
}

#[tokio::test(start_paused = true)]
async fn room_of_expired_ticks_is_reused() {
    let server = Server::new();
    for round in 0..20 {
        let ran = backfill(&server.job, round * 17..(round + 1) * 17).await;
        assert_eq!(ran, 17);
        assert_eq!(server.count_pages().await, 1);
        sleep(60 * DAY).await;
    }
}

#[tokio::test(start_paused = true)]
async fn ticks_below_a_page_are_found_after_its_own_have_expired() {
    let Server { job, .. } = Server::new();
    backfill(&job, 0..60).await;
    sleep(60 * DAY).await;
    backfill(&job, 60..120).await;
    sleep(60 * DAY).await;
    assert_eq!(backfill(&job, 120..121).await, 1);
    assert_eq!(backfill(&job, 60..121).await, 0);
}

/// The first page gets no write after the first day, but is the only way to the ticks of the 99th.
#[tokio::test(start_paused = true)]
async fn prune_spares_the_way_to_each_tick() {
    let server = Server::new();
    backfill(&server.job, 0..60).await;
    sleep(99 * DAY).await;
    assert_eq!(server.locks.prune(Duration::ZERO).await.unwrap(), []);
    backfill(&server.job, 60..120).await;
    sleep(99 * DAY).await;
    assert!(server.job.retire().await.unwrap());
    assert_eq!(server.locks.prune(Duration::ZERO).await.unwrap(), []);
    assert_eq!(backfill(&server.job, 60..120).await, 0);
}

/// Most backends keep a record until it is pruned.
#[tokio::test(start_paused = true)]
async fn prune_removes_a_record_or_a_page_once_it_is_no_longer_needed() {
    let page = "withdrawn ticks  0  succeeded another process  page=1 s:0:b retired=1";
    for (text, days) in [
        (page, 200),
        ("succeeded pid 7 on web-1  tick=b", 100),
        ("succeeded pid 7 on web-1  tick=2026-03 named=0", 100),
        ("withdrawn pid 8 on web-2  0  succeeded pid 7 on web-1  tick=b retired=1", 100),
        ("succeeded pid 7 on web-1  interval=31536000000", 365),
    ] {
        let server = Server::new();
        server.write("a", 1, text).await;
        sleep(days * DAY - SECOND).await;
        assert_eq!(server.locks.prune(Duration::ZERO).await.unwrap(), [], "{text}");
        sleep(SECOND).await;
        assert_eq!(server.locks.prune(Duration::ZERO).await.unwrap().len(), 1, "{text}");
    }
}

#[tokio::test(start_paused = true)]
async fn prune_within_an_interval_does_not_let_the_job_run_again() {
    let Server { job, locks, .. } = Server::new();
    let yearly = job.clone().at_least(365 * DAY);
    assert!(runs(yearly.clone()).await);
    // A run without an interval begins that of the others again.
    assert!(runs(job.clone().tick("by-hand")).await);
    sleep(364 * DAY).await;
    assert_eq!(locks.prune(Duration::ZERO).await.unwrap(), []);
    assert!(!runs(yearly).await);

    assert!(job.retire().await.unwrap());
    assert_eq!(locks.prune(Duration::ZERO).await.unwrap().len(), 1);
}
