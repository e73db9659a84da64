//! Tests of the `metrics` feature.
#![cfg(feature = "metrics")]

#[path = "common/mod.rs"]
mod common;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use common::distant::{Distant, Server};
use common::{Scripted, TIMEOUT, eventually, poll_once, with_timeout};
use metrics::{
    Counter, CounterFn, Gauge, GaugeFn, Histogram, HistogramFn, Key, KeyName, Metadata, Recorder, SharedString, Unit,
};
use pilotman_core::clock::ManualClock;
use pilotman_core::memory::MemoryBackend;
use pilotman_core::testing::TestLocks;
use pilotman_core::{ErrorKind, Locks, Primitive};

/// A recorder that sums values by name and labels. For histograms, it counts the samples and keeps the last one. The
/// first field has the sums, and the second has the names of the metrics that were described.
#[derive(Clone, Default)]
struct Sums(Arc<Mutex<BTreeMap<String, f64>>>, Arc<Mutex<BTreeSet<String>>>);

/// One metric with one set of labels. The string is its key in [`Sums`]: `name{label=value,...}`.
struct Series(Sums, String);

impl Sums {
    /// Returns the global recorder, installing it on first use.
    fn get() -> &'static Self {
        static SUMS: OnceLock<Sums> = OnceLock::new();
        SUMS.get_or_init(|| {
            let sums = Self::default();
            metrics::set_global_recorder(sums.clone()).map_err(|_| "a recorder is already set").unwrap();
            sums
        })
    }

    fn by_series(&self) -> MutexGuard<'_, BTreeMap<String, f64>> {
        self.0.lock().unwrap()
    }

    fn sum(&self, metric: &str) -> f64 {
        self.by_series().get(metric).copied().unwrap_or_default()
    }

    fn series(&self, key: &Key) -> Arc<Series> {
        let labels: BTreeSet<_> = key.labels().map(|label| format!("{}={}", label.key(), label.value())).collect();
        let labels: Vec<_> = labels.into_iter().collect();
        Arc::new(Series(self.clone(), format!("{}{{{}}}", key.name(), labels.join(","))))
    }

    fn record_description(&self, name: &KeyName, description: &SharedString) {
        assert!(!description.is_empty());
        self.1.lock().unwrap().insert(name.as_str().to_owned());
    }
}

impl Series {
    fn add(&self, value: f64) {
        *self.0.by_series().entry(self.1.clone()).or_default() += value;
    }
}

impl CounterFn for Series {
    fn increment(&self, by: u64) {
        self.add(by as f64);
    }

    fn absolute(&self, _: u64) {
        panic!("counters must only be incremented");
    }
}

impl GaugeFn for Series {
    fn increment(&self, by: f64) {
        self.add(by);
    }

    fn decrement(&self, by: f64) {
        self.add(-by);
    }

    fn set(&self, value: f64) {
        assert!(self.1.contains("name="), "gauges without a name must not be set, because backends share them");
        self.0.by_series().insert(self.1.clone(), value);
    }
}

impl HistogramFn for Series {
    fn record(&self, value: f64) {
        assert!(value.is_finite() && value >= 0.0, "{} is {value}", self.1);
        self.add(1.0);
        self.0.by_series().insert(format!("{} last", self.1), value);
    }
}

impl Recorder for Sums {
    fn describe_counter(&self, name: KeyName, _: Option<Unit>, description: SharedString) {
        self.record_description(&name, &description);
    }

    fn describe_gauge(&self, name: KeyName, _: Option<Unit>, description: SharedString) {
        self.record_description(&name, &description);
    }

    fn describe_histogram(&self, name: KeyName, _: Option<Unit>, description: SharedString) {
        self.record_description(&name, &description);
    }

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        Counter::from_arc(self.series(key))
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::from_arc(self.series(key))
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::from_arc(self.series(key))
    }
}

/// A recorder that panics whenever it is called.
struct Panicking;

impl Recorder for Panicking {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {
        panic!("on purpose");
    }

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {
        panic!("on purpose");
    }

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {
        panic!("on purpose");
    }

    fn register_counter(&self, _: &Key, _: &Metadata<'_>) -> Counter {
        panic!("on purpose");
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        panic!("on purpose");
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        panic!("on purpose");
    }
}

#[test]
fn panic_of_the_recorder_stops_no_release_and_hides_no_loss() {
    metrics::with_local_recorder(&Panicking, || {
        let locks = pilotman_core::blocking::Locks::memory();
        let mutex = locks.mutex("a");
        mutex.acquire().unwrap().finish().unwrap();
        let cancelled = mutex.job().run(|_, cancel| {
            locks.force_release("a", Primitive::Mutex).unwrap();
            assert!(cancel.is_cancelled());
        });
        assert_eq!(cancelled.unwrap_err().kind(), pilotman_core::ErrorKind::Lost);
        assert!(mutex.try_acquire().unwrap().is_some());
    });
}

#[tokio::test]
async fn every_metric_is_recorded_and_described() {
    let (sums, test) = (Sums::get(), TestLocks::new());
    let locks = test.locks();
    let mutex = locks.mutex("a").lease(Duration::from_secs(30));
    let guard = mutex.acquire().await.unwrap();
    let mut waiting = Box::pin(mutex.acquire());
    assert!(poll_once(waiting.as_mut()).is_pending());
    test.advance(Duration::from_secs(10));
    eventually("the lease should be renewed", async || guard.renewals() > 0).await;
    drop(guard);
    let guard = with_timeout(waiting).await.unwrap();
    locks.force_release("a", Primitive::Mutex).await.unwrap();
    guard.lost().await;
    drop(guard);
    for metric in [
        "pilotman_attempts_total{backend=memory,outcome=acquired,primitive=mutex}",
        "pilotman_holds{backend=memory,primitive=mutex}",
        "pilotman_wait_seconds{backend=memory,primitive=mutex}",
        "pilotman_hold_seconds{backend=memory,primitive=mutex}",
        "pilotman_hand_off_seconds{backend=memory,primitive=mutex}",
        "pilotman_renewals_total{backend=memory,outcome=renewed,primitive=mutex}",
        "pilotman_renewal_margin_seconds{backend=memory,primitive=mutex}",
        "pilotman_losses_total{backend=memory,cause=gone,primitive=mutex}",
        "pilotman_queue_length{backend=memory,primitive=mutex}",
    ] {
        eventually(&format!("{metric} is missing"), async || sums.by_series().contains_key(metric)).await;
    }
    let described = sums.1.lock().unwrap().clone();
    for metric in sums.by_series().keys() {
        let name = metric.split('{').next().unwrap();
        assert!(described.contains(name), "{name} is not described");
    }
}

#[test]
fn job_reports_its_outcomes_its_duration_and_its_last_success() {
    let sums = Sums::get();
    let test = TestLocks::new();
    test.set_wall_time(std::time::UNIX_EPOCH + Duration::from_secs(1000));
    let job = pilotman_core::blocking::Locks::from(test.locks()).mutex("report").job();
    let failed = Some(ErrorKind::Failed);
    for (tick, limit, result, error) in [
        ("a", 8, Ok(()), None),
        ("a", 8, Ok(()), None),
        ("b", 8, Err("no"), failed),
        ("b", 8, Ok(()), failed),
        ("c", 6, Ok(()), Some(ErrorKind::Overran)),
    ] {
        let work = |_, _| {
            test.advance(Duration::from_secs(7));
            result
        };
        let outcome = job.clone().tick(tick).at_most(Duration::from_secs(limit)).run(work);
        assert_eq!(outcome.err().map(|error| error.kind()), error);
    }
    for (outcome, count) in [("succeeded", 1.0), ("skipped", 2.0), ("failed", 1.0), ("overran", 1.0)] {
        assert_eq!(
            sums.sum(&format!("pilotman_job_runs_total{{backend=memory,name=report,outcome={outcome}}}")),
            count
        );
    }
    assert_eq!(sums.sum("pilotman_job_run_seconds{backend=memory,name=report} last"), 7.0);
    assert_eq!(sums.sum("pilotman_job_last_success_timestamp_seconds{backend=memory,name=report}"), 1007.0);
}

#[cfg(feature = "schedule")]
#[tokio::test(start_paused = true)]
async fn scheduler_counts_each_due_time_of_a_gap() {
    let sums = Sums::get();
    let test = TestLocks::with_tokio_time();
    let job = test.locks().mutex("slow").job().schedule("1-9 * * * *".parse().unwrap());
    let seconds = |count| tokio::time::sleep(Duration::from_secs(count));
    job.run_on_schedule(seconds(90), async |_| seconds(270).await, |_, _| ()).await.unwrap();
    assert_eq!(sums.sum("pilotman_job_runs_total{backend=memory,name=slow,outcome=missed}"), 3.0);
}

/// Checks the exact counts after each step. All tests share the recorder, so the combination of `backend_kind` and
/// `primitive` must be unique to the calling test.
async fn assert_exact_counts(backend_kind: &str, locks: Locks, primitive: Primitive) {
    let sums = Sums::get();
    let metric = |name: &str, extra_label: &str| {
        let mut labels = vec![format!("backend={backend_kind}"), format!("primitive={primitive}")];
        labels.extend((!extra_label.is_empty()).then(|| extra_label.to_owned()));
        labels.sort();
        sums.sum(&format!("{name}{{{}}}", labels.join(",")))
    };
    let attempts = |outcome: &str| metric("pilotman_attempts_total", &format!("outcome={outcome}"));
    let lock = locks.lock("a", primitive);
    let guard = lock.acquire().await.unwrap();
    assert_eq!((attempts("acquired"), metric("pilotman_holds", "")), (1.0, 1.0));
    // Contention within this process.
    assert!(lock.try_acquire().await.unwrap().is_none());
    assert!(lock.try_acquire_for(Duration::from_millis(10)).await.unwrap().is_none());
    lock.acquire_timeout(Duration::from_millis(10)).await.unwrap_err();
    assert_eq!(attempts("contended"), 3.0);
    let wait_samples = metric("pilotman_wait_seconds", "");
    {
        let mut dropped = Box::pin(lock.acquire());
        assert!(poll_once(dropped.as_mut()).is_pending());
    }
    assert_eq!((attempts("cancelled"), metric("pilotman_wait_seconds", "")), (1.0, wait_samples + 1.0));
    // A hand-off.
    let mut next = Box::pin(lock.acquire_timeout(TIMEOUT));
    assert!(poll_once(next.as_mut()).is_pending());
    drop(guard);
    drop(with_timeout(next).await.unwrap());
    assert_eq!((attempts("acquired"), metric("pilotman_hand_off_seconds", "")), (2.0, 1.0));
    assert_eq!(metric("pilotman_wait_seconds", ""), wait_samples + 2.0);
    assert_eq!((metric("pilotman_hold_seconds", ""), metric("pilotman_holds", "")), (2.0, 0.0));
    // A loss counts once, however often the guard is checked.
    let guard = lock.acquire_timeout(TIMEOUT).await.unwrap();
    locks.force_release("a", primitive).await.unwrap();
    guard.ensure_held().unwrap_err();
    guard.ensure_held().unwrap_err();
    assert_eq!((metric("pilotman_losses_total", "cause=gone"), metric("pilotman_holds", "")), (1.0, 0.0));
    drop(guard);
    assert_eq!((attempts("acquired"), metric("pilotman_hold_seconds", "")), (3.0, 3.0));
    assert_eq!((metric("pilotman_losses_total", "cause=gone"), metric("pilotman_holds", "")), (1.0, 0.0));
}

#[tokio::test]
async fn metrics_add_up_on_a_local_backend() {
    assert_exact_counts("memory", Locks::memory(), Primitive::Write).await;
}

#[tokio::test]
async fn metrics_add_up_on_a_remote_backend() {
    assert_exact_counts("scripted", Locks::new(Scripted::remote().0), Primitive::Write).await;
}

#[tokio::test]
async fn call_that_is_cancelled_in_line_or_after_it_is_counted_once() {
    const SLOTS: usize = 64;
    const CANCELLED: &str = "pilotman_attempts_total{backend=scripted,outcome=cancelled,primitive=upgradeable_read}";
    let sums = Sums::get();
    let cancelled = || sums.sum(CANCELLED) as usize;
    let (backend, script) = Scripted::bounded();
    script.hang();
    let locks = Locks::new(backend);
    let mut calls = Vec::new();
    for name in 0..SLOTS + 3 {
        let lock = locks.lock(name.to_string(), Primitive::UpgradeableRead);
        let mut call = Box::pin(async move { lock.acquire().await });
        assert!(poll_once(call.as_mut()).is_pending());
        calls.push(call);
    }
    assert_eq!(script.prepare_calls(), SLOTS + 1, "the last two callers should have found a line");

    drop(calls.pop());
    assert_eq!(cancelled(), 1);

    let mut last = calls.pop().unwrap();
    drop(calls);
    eventually("the last caller should be admitted", async || {
        assert!(poll_once(last.as_mut()).is_pending());
        script.prepare_calls() == SLOTS + 2
    })
    .await;
    assert_eq!(cancelled(), SLOTS + 2);
    drop(last);
    assert_eq!(cancelled(), SLOTS + 3);
}

#[tokio::test]
async fn loss_that_only_the_release_detects_is_counted() {
    let sums = Sums::get();
    let (backend, script) = Scripted::remote();
    let mutex = Locks::new(backend).mutex("a");
    let losses = || sums.sum("pilotman_losses_total{backend=scripted,cause=gone,primitive=mutex}");
    // The reply to this release is dropped, so the engine retries and finds the hold gone. That is not a loss.
    let guard = mutex.acquire().await.unwrap();
    script.drop_next_reply();
    guard.release().await.unwrap_err();
    let guard = mutex.acquire().await.unwrap();
    assert_eq!(losses(), 0.0);
    script.lose_before_release();
    guard.finish().await.unwrap_err();
    assert_eq!(losses(), 1.0);
}

#[tokio::test]
async fn gauge_counts_each_guard_of_a_shared_hold() {
    let gauge = || Sums::get().sum("pilotman_holds{backend=distant,primitive=read}");
    assert_eq!(gauge(), 0.0);
    let server = Arc::new(Server::default());
    let lock = Locks::builder(Distant(server.clone())).build().rw_lock("shared");
    let mut reads = tokio::task::JoinSet::new();
    let writer = lock.write().await.unwrap();
    for _ in 0..20 {
        let lock = lock.clone();
        reads.spawn(async move { lock.read().await.unwrap() });
    }
    eventually("the readers should be refused", async || server.attempts.lock().unwrap().len() > 21).await;
    writer.finish().await.unwrap();

    let mut guards = with_timeout(reads.join_all()).await;
    assert!(server.holders().await < guards.len());
    assert_eq!(gauge(), 20.0);
    guards.truncate(15);
    assert_eq!(gauge(), 15.0);
    server.lose_holds().await;
    for guard in guards {
        guard.finish().await.unwrap_err();
    }
    assert_eq!(gauge(), 0.0);
}

#[tokio::test]
async fn failed_abandon_is_counted() {
    let sums = Sums::get();
    let (backend, script) = Scripted::remote();
    let locks = Locks::new(backend);
    script.drop_next_reply();
    script.refuse_abandons();
    locks.rw_lock("a").try_read().await.unwrap_err();
    locks.close().await;
    assert_eq!(sums.sum("pilotman_background_errors_total{backend=scripted,operation=abandon,primitive=read}"), 1.0);
}

#[tokio::test]
async fn renewal_margin_ignores_the_hold_limit() {
    const MARGIN: &str = "pilotman_renewal_margin_seconds{backend=memory,primitive=upgradeable_read} last";
    let (sums, clock, seconds) = (Sums::get(), ManualClock::new(), Duration::from_secs);
    let locks = Locks::builder(MemoryBackend::new()).clock(clock.clone()).build();
    let lock = locks.lock("a", Primitive::UpgradeableRead).lease(seconds(30)).hold_at_most(seconds(11));
    let _guard = lock.acquire().await.unwrap();
    clock.advance(seconds(10));
    eventually("the lease should be renewed", async || sums.sum(MARGIN) > 0.0).await;
    assert_eq!(sums.sum(MARGIN).round(), 20.0);
}

#[cfg(feature = "metrics-0-25")]
mod version_0_25 {
    use metrics_0_25::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};

    use super::*;

    /// The names that were described, and those that were used.
    #[derive(Default)]
    struct Names(Mutex<BTreeSet<String>>, Mutex<BTreeSet<String>>);

    impl Recorder for Names {
        fn describe_counter(&self, name: KeyName, _: Option<Unit>, _: SharedString) {
            self.0.lock().unwrap().insert(name.as_str().to_owned());
        }

        fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
            self.1.lock().unwrap().insert(key.name().to_owned());
            Counter::noop()
        }

        fn describe_gauge(&self, name: KeyName, _: Option<Unit>, _: SharedString) {
            self.0.lock().unwrap().insert(name.as_str().to_owned());
        }

        fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
            self.1.lock().unwrap().insert(key.name().to_owned());
            Gauge::noop()
        }

        fn describe_histogram(&self, name: KeyName, _: Option<Unit>, _: SharedString) {
            self.0.lock().unwrap().insert(name.as_str().to_owned());
        }

        fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
            self.1.lock().unwrap().insert(key.name().to_owned());
            Histogram::noop()
        }
    }

    #[test]
    fn both_versions_get_the_same_metrics() {
        let (old, new) = (Sums::default(), Names::default());
        let run = || pilotman_core::blocking::Locks::memory().mutex("a").job().tick("t").run(|_, _| ()).unwrap();
        assert!(!metrics::with_local_recorder(&old, || metrics_0_25::with_local_recorder(&new, run)).is_skipped());

        let used: BTreeSet<_> = old.by_series().keys().map(|key| key.split('{').next().unwrap().to_owned()).collect();
        assert!(used.contains("pilotman_holds") && used.contains("pilotman_job_runs_total"), "{used:?}");
        assert_eq!(*new.1.lock().unwrap(), used);
        assert_eq!(*new.0.lock().unwrap(), *old.1.lock().unwrap());
    }
}
