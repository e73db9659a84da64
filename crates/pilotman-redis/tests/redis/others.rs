//! Tests interoperability with programs that lock with a plain `SET key id NX PX`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Instant;

use pilotman_testkit::servers::redis::{Node, Reply};

use crate::common::{LONG, SHORT_TIMEOUT, THEIRS, get, granted, locks_at, ms, nothing_left, queued, waiter};

const FOREIGN_ACQUIRE: [&str; 6] = ["SET", "m", THEIRS, "NX", "PX", "60000"];

fn ok() -> Reply {
    Reply::Text("OK".to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn waiter_polls_until_a_foreign_holder_releases() {
    let node = Node::start(&[]).unwrap();
    let locks = locks_at(node.port());
    assert_eq!(node.cli(&FOREIGN_ACQUIRE).unwrap(), ok());
    assert!(locks.mutex("m").try_acquire().await.unwrap().is_none());
    let waiting_task = waiter(&locks.mutex("m"));
    queued(&node, "m", 1).await;
    tokio::time::sleep(ms(700)).await;
    assert!(!waiting_task.is_finished());
    assert_eq!(get(&node, "m").as_deref(), Some(THEIRS));
    node.cli(&["DEL", "m"]).unwrap();
    let guard = granted("the waiter gets the released lock", SHORT_TIMEOUT, waiting_task).await;
    assert_eq!(node.cli(&FOREIGN_ACQUIRE).unwrap(), Reply::Nil, "we exclude plain holders");
    guard.release().await.unwrap();
    assert_eq!(node.cli(&FOREIGN_ACQUIRE).unwrap(), ok());
    // Some programs write locks without an expiry.
    node.cli(&["SET", "m", "0123456789abcdef0123456789abcdef"]).unwrap();
    let waiting_task = waiter(&locks.mutex("m"));
    queued(&node, "m", 1).await;
    node.cli(&["DEL", "m"]).unwrap();
    drop(granted("the waiter gets the lock that had no expiry", SHORT_TIMEOUT, waiting_task).await);
    nothing_left(&node, SHORT_TIMEOUT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn waiter_gets_lock_after_a_foreign_hold_expires() {
    let node = Node::start(&[]).unwrap();
    let locks = locks_at(node.port());
    node.cli(&["SET", "m", THEIRS, "NX", "PX", "1500"]).unwrap();
    drop(granted("the waiter gets the expired lock", SHORT_TIMEOUT, waiter(&locks.mutex("m"))).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_plain_poller_gets_its_turn_among_hand_offs() {
    let node = Node::start(&[]).unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let (grants, holders) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let mut tasks = Vec::new();
    for _ in 0..2 {
        let locks = locks_at(node.port());
        for _ in 0..2 {
            let (locks, stop, grants, holders) = (locks.clone(), stop.clone(), grants.clone(), holders.clone());
            tasks.push(tokio::spawn(async move {
                while !stop.load(Ordering::Relaxed) {
                    let guard = locks.mutex("m").acquire().await.unwrap();
                    assert_eq!(holders.fetch_add(1, Ordering::SeqCst), 0, "two holders");
                    grants.fetch_add(1, Ordering::Relaxed);
                    holders.fetch_sub(1, Ordering::SeqCst);
                    guard.release().await.unwrap();
                }
            }));
        }
    }
    let (mut client, our_grants, holder_count) = (node.connect().unwrap(), grants.clone(), holders.clone());
    let polling = tokio::task::spawn_blocking(move || {
        for turn in 0..5 {
            let (start, before) = (Instant::now(), our_grants.load(Ordering::Relaxed));
            while client.call(&FOREIGN_ACQUIRE).unwrap() != ok() {
                assert!(start.elapsed() < LONG, "turn {turn} never came");
                std::thread::sleep(ms(3));
            }
            assert_eq!(holder_count.fetch_add(1, Ordering::SeqCst), 0, "two holders");
            let grants = our_grants.load(Ordering::Relaxed) - before;
            println!("turn {turn} came after {:?}, while {grants} others had theirs", start.elapsed());
            std::thread::sleep(ms(30));
            holder_count.fetch_sub(1, Ordering::SeqCst);
            assert_eq!(client.call(&["DEL", "m"]).unwrap(), Reply::Integer(1));
            let (start, before) = (Instant::now(), our_grants.load(Ordering::Relaxed));
            while our_grants.load(Ordering::Relaxed) < before + 50 {
                assert!(start.elapsed() < LONG, "our clients no longer get the lock");
                std::thread::sleep(ms(1));
            }
        }
    });
    polling.await.unwrap();
    stop.store(true, Ordering::Relaxed);
    for task in tasks {
        task.await.unwrap();
    }
    nothing_left(&node, SHORT_TIMEOUT).await;
}
