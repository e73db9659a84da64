//! Programs that poll their acquires late, on a healthy server. Each runs on a runtime with one thread.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{FutureExt, StreamExt, stream};
use pilotman::{ErrorKind, Locks, Mutex};
use pilotman_testkit::proxy::Proxy;
use pilotman_testkit::unique;
use tokio::time::{sleep, timeout};

use crate::server::Server;

const MILLI: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// Returns a connected client whose server is `round_trip` away.
async fn connect(server: &Server, round_trip: Duration) -> (Locks, Vec<Proxy>) {
    let proxies: Vec<_> = server.ports.iter().map(|port| Proxy::in_front_of(*port).unwrap()).collect();
    let locks = server.open(&Vec::from_iter(proxies.iter().map(Proxy::port)), "");
    locks.mutex(unique()).acquire().await.unwrap().finish().await.unwrap();
    for proxy in &proxies {
        proxy.delay(round_trip / 2, round_trip / 2);
    }
    (locks, proxies)
}

fn free_mutexes(locks: &Locks, count: usize) -> impl Iterator<Item = Mutex> {
    let prefix = unique();
    (0..count).map(move |number| locks.mutex(format!("{prefix}:{number}")))
}

pub(crate) async fn slow_loop_gets_all_locks_in_real_time(server: &Server) {
    let (locks, _proxies) = connect(server, 2 * MILLI).await;
    let attempts = free_mutexes(&locks, 200).map(|mutex| async move { mutex.try_acquire().await });
    let mut answers = stream::iter(attempts).buffer_unordered(100);
    while let Some(answer) = answers.next().await {
        let _guard = answer.unwrap().expect("the lock is free");
        sleep(30 * MILLI).await;
    }
}

pub(crate) async fn waits_outlast_a_blocked_worker_in_real_time(server: &Server) {
    let (locks, _proxies) = connect(server, 20 * MILLI).await;
    let wait = |mutex: Mutex| tokio::spawn(async move { mutex.acquire().await.map(drop) });
    let waits: Vec<_> = free_mutexes(&locks, 50).map(wait).collect();
    for _ in 0..2 {
        sleep(5 * MILLI).await;
        std::thread::sleep(3 * SECOND);
    }
    for answer in join_all(waits).await {
        answer.unwrap().unwrap();
    }
}

pub(crate) async fn expired_wait_keeps_no_lock_in_real_time(server: &Server) {
    let name = unique();
    let [here, elsewhere] = [(); 2].map(|()| server.open(&server.ports, "").mutex(&name));
    let holder = elsewhere.acquire().await.unwrap();
    let mut wait = pin!(here.try_acquire_for(SECOND));
    timeout(200 * MILLI, &mut wait).await.unwrap_err();
    sleep(3 * SECOND).await;
    holder.finish().await.unwrap();
    sleep(SECOND).await;

    elsewhere.try_acquire().await.unwrap().expect("nobody has the lock").finish().await.unwrap();
    assert!(wait.await.unwrap().is_none(), "the lock was held until the timeout");
}

pub(crate) async fn paused_stream_is_named_as_the_cause_under_load_in_real_time(server: &Server) {
    let (locks, _proxies) = connect(server, 2 * MILLI).await;
    let runs = free_mutexes(&locks, 10_000).map(|mutex| async move { mutex.run(async |_| ()).await });
    let mut runs: Vec<_> = runs.map(Box::pin).collect();
    runs.retain_mut(|run| run.now_or_never().is_none());

    let error = locks.mutex(unique()).acquire_timeout(SECOND / 2).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Unavailable && error.to_string().contains("polled late"), "{error}");
    runs.truncate(500);
    for answer in join_all(runs).await {
        answer.unwrap();
    }
}
