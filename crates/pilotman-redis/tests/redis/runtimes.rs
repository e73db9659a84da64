//! Tests that holds survive whatever happens to a runtime that has borrowed the connection.
//!
//! The I/O thread lends a connection to a runtime that uses it heavily (the *borrower*); see `src/node/loan.rs`.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::task::{Context, Wake, Waker};
use std::thread;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use pilotman_core::{HoldState, Locks, Release, blocking};
use pilotman_redis::Redlock;
use pilotman_testkit::proxy::{Cut, Proxy};
use tokio::runtime::{Builder, Runtime};

use crate::common::{LONG, SHORT_TIMEOUT, at, eventually, get, locks_at, ms, nothing_left};
use crate::redlock::quorum::{TestNodes, checked, quorum_locks, redlock};

const WORKER: &str = "borrower";
/// A lease that is not renewed during a test.
const ENDLESS_LEASE: Duration = LONG.saturating_mul(100);

/// Runs each function as two tests: on a single Redis, and on a quorum.
macro_rules! on_both_backends {
    ($($test:ident),* $(,)?) => {$(
        mod $test {
            #[test]
            fn single() {
                super::$test(super::TestNodes::start(1));
            }

            #[test]
            fn quorum() {
                super::$test(super::start_quorum());
            }
        }
    )*};
}

on_both_backends!(
    holds_survive_a_blocked_borrower,
    holds_survive_a_starved_borrower,
    holds_survive_a_borrower_that_is_gone,
    loss_is_reported_while_the_borrower_is_blocked,
    release_never_overtakes_the_acquire_that_it_undoes,
    borrowed_connection_is_replaced_after_a_cut_and_ends_with_close_in_real_time,
    callers_of_all_kinds_share_a_connection,
);

fn quorum_at(ports: &[u16]) -> Redlock {
    redlock(ports.iter().copied().map(at)).longest_lease(ENDLESS_LEASE)
}

fn start_quorum() -> TestNodes {
    let nodes = TestNodes::start(3);
    runtime().block_on(nodes.initialize_with(quorum_at(&nodes.ports())));
    nodes
}

/// Connects to a single Redis, or to a quorum if there are several ports.
fn connect(ports: &[u16]) -> Locks {
    pilotman_testkit::client::keep_defaults();
    match ports {
        [port] => locks_at(*port),
        _ => runtime().block_on(checked(quorum_locks(quorum_at(ports)))),
    }
}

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

fn assert_holds_survive(nodes: &TestNodes, fault: Fault) {
    let (locks, borrower, other) = (connect(&nodes.ports()), runtime(), runtime());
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

fn holds_survive_a_blocked_borrower(nodes: TestNodes) {
    assert_holds_survive(&nodes, Fault::Blocked);
}

fn holds_survive_a_starved_borrower(nodes: TestNodes) {
    assert_holds_survive(&nodes, Fault::Starved);
}

fn holds_survive_a_borrower_that_is_gone(nodes: TestNodes) {
    assert_holds_survive(&nodes, Fault::Gone);
}

fn loss_is_reported_while_the_borrower_is_blocked(nodes: TestNodes) {
    let locks = connect(&nodes.ports());
    run_task(&runtime(), async move {
        // Use a long lease, so that no renewal ends the loan.
        let guard = locks.mutex("m").lease(ENDLESS_LEASE).acquire().await.unwrap();
        nodes.held_on("m", nodes.0.len()).await;
        let value = get(&nodes.0[0], "m").unwrap();
        let [kind, id, .., host, pid, random] = value.split(':').collect::<Vec<_>>()[..] else { panic!("{value}") };
        let channel = format!("pilotman:push:{host}:{pid}:{random}");
        borrow_connection(&locks).await;
        for node in &nodes.0 {
            assert_eq!(node.cli(&["PUBLISH", &channel, &format!("lost {kind}:{id}")]).unwrap().integer(), Some(1));
        }
        let start = Instant::now();
        while guard.state() != HoldState::Lost {
            assert!(start.elapsed() < LONG, "nobody reads the connection");
            thread::sleep(ms(5));
        }
    });
}

fn release_never_overtakes_the_acquire_that_it_undoes(nodes: TestNodes) {
    let locks = connect(&nodes.ports());
    run_task(&runtime(), async move {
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
        match &nodes.0[..] {
            [node] => nothing_left(node, SHORT_TIMEOUT).await,
            _ => nodes.nothing_left(SHORT_TIMEOUT).await,
        }
    });
}

fn borrowed_connection_is_replaced_after_a_cut_and_ends_with_close_in_real_time(nodes: TestNodes) {
    let proxies = nodes.proxies().0;
    let locks = connect(&proxies.iter().map(Proxy::port).collect::<Vec<_>>());
    run_task(&runtime(), async move {
        borrow_connection(&locks).await;
        proxies.iter().for_each(|proxy| proxy.cut(Cut::Reset));
        borrow_connection(&locks).await;
        locks.close().await;
        eventually("the connections end", LONG, || proxies.iter().all(|proxy| proxy.open_connections() == 0)).await;
    });
}

fn callers_of_all_kinds_share_a_connection(nodes: TestNodes) {
    const PAIRS: usize = 100;
    let locks = connect(&nodes.ports());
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
