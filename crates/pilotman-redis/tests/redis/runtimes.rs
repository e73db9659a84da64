//! Tests callers on their own runtimes, which share the connection of the I/O thread.

use std::future::Future;
use std::pin::pin;
use std::thread;

use futures_util::FutureExt;
use pilotman_core::{Locks, Release, blocking};
use pilotman_redis::Redlock;
use tokio::runtime::{Builder, Runtime};

use crate::common::{SHORT_TIMEOUT, at, locks_at, nothing_left};
use crate::redlock::quorum::{TestNodes, checked, quorum_locks, redlock};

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

on_both_backends!(release_never_overtakes_the_acquire_that_it_undoes, callers_of_all_kinds_share_a_connection);

fn quorum_at(ports: &[u16]) -> Redlock {
    redlock(ports.iter().copied().map(at))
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
    Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

fn run_task<T: Send + 'static>(runtime: &Runtime, task: impl Future<Output = T> + Send + 'static) -> T {
    runtime.block_on(runtime.spawn(task)).unwrap()
}

fn release_never_overtakes_the_acquire_that_it_undoes(nodes: TestNodes) {
    let locks = connect(&nodes.ports());
    run_task(&runtime(), async move {
        for yields in 0..6 {
            locks.check().await.unwrap();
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
