//! Tests of elections under a manual clock.

use std::future::{pending, poll_fn};
use std::ops::ControlFlow;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::task::Poll;
use std::time::Duration;

use pilotman_core::backend::{BackendError, NewRecord, RecordKey, RecordKind, RecordStore, RecordVersion};
use pilotman_core::clock::ManualClock;
use pilotman_core::memory::MemoryBackend;
use pilotman_core::testing::TestLocks;
use pilotman_core::{Error, ErrorKind, Locks, Name, Primitive, blocking};

use crate::common::{RecordFault, Scripted, eventually, poll_once, with_timeout};

mod candidate;
mod failures;

const SECOND: Duration = Duration::from_secs(1);

/// Advances the clock, and asserts that `run` stays pending.
fn advance_while_pending<T>(test: &TestLocks, seconds: u32, mut run: Pin<&mut impl Future<Output = T>>) {
    for _ in 0..seconds * 4 {
        assert!(poll_once(run.as_mut()).is_pending());
        test.advance(SECOND / 4);
    }
}

#[tokio::test]
async fn candidate_leads_soon_after_a_long_outage() {
    let test = TestLocks::new();
    test.fail("a", Error::unsent("the server is down"));
    let election = test.locks().election("a");
    let mut run = pin!(election.run("me", async |_| ControlFlow::Break(())));
    advance_while_pending(&test, 45, run.as_mut());
    test.restore("a");
    test.advance(SECOND * 5 / 4);
    with_timeout(run).await.unwrap();
}

#[tokio::test]
async fn former_leader_outlasts_every_answer_of_a_server() {
    for kind in [ErrorKind::Misconfigured, ErrorKind::Unsupported, ErrorKind::Internal] {
        let (test, mut terms) = (TestLocks::new(), 0);
        let election = test.locks().election("a");
        let mut run = pin!(election.run("me", |_| {
            terms += 1;
            std::future::ready(if terms == 1 { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        }));
        assert!(poll_once(run.as_mut()).is_pending());
        test.fail("a", Error::new(kind, "the server is read-only"));
        advance_while_pending(&test, 60, run.as_mut());
        test.restore("a");
        // The I/O thread may still be abandoning the last attempt, so the last pause can begin at any time.
        eventually("the next term", async || {
            test.advance(SECOND);
            poll_once(run.as_mut()).map(Result::unwrap).is_ready()
        })
        .await;
    }
}

#[tokio::test]
async fn refusal_ends_a_new_candidate_but_not_a_follower() {
    let (backend, script) = Scripted::remote_shared("refused follower");
    let (election, other) = (Locks::new(backend).election("a"), Locks::new(MemoryBackend::shared("refused follower")));
    let refuse = || script.after_record_write(RecordFault::Fail(Error::misconfigured("permission denied")));
    let run = async move || election.run("me", async |_| ControlFlow::Break(())).await;
    refuse();
    assert_eq!(with_timeout(run()).await.unwrap_err().kind(), ErrorKind::Misconfigured);

    let guard = other.mutex("a").acquire().await.unwrap();
    let fail_over = async {
        eventually("it waits", async || other.inspect("a", Primitive::Mutex).await.unwrap().waiters == Some(1)).await;
        refuse();
        drop(guard);
    };
    with_timeout(async { tokio::join!(run(), fail_over) }).await.0.unwrap();
}

#[tokio::test]
async fn wrong_configuration_fails_even_after_an_outage() {
    let test = TestLocks::new();
    // Success with another lock says nothing about the permissions that an election needs.
    drop(test.locks().mutex("b").acquire().await.unwrap());
    test.fail("a", Error::unsent("the server is down"));
    let election = test.locks().election("a");
    let mut run = pin!(election.run("me", async |_| ControlFlow::Break(())));
    advance_while_pending(&test, 3, run.as_mut());
    test.fail("a", Error::misconfigured("the password is wrong"));
    test.advance(SECOND * 2);
    assert_eq!(with_timeout(run).await.unwrap_err().kind(), ErrorKind::Misconfigured);
}

#[test]
fn work_is_not_polled_after_term_ends() {
    let (test, steps) = (TestLocks::new(), AtomicU32::new(0));
    let election = test.locks().election("a");
    let mut run = pin!(election.run("me", |_| poll_fn(|_| {
        steps.fetch_add(1, Ordering::SeqCst);
        Poll::<ControlFlow<()>>::Pending
    })));
    assert!(poll_once(run.as_mut()).is_pending());
    test.lose("a");
    assert!(poll_once(run.as_mut()).is_pending());
    assert_eq!(steps.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn only_a_healthy_candidate_leads() {
    let (test, health) = (TestLocks::new(), Arc::new(AtomicBool::new(false)));
    let check = health.clone();
    let election = test.locks().election("a").health(move || check.load(Ordering::SeqCst));
    let mut run = pin!(election.run("me", |_| pending::<ControlFlow<()>>()));
    for is_healthy in [false, true, false, true] {
        health.store(is_healthy, Ordering::SeqCst);
        advance_while_pending(&test, 3, run.as_mut());
        assert_eq!(election.leader().await.unwrap().is_some(), is_healthy);
    }
}

#[tokio::test]
async fn leader_resigns_when_its_work_panics() {
    let election = Locks::memory().election("a");
    let candidate = election.clone();
    let work = async |_| -> ControlFlow<()> { panic!("the work fails") };
    assert!(tokio::spawn(async move { candidate.run("me", work).await }).await.unwrap_err().is_panic());
    assert!(election.leader().await.unwrap().is_none());
    assert!(election.try_campaign_for("next", Duration::ZERO).await.unwrap().is_some());
}

#[tokio::test]
async fn pause_of_zero_is_refused() {
    let election = Locks::memory().election("a").pause(Duration::ZERO);
    let error = election.run("me", async |_| ControlFlow::Break(())).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Misconfigured);
}

#[test]
fn longest_pause_does_not_overflow() {
    let test = TestLocks::new();
    let election = test.locks().election("a").pause(Duration::MAX);
    advance_while_pending(&test, 1, pin!(election.run("me", async |_| ControlFlow::<()>::Continue(()))));
}

#[tokio::test]
async fn observer_repeats_a_permanent_error() {
    let mut observer = Locks::new(Scripted::local().0).election("a").observe();
    for _ in 0..2 {
        assert_eq!(with_timeout(observer.next()).await.unwrap_err().kind(), ErrorKind::Unsupported);
    }
}

#[tokio::test]
async fn rejected_proclaim_keeps_previous_value() {
    let shared_backend = || MemoryBackend::shared("refused value");
    let leadership = Locks::new(shared_backend()).election("a").campaign("first").await.unwrap();
    let key = RecordKey { name: Name::new("a").unwrap(), kind: RecordKind::Election };
    let version = RecordVersion { token: leadership.token() + 1, revision: 1 };
    assert!(shared_backend().write(&key, &NewRecord { version, value: "next".into(), keep: None }).await.unwrap());
    assert_eq!(leadership.proclaim("late").await.unwrap_err().kind(), ErrorKind::Lost);
    assert_eq!(leadership.value(), "first");
}

#[test]
fn stopping_within_reports_every_reason_to_stop() {
    for reason in ["health", "loss", "cancel", "resignation"] {
        let (test, health) = (TestLocks::new(), Arc::new(AtomicBool::new(true)));
        let (check, cancel) = (health.clone(), blocking::CancelToken::new());
        let election = blocking::Locks::from(test.locks()).election("a").with_cancel(&cancel);
        let leadership = election.health(move || check.load(Ordering::SeqCst)).campaign("me").unwrap();
        let term = leadership.term();
        assert!(!term.stopping_within(Duration::ZERO));
        match reason {
            "health" => health.store(false, Ordering::SeqCst),
            "loss" => test.lose("a"),
            "cancel" => cancel.cancel(),
            _ => drop(leadership),
        }
        assert!(term.stopping_within(Duration::ZERO), "{reason}");
    }
}

#[tokio::test]
async fn elections_and_jobs_reject_the_guard_of_another_lock() {
    let locks = Locks::memory();
    for other in [locks.mutex("b"), Locks::memory().mutex("a")] {
        let guard = other.fenced().unwrap().acquire().await.unwrap();
        assert_eq!(locks.election("a").lead(&guard, "me").await.unwrap_err().kind(), ErrorKind::Misconfigured);
        assert_eq!(locks.mutex("a").job().start(&guard).await.unwrap_err().kind(), ErrorKind::Misconfigured);
    }
}

#[test]
fn work_is_dropped_when_a_sixth_of_the_lease_remains() {
    // Nothing drives this runtime, so the lease is not renewed.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (clock, working) = (ManualClock::new(), Arc::new(()));
    let locks = Locks::builder(MemoryBackend::new()).clock(clock.clone()).runtime(runtime.handle().clone()).build();
    let election = locks.election("a").lease(SECOND * 60);
    let mut run = pin!(election.run("me", async |_| {
        // This second reference exists until the work is dropped.
        let _working = working.clone();
        pending::<ControlFlow<()>>().await
    }));
    // The work is still running after 49 s, and has been dropped after 50 s.
    for (seconds, is_working) in [(0, true), (49, true), (1, false)] {
        clock.advance(SECOND * seconds);
        assert!(poll_once(run.as_mut()).is_pending());
        assert_eq!(Arc::strong_count(&working) > 1, is_working);
    }
}

#[test]
fn concurrent_proclamations_of_one_leader_all_succeed() {
    let leadership = blocking::Locks::from(Locks::memory()).election("a").campaign("first").unwrap();
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| (0..2000).for_each(|_| leadership.proclaim("next").unwrap()));
        }
    });
}

#[test]
fn close_ends_the_waits_of_observers_and_unhealthy_candidates() {
    let test = TestLocks::new();
    let election = test.locks().election("a").health(|| false);
    let mut observer = election.observe();
    assert!(matches!(poll_once(pin!(observer.next())), Poll::Ready(Ok(None))));
    let (mut change, mut campaign) = (pin!(observer.next()), pin!(election.campaign("me")));
    assert!(poll_once(change.as_mut()).is_pending() && poll_once(campaign.as_mut()).is_pending());
    blocking::Locks::from(test.locks()).close();
    test.advance(2 * SECOND);
    let ended = [poll_once(change).map_ok(drop), poll_once(campaign).map_ok(drop)];
    assert_eq!(ended.map(|wait| wait.map_err(|error| error.kind())), [Poll::Ready(Err(ErrorKind::Closed)); 2]);
}
