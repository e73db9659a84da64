//! Tests that holds never overlap on a faulty network.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use pilotman_core::Locks;
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::proxy::{Cut, Flow, Proxy};

use crate::common::{client, locks_with, ms, options, unique, wait_for_queue, zookeeper};

const CLIENTS: usize = 4;
const RUN_TIME: Duration = Duration::from_secs(15);
const SESSION_TIMEOUT: Duration = Duration::from_millis(1500);

/// The time during which a guard reported a hold, and its token.
#[derive(Debug, Clone, Copy)]
struct HoldInterval {
    from: Instant,
    until: Instant,
    token: u64,
}

/// Acquires the lock repeatedly, and keeps it for a while or until it is lost.
async fn contend(client: usize, locks: Locks, name: String, end: Instant, history: Arc<Mutex<Vec<HoldInterval>>>) {
    let mutex = locks.mutex(&name);
    let mut random = client as u64;
    while Instant::now() < end {
        let Ok(Some(guard)) = mutex.try_acquire_for(ms(1000)).await else { continue };
        let (from, token) = (Instant::now(), guard.token().unwrap());
        random = (random * 31 + 17) % 97;
        // About one hold in seven outlasts the session timeout. The others last less than 100 ms.
        let hold_time = ms(if random.is_multiple_of(7) { 2500 } else { random });
        let mut until = from;
        loop {
            // Read the clock first: the hold may be lost right after the check.
            let now = Instant::now();
            if guard.ensure_held().is_err() {
                break;
            }
            until = now;
            if from.elapsed() >= hold_time {
                break;
            }
            tokio::time::sleep(ms(1)).await;
        }
        history.lock().unwrap().push(HoldInterval { from, until, token });
        drop(guard);
    }
    locks.close().await;
}

/// Injects faults into one connection at a time.
async fn inject_faults(proxies: &[Proxy], end: Instant) {
    let mut random: u64 = 7;
    while Instant::now() < end {
        random = (random * 1103 + 12_345) % 65_537;
        let proxy = &proxies[(random % proxies.len() as u64) as usize];
        match random % 5 {
            0 => proxy.cut(Cut::Reset),
            1 => proxy.replies(Flow::Drop),
            2 => proxy.requests(Flow::Hold),
            3 => {
                proxy.requests(Flow::Hold);
                proxy.replies(Flow::Hold);
            }
            _ => proxy.delay(ms(20), ms(50)),
        }
        tokio::time::sleep(ms(100 + random % 1900)).await;
        proxy.delay(Duration::ZERO, Duration::ZERO);
        proxy.pass().unwrap();
        tokio::time::sleep(ms(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: 20 s; faults::expiry_is_reported_before_next_grant shows the same for one cut"]
async fn holds_never_overlap_on_faulty_network_in_real_time() {
    keep_defaults();
    let port = zookeeper();
    let (admin, name) = (client(port).await, unique("history"));
    let proxies: Vec<Proxy> = (0..CLIENTS).map(|_| Proxy::in_front_of(port).unwrap()).collect();
    let (end, history) = (Instant::now() + RUN_TIME, Arc::new(Mutex::new(Vec::new())));
    let clients: Vec<_> = proxies
        .iter()
        .enumerate()
        .map(|(index, proxy)| {
            let locks = locks_with(options(proxy.port()).session_timeout(SESSION_TIMEOUT).connect_timeout(ms(2000)));
            tokio::spawn(contend(index, locks, name.clone(), end, history.clone()))
        })
        .collect();
    inject_faults(&proxies, end).await;
    for client in clients {
        client.await.unwrap();
    }
    let mut history = history.lock().unwrap().clone();
    history.sort_by_key(|held| held.from);
    println!("{} holds", history.len());
    assert!(history.len() > 20, "{} holds", history.len());
    for pair in history.windows(2) {
        assert!(pair[0].until <= pair[1].from, "two holders: {pair:?}");
        assert!(pair[0].token < pair[1].token, "the token didn't increase: {pair:?}");
    }
    wait_for_queue(&admin, &format!("/{name}"), 0).await;
}
