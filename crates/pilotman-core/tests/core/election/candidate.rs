//! Tests of candidates: shutdown, state across terms, and the status handle.

use std::future::{pending, poll_fn};
use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use pilotman_core::backend::BackendError;
use pilotman_core::clock::ManualClock;
use pilotman_core::memory::MemoryBackend;
use pilotman_core::testing::TestLocks;
use pilotman_core::{Error, ErrorKind, Locks, Primitive, blocking};
use tokio::sync::{mpsc, oneshot};

use crate::common::{eventually, poll_once, run_with_timeout, with_timeout};

const SECOND: Duration = Duration::from_secs(1);

/// Returns a shutdown signal that arrives when the sender is dropped.
fn signal() -> (oneshot::Sender<()>, impl Future<Output = ()> + Send + 'static) {
    let (stop, stopped) = oneshot::channel();
    (stop, async { _ = stopped.await })
}

/// Stands in for a connection pool, which the work borrows.
struct Pool(mpsc::UnboundedSender<(String, u64)>);

async fn store(pool: &Pool, order: &str, token: u64) {
    tokio::task::yield_now().await;
    pool.0.send((order.to_owned(), token)).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn spawned_candidate_keeps_its_state_across_terms_and_drains() {
    let (locks, (stop, shutdown)) = (Locks::memory(), signal());
    let ((orders, mut rx), (rows, mut stored)) = (mpsc::unbounded_channel::<String>(), mpsc::unbounded_channel());
    let election = locks.election("a").pause(Duration::from_millis(1));
    let (mut candidate, pool) = (election.candidate("me", shutdown), Pool(rows));
    let mut status = candidate.status();
    let task = tokio::spawn(async move {
        let mut count = 0;
        while let Some(leadership) = candidate.next_term().await? {
            leadership
                .run(async |term| {
                    loop {
                        tokio::select! {
                            () = term.stopping() => break,
                            Some(order) = rx.recv() => store(&pool, &order, term.token()).await,
                        }
                        count += 1;
                    }
                    store(&pool, &rx.recv().await.unwrap(), term.token()).await;
                })
                .await;
        }
        Ok::<_, Error>(count)
    });

    let mut store = async |order: &str| {
        orders.send(order.to_owned()).unwrap();
        let (row, token) = with_timeout(stored.recv()).await.unwrap();
        assert_eq!(row, order);
        token
    };
    let first = store("first").await;
    assert_eq!(with_timeout(status.changed()).await, Some(true));
    locks.force_release("a", Primitive::Mutex).await.unwrap();
    while with_timeout(status.changed()).await == Some(false) {}
    let second = store("second").await;
    assert!(second > first);

    drop(stop);
    assert!(status.is_leader());
    // The work may take an order either before or after it has seen the signal.
    while !task.is_finished() && orders.send("last".to_owned()).is_ok() {
        assert!(with_timeout(stored.recv()).await.is_none_or(|(_, token)| token == second));
    }
    assert!(with_timeout(task).await.unwrap().unwrap() >= 2);
    assert_eq!((status.changed().await, status.changed().await), (Some(false), None));
    assert!(election.leader().await.unwrap().is_none());
}

#[tokio::test]
async fn spawned_run_borrows_shared_state() {
    let (rows, mut stored) = mpsc::unbounded_channel();
    let (election, pool) = (Locks::memory().election("a"), Pool(rows));
    let task = tokio::spawn(async move {
        let order = String::from("only");
        election
            .run(&order, async |term| {
                store(&pool, &order, term.token()).await;
                ControlFlow::Break(())
            })
            .await
    });
    with_timeout(task).await.unwrap().unwrap();
    assert_eq!(stored.recv().await.unwrap().0, "only");
}

#[test]
fn leader_keeps_its_term_until_it_has_drained() {
    let (test, (stop, shutdown), (drain, drained)) = (TestLocks::new(), signal(), signal());
    let mut candidate = test.locks().election("a").candidate("me", shutdown);
    let (status, is_draining) = (candidate.status(), AtomicBool::new(false));
    let leadership = pollster::block_on(candidate.next_term()).unwrap().unwrap();
    let mut run = pin!(leadership.run(async |term| {
        term.stopping().await;
        is_draining.store(true, Ordering::SeqCst);
        drained.await;
        Ok::<_, Error>(7)
    }));
    assert!(poll_once(run.as_mut()).is_pending() && !is_draining.load(Ordering::SeqCst));
    drop(stop);
    assert!(poll_once(run.as_mut()).is_pending() && is_draining.load(Ordering::SeqCst) && status.is_leader());
    drop(drain);
    assert!(matches!(poll_once(run), Poll::Ready(Ok(Some(7)))));
    assert!(!status.is_leader());
    // The clock stands still, so the signal has also ended the pause after the term.
    assert!(matches!(poll_once(pin!(candidate.next_term())), Poll::Ready(Ok(None))));
    drop(test.hold("a"));
}

#[tokio::test]
async fn shutdown_ends_a_follower_and_a_candidate_in_an_outage() {
    for is_outage in [false, true] {
        let (test, (stop, shutdown)) = (TestLocks::new(), signal());
        let _leader = test.hold("a");
        if is_outage {
            test.fail("a", Error::unsent("the server is down"));
        }
        let mut candidate = test.locks().election("a").candidate("me", shutdown);
        let follower = tokio::spawn(async move { candidate.next_term().await });
        tokio::task::yield_now().await;
        drop(stop);
        assert!(with_timeout(follower).await.unwrap().unwrap().is_none());
        let locks = test.locks();
        eventually("it has left", async || locks.inspect("a", Primitive::Mutex).await.unwrap().waiters == Some(0))
            .await;
    }
}

#[tokio::test]
async fn no_term_begins_if_the_signal_arrives_during_the_campaign() {
    let (locks, has_arrived) = (Locks::memory(), Arc::new(AtomicBool::new(false)));
    let arrive = has_arrived.clone();
    // The health check runs inside the campaign, which then wins without another poll.
    let election = locks.election("a").health(move || {
        arrive.store(true, Ordering::SeqCst);
        true
    });
    let shutdown = poll_fn(move |_| if has_arrived.load(Ordering::SeqCst) { Poll::Ready(()) } else { Poll::Pending });
    let mut candidate = election.candidate("me", shutdown);
    for _ in 0..2 {
        assert!(candidate.next_term().await.unwrap().is_none());
    }
    assert!(locks.mutex("a").try_acquire().await.unwrap().is_some());
}

#[test]
fn status_is_false_before_the_leaders_task_runs_again() {
    for reason in ["deadline", "loss", "drop"] {
        // Nothing drives this runtime, so the lease is not renewed.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let clock = ManualClock::new();
        let locks = Locks::builder(MemoryBackend::new()).clock(clock.clone()).runtime(runtime.handle().clone()).build();
        let mut candidate = locks.election("a").lease(SECOND * 60).candidate("me", pending());
        let mut status = candidate.status();
        assert!(!status.is_leader() && poll_once(pin!(status.changed())).is_pending());
        let leadership = pollster::block_on(candidate.next_term()).unwrap().unwrap();
        let mut run = Some(Box::pin(leadership.run(async |_| pending::<()>().await)));
        assert!(poll_once(run.as_mut().unwrap().as_mut()).is_pending());
        assert_eq!(poll_once(pin!(status.changed())), Poll::Ready(Some(true)));

        let probe = status.clone();
        let mut change = pin!(status.changed());
        assert!(probe.is_leader() && poll_once(change.as_mut()).is_pending());
        match reason {
            "deadline" => clock.advance(SECOND * 60),
            "loss" => drop(pollster::block_on(locks.force_release("a", Primitive::Mutex)).unwrap()),
            _ => run = None,
        }
        assert!(!probe.is_leader(), "{reason}");
        assert_eq!(poll_once(change), Poll::Ready(Some(false)), "{reason}");
        assert!(run.is_none_or(|mut run| poll_once(run.as_mut()) == Poll::Ready(None)), "{reason}");
    }
}

#[tokio::test]
async fn lost_leadership_does_not_hide_the_next_term() {
    let locks = Locks::memory();
    let mut candidate = locks.election("a").pause(Duration::from_millis(1)).candidate("me", pending());
    let lost = candidate.next_term().await.unwrap();
    locks.force_release("a", Primitive::Mutex).await.unwrap();
    let _next = with_timeout(candidate.next_term()).await.unwrap();
    drop(lost);
    assert!(candidate.status().is_leader());
}

#[tokio::test]
async fn close_ends_a_candidate_that_has_led() {
    let locks = Locks::memory();
    let mut candidate = locks.election("a").pause(Duration::from_millis(1)).candidate("me", pending());
    drop(candidate.next_term().await.unwrap());
    locks.close().await;
    assert_eq!(with_timeout(candidate.next_term()).await.unwrap_err().kind(), ErrorKind::Closed);
}

#[test]
fn blocking_candidate_keeps_its_state_across_terms_and_drains() {
    run_with_timeout(|| {
        let (locks, shutdown) = (blocking::Locks::memory(), blocking::CancelToken::new());
        let election = locks.election("a").pause(Duration::from_millis(1)).with_cancel(&shutdown);
        let mut candidate = election.candidate("me");
        let (mut status, probe) = (candidate.status(), candidate.status());
        let leader = std::thread::spawn(move || {
            let mut led_at_end = Vec::new();
            while let Some(leadership) = candidate.next_term().unwrap() {
                leadership.run(|term| {
                    assert!(term.stopping_within(Duration::MAX));
                    led_at_end.push(probe.is_leader());
                });
            }
            led_at_end
        });
        assert_eq!(status.changed(), Some(true));
        locks.force_release("a", Primitive::Mutex).unwrap();
        while status.changed() == Some(false) {}
        shutdown.cancel();
        assert_eq!((status.changed(), status.changed()), (Some(false), None));
        assert_eq!(leader.join().unwrap(), [false, true]);
        assert!(election.leader().unwrap().is_none());
        let error = election.run("me", |_| ControlFlow::Break(())).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Cancelled);
    });
}
