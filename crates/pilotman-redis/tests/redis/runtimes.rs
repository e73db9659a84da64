//! Tests that holds survive whatever happens to a runtime that has borrowed the connection.
//!
//! The I/O thread lends a connection to a runtime that uses it heavily (the *borrower*); see `src/node/loan.rs`.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::task::{Context, Wake, Waker};
use std::thread;
use std::time::Instant;

use futures_util::FutureExt;
use pilotman_core::{HoldState, Locks, Release, blocking};
use pilotman_testkit::proxy::{Cut, Proxy};
use pilotman_testkit::servers::redis::Node;
use tokio::runtime::{Builder, Runtime};

use crate::common::{LONG, SHORT_TIMEOUT, eventually, get, locks_at, ms, nothing_left};

const WORKER: &str = "borrower";

fn runtime() -> Runtime {
    Builder::new_multi_thread().worker_threads(1).thread_name(WORKER).enable_all().build().unwrap()
}

fn run_task<T: Send + 'static>(runtime: &Runtime, task: impl Future<Output = T> + Send + 'static) -> T {
    runtime.block_on(runtime.spawn(task)).unwrap()
}

/// Detects wake-ups from any thread other than the worker.
struct ThreadSwitchDetector(Waker, Arc<AtomicBool>);

impl Wake for ThreadSwitchDetector {
    fn wake(self: Arc<Self>) {
        self.1.fetch_or(thread::current().name() != Some(WORKER), Ordering::SeqCst);
        self.0.wake_by_ref();
    }
}

/// Acquires and releases until no other thread is involved, which shows that the connection is lent to this runtime.
async fn borrow_connection(locks: &Locks) {
    let (start, has_switched) = (Instant::now(), Arc::new(AtomicBool::new(true)));
    while has_switched.swap(false, Ordering::SeqCst) {
        assert!(start.elapsed() < LONG, "replies still come through the I/O thread");
        let mut pairs = pin!(async {
            for _ in 0..4 {
                locks.mutex("busy").acquire().await.unwrap().release().await.unwrap();
            }
        });
        let mut waits = 0;
        poll_fn(|cx| {
            let waker = Waker::from(Arc::new(ThreadSwitchDetector(cx.waker().clone(), has_switched.clone())));
            let poll = pairs.as_mut().poll(&mut Context::from_waker(&waker));
            waits += u32::from(poll.is_pending());
            poll
        })
        .await;
        // Each of the 8 requests (4 acquires and 4 releases) should return `Pending`. If one didn't, another thread
        // delivered its reply.
        has_switched.fetch_or(waits < 8, Ordering::SeqCst);
    }
}

/// What happens to the borrower.
#[derive(Clone, Copy, PartialEq)]
enum Fault {
    Blocked,
    Starved,
    Gone,
}

fn assert_holds_survive(fault: Fault) {
    let node = Node::start(&[]).unwrap();
    let (locks, borrower, other) = (locks_at(node.port()), runtime(), runtime());
    let other_guard = other.block_on(locks.mutex("beside").lease(ms(6000)).acquire()).unwrap();
    let ((send_guard, receive_guard), (_stop_on_drop, stop)) = (mpsc::channel(), mpsc::channel::<()>());
    let borrower_locks = locks.clone();
    borrower.spawn(async move {
        let guard = borrower_locks.mutex("own").lease(ms(6000)).acquire().await.unwrap();
        borrow_connection(&borrower_locks).await;
        send_guard.send(guard).unwrap();
        while fault != Fault::Gone && stop.recv_timeout(ms(3)) == Err(mpsc::RecvTimeoutError::Timeout) {
            if fault == Fault::Starved {
                // Keep the connection on loan, while leaving the runtime little time to poll it.
                borrower_locks.mutex("busy").acquire().await.unwrap().release().await.unwrap();
            }
        }
    });
    let borrower_guard = receive_guard.recv().unwrap();
    if fault == Fault::Gone {
        drop(borrower);
    }
    for (before, guard) in [borrower_guard, other_guard].map(|guard| (guard.renewals(), guard)) {
        other.block_on(eventually("a renewal", LONG, || guard.renewals() > before || guard.state() == HoldState::Lost));
        assert_eq!(other.block_on(guard.release()).unwrap(), Release::Released);
    }
}

#[test]
fn holds_survive_a_blocked_borrower() {
    assert_holds_survive(Fault::Blocked);
}

#[test]
fn holds_survive_a_starved_borrower() {
    assert_holds_survive(Fault::Starved);
}

#[test]
fn holds_survive_a_borrower_that_is_gone() {
    assert_holds_survive(Fault::Gone);
}

#[test]
fn loss_is_reported_while_the_borrower_is_blocked() {
    let node = Node::start(&[]).unwrap();
    run_task(&runtime(), async move {
        let locks = locks_at(node.port());
        // Use a long lease, so that no renewal ends the loan.
        let guard = locks.mutex("m").lease(100 * LONG).acquire().await.unwrap();
        let value = get(&node, "m").unwrap();
        let [_, id, _, _, owner] = value.splitn(5, ':').collect::<Vec<_>>()[..] else { panic!("{value}") };
        borrow_connection(&locks).await;
        node.cli(&["PUBLISH", &format!("pilotman:push:{owner}"), &format!("lost pm:{id}")]).unwrap();
        let start = Instant::now();
        while guard.state() != HoldState::Lost {
            assert!(start.elapsed() < LONG, "nobody reads the connection");
            thread::sleep(ms(5));
        }
    });
}

#[test]
fn release_never_overtakes_the_acquire_that_it_undoes() {
    let node = Node::start(&[]).unwrap();
    run_task(&runtime(), async move {
        let locks = locks_at(node.port());
        for yields in 0..6 {
            borrow_connection(&locks).await;
            let mutex = locks.mutex(format!("cancelled:{yields}"));
            let mut acquire = pin!(mutex.acquire());
            drop(acquire.as_mut().now_or_never());
            for _ in 0..yields {
                tokio::task::yield_now().await;
            }
        }
        locks.check().await.unwrap();
        nothing_left(&node, SHORT_TIMEOUT).await;
    });
}

#[test]
fn borrowed_connection_is_replaced_after_a_cut_and_ends_with_close() {
    let node = Node::start(&[]).unwrap();
    let proxy = Proxy::in_front_of(node.port()).unwrap();
    run_task(&runtime(), async move {
        let locks = locks_at(proxy.port());
        borrow_connection(&locks).await;
        proxy.cut(Cut::Reset);
        borrow_connection(&locks).await;
        locks.close().await;
        eventually("the connection ends", LONG, || proxy.open_connections() == 0).await;
    });
}

#[test]
fn callers_of_all_kinds_share_a_connection() {
    const PAIRS: usize = 100;
    let node = Node::start(&[]).unwrap();
    let locks = locks_at(node.port());
    let without_io = Builder::new_multi_thread().worker_threads(1).build().unwrap();
    let runtimes = [without_io, Builder::new_current_thread().build().unwrap(), runtime(), runtime()];
    let pairs_on = |runtime: &Runtime| {
        let mutex = locks.mutex(runtime.handle().id().to_string());
        run_task(runtime, async move {
            for _ in 0..PAIRS {
                let guard = mutex.try_acquire().await.unwrap().unwrap();
                assert_eq!(guard.release().await.unwrap(), Release::Released);
            }
        });
    };
    // Run each runtime alone first, so that it is busy enough to borrow the connection.
    runtimes.iter().for_each(pairs_on);
    thread::scope(|scope| {
        for runtime in &runtimes {
            scope.spawn(move || pairs_on(runtime));
        }
        let mutex = blocking::Locks::from(locks.clone()).mutex("without tokio");
        for _ in 0..PAIRS {
            assert_eq!(mutex.acquire().unwrap().release().unwrap(), Release::Released);
        }
    });
}
