//! Beside a leader, a crowd of tasks arrives at once. Each takes a free name of its own.

use std::pin::pin;
use std::time::{Duration, Instant};

use pilotman::{Held, Locks};
use pilotman_testkit::proxy::Proxy;
use pilotman_testkit::{unique, wait};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use crate::server::Server;

/// The attempts that a client has in flight at first.
const SLOTS: usize = 64;
/// The speed of the throttled server. It serves a client's slots in a quarter of the operation timeout.
const TASKS_PER_TIMEOUT: usize = 4 * SLOTS;

const HOLD_TIME: Duration = Duration::from_millis(100);
const WAIT_LIMIT: Duration = Duration::from_secs(60);
/// Huge crowds keep a debug build busy for minutes.
const HUGE_WAIT_LIMIT: Duration = Duration::from_secs(300);

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Start {
    /// The crowd arrives after the election.
    Warm,
    /// The crowd arrives just after the candidate, before the first connection.
    Cold,
}

/// Throttles the server, so that a small crowd takes several operation timeouts.
pub(crate) fn on_slow_server(server: &Server, timeout: Duration, options: &str, start: Start) {
    let proxies: Vec<_> = server.ports.iter().map(|port| Proxy::in_front_of(*port).unwrap()).collect();
    let ports: Vec<_> = proxies.iter().map(Proxy::port).collect();
    let open = || server.open(&ports, &format!("{options}&operation-timeout={}ms", timeout.as_millis()));
    Runtime::new().unwrap().block_on(async {
        // A server that has just started is slow, and lacks the tables.
        let patient = server.open(&server.ports, "operation-timeout=20s");
        lead(&patient, async |_| serve(&patient, SLOTS, WAIT_LIMIT).await).await;
        patient.close().await;

        // Large batches need fewer bytes for each task, so the first crowd can end too soon.
        for timeouts in [4, 8] {
            let mut locks = open();
            throttle(&proxies, &locks, timeout).await;
            if start == Start::Cold {
                std::mem::replace(&mut locks, open()).close().await;
            }
            if serve_beside_leader(&locks, timeouts * TASKS_PER_TIMEOUT, WAIT_LIMIT, start).await > timeout * 3 {
                return;
            }
        }
        panic!("the server is too fast for this test: no crowd took three operation timeouts");
    });
}

pub(crate) fn with_defaults(server: &Server, tasks: usize, start: Start) {
    let locks = server.open(&server.ports, "");
    Runtime::new().unwrap().block_on(serve_beside_leader(&locks, tasks, HUGE_WAIT_LIMIT, start));
}

/// Measures how many bytes a task sends on this backend, and limits each node to [`TASKS_PER_TIMEOUT`].
async fn throttle(proxies: &[Proxy], locks: &Locks, timeout: Duration) {
    // Opens the connections, so that their logins aren't measured.
    serve(locks, SLOTS, WAIT_LIMIT).await;
    let before: Vec<_> = proxies.iter().map(Proxy::request_bytes).collect();
    serve(locks, SLOTS, WAIT_LIMIT).await;
    for (proxy, before) in proxies.iter().zip(before) {
        let bytes_per_timeout = (proxy.request_bytes() - before) * TASKS_PER_TIMEOUT / SLOTS;
        proxy.throttle(bytes_per_timeout * 1000 / timeout.as_millis() as usize);
    }
}

/// Returns how long the crowd took.
async fn serve_beside_leader(locks: &Locks, tasks: usize, limit: Duration, start: Start) -> Duration {
    // On a warm start, `serve` is first polled once the leader has been elected.
    let mut crowd = pin!(serve(locks, tasks, limit));
    let took = match start {
        Start::Warm => lead(locks, async |held| keep_term(held, crowd.as_mut()).await).await,
        Start::Cold => {
            let (sender, served) = tokio::sync::oneshot::channel();
            let leader = lead(locks, async |held| keep_term(held, served).await.unwrap());
            tokio::join!(biased; leader, async { sender.send(crowd.await).unwrap() }).0
        }
    };
    assert_eq!(locks.close_and_report(wait::LIMIT).await, [""; 0]);
    took
}

/// Runs `work` as the leader, or under a mutex if the backend has no elections.
async fn lead<T>(locks: &Locks, work: impl AsyncFnOnce(&Held) -> T) -> T {
    let name = format!("leader-{}", unique());
    if !locks.capabilities().records {
        let guard = locks.mutex(name).acquire_timeout(WAIT_LIMIT).await.expect("the leader gets its lock");
        let output = work(&guard.held()).await;
        guard.finish().await.expect("the leader releases its lock");
        return output;
    }
    let leadership = locks.election(name).campaign("leader").await.expect("the candidate is elected");
    let term = leadership.term();
    // Unlike the hold, the term ends as soon as only a sixth of the lease is left.
    tokio::select! {
        None = leadership.run(async |_| std::future::pending::<()>().await) => panic!("the leader lost its term"),
        output = work(&term) => output,
    }
}

/// Waits for the crowd, and for two renewals since its arrival. A session has heartbeats instead.
async fn keep_term<T>(held: &Held, crowd: impl Future<Output = T>) -> T {
    let renewals = held.renewals();
    let output = crowd.await;
    wait::until("the leader's lease is renewed twice", || {
        held.ensure_held().expect("the leader keeps its lock");
        held.remaining().is_none() || held.renewals() >= renewals + 2
    })
    .await;
    output
}

/// Starts all tasks at once, and returns how long they took. Panics at the first failure.
async fn serve(locks: &Locks, tasks: usize, limit: Duration) -> Duration {
    let (prefix, start, mut crowd) = (unique(), Instant::now(), JoinSet::new());
    for number in 0..tasks {
        let mutex = locks.mutex(format!("{prefix}-{number:06}"));
        crowd.spawn(async move {
            let guard = mutex.acquire_timeout(limit).await?;
            tokio::time::sleep(HOLD_TIME).await;
            guard.finish().await
        });
    }
    wait::within("the crowd is served", limit * 2, async {
        while let Some(result) = crowd.join_next().await {
            if let Err(error) = result.unwrap() {
                panic!("a task failed after {:?}, with {} of {tasks} left: {error}", start.elapsed(), crowd.len());
            }
        }
    })
    .await;
    println!("{tasks} tasks took {:?}", start.elapsed());
    start.elapsed()
}
