//! A reverse proxy that replaces the store's time in each answer with its own.

use std::time::{Duration, Instant};

use pilotman_core::backend::Severity;
use pilotman_core::clock::{Clock, ManualClock};
use pilotman_core::unstable::LocksExt;
use pilotman_core::{JobOutcome, JobStart, Locks, Primitive};
use pilotman_store::StoreBackend;

use crate::memory::Memory;
use crate::{HOUR, LIMIT, foreign_hold, leave_a_hold, requests};

#[tokio::test]
async fn a_proxy_that_is_ahead_ends_no_hold() {
    let store = Memory::default();
    let guard = store.locks().mutex("x").acquire().await.unwrap();
    store.server().write("mutex/foreign", "", foreign_hold("1"));
    for name in ["x", "foreign"] {
        let locks = store.behind_proxy(40).locks();
        let mutex = locks.mutex(name);
        requests(&store);
        for _ in 0..2 {
            assert!(mutex.try_acquire().await.unwrap().is_none(), "{name}");
        }
        // A loop of attempts must not race with the holder's renewals.
        assert_eq!(requests(&store).iter().filter(|request| **request == "put").count(), 1);
        assert!(locks.warnings()[0].what.contains("40 s ahead of"));
    }
    guard.finish().await.unwrap();
}

#[tokio::test]
async fn a_proxy_that_is_ahead_hides_no_holder_and_a_dead_one_still_disappears() {
    for (seconds, passed, holders) in [(40, Duration::ZERO, 1), (40, HOUR, 0), (0, HOUR, 0)] {
        let store = Memory::default();
        leave_a_hold(&store, 30_000);
        store.server().time = passed;
        let clock = ManualClock::new();
        clock.advance(store.server().now().duration_since(clock.wall_time()).unwrap());
        let locks = Locks::builder(StoreBackend::new(store.behind_proxy(seconds))).clock(clock).build();
        let inspection = locks.inspect("x", Primitive::Mutex).await.unwrap();
        assert_eq!(inspection.holders.len(), holders, "{seconds} s ahead, after {passed:?}");
        assert_eq!(locks.list().await.unwrap()[0].holders, inspection.holders);
        assert!(!requests(&store).contains(&"put"));
    }
}

#[tokio::test]
async fn a_difference_too_small_to_report_ends_no_short_lease() {
    let store = Memory::default();
    leave_a_hold(&store, 10_000);
    store.server().time = Duration::from_secs(9);
    assert!(store.behind_proxy(4).locks().mutex("x").try_acquire().await.unwrap().is_none());
}

#[tokio::test]
async fn a_holder_whose_proxy_is_behind_stores_no_early_renewal() {
    let store = Memory::default();
    let mutex = store.behind_proxy(-40).locks().mutex("x");
    let (job, guard) = (mutex.job().at_least(HOUR), mutex.fenced().unwrap().acquire().await.unwrap());
    let _run = job.start(&guard).await.unwrap();
    assert!(store.locks().mutex("x").try_acquire().await.unwrap().is_none());
}

#[tokio::test]
async fn only_a_whole_lease_of_watching_counts_if_the_clocks_disagree() {
    for seconds in [40, -40] {
        let (store, began) = (Memory::default(), Instant::now());
        leave_a_hold(&store, 300);
        store.server().time = HOUR;
        let _guard = store.behind_proxy(seconds).locks().mutex("x").acquire_timeout(LIMIT).await.unwrap();
        assert!(began.elapsed() >= Duration::from_millis(300));
    }
}

#[tokio::test]
async fn a_takeover_costs_a_write_and_a_read_more() {
    let store = Memory::default();
    leave_a_hold(&store, 30_000);
    store.server().time = HOUR;
    let _guard = store.locks().mutex("x").try_acquire().await.unwrap().unwrap();
    assert_eq!(requests(&store), ["get", "put", "get", "put"]);
}

#[tokio::test]
async fn prune_removes_a_hold_only_if_the_clocks_agree() {
    let store = Memory::default();
    leave_a_hold(&store, 30_000);
    assert!(store.behind_proxy(40).locks().prune(Duration::ZERO).await.unwrap().is_empty());
    store.server().time = HOUR;
    assert_eq!(store.locks().prune(Duration::ZERO).await.unwrap().len(), 1);
    assert!(store.server().objects.is_empty());
}

#[tokio::test]
async fn a_proxy_does_not_move_the_interval_of_a_job() {
    for (seconds, passed, is_due) in [(40, 25, false), (-40, 40, true)] {
        let store = Memory::default().behind_proxy(seconds);
        let mutex = store.locks().mutex("x").lease(HOUR);
        let job = mutex.job().at_least(Duration::from_secs(30));
        let guard = mutex.fenced().unwrap().acquire().await.unwrap();
        let JobStart::Started(run) = job.start(&guard).await.unwrap() else { panic!("the first run is skipped") };
        // After another write, such as a waiter's, the time of the start comes from a read.
        let text = store.server().objects["mutex/x"].body.clone();
        store.server().write("mutex/x", &text, None);
        run.finish(true).await.unwrap();
        guard.finish().await.unwrap();
        store.server().time = Duration::from_secs(passed);
        let outcome = job.run(async |_| ()).await.unwrap();
        assert_eq!(!matches!(outcome, JobOutcome::SkippedRecent(_)), is_due, "{seconds} s: {outcome:?}");
    }
}

#[tokio::test]
async fn doctor_finds_a_proxy_with_another_time() {
    for (seconds, expected) in [(0, None), (40, Some("40 s ahead of")), (-40, Some("40 s behind"))] {
        let findings = Memory::default().behind_proxy(seconds).locks().diagnose().await.unwrap();
        let finding = findings.iter().find(|finding| finding.about == "clock").expect("a finding about the clock");
        assert_eq!(finding.severity, if expected.is_some() { Severity::Problem } else { Severity::Fine });
        let text = format!("{finding:?}");
        assert!(expected.is_none_or(|what| text.contains(what) && text.contains("proxy_pass_header Date")), "{text}");
    }
}
