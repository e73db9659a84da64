//! Tests of the concurrent attempts of `acquire_all`.

use pilotman_core::{Guard, Primitive};

use super::*;

const ROUND_TRIP: Duration = Duration::from_millis(10);

fn pipelining() -> Server {
    Server { round_trip: ROUND_TRIP, pipelines_attempts: true, ..Server::default() }
}

/// Returns how many attempts began at each point in time, and forgets them.
fn groups(server: &Server) -> Vec<usize> {
    std::mem::take(&mut *server.attempts.lock().unwrap()).chunk_by(PartialEq::eq).map(<[_]>::len).collect()
}

async fn held(locks: &Locks) -> Vec<String> {
    let mut held = Vec::new();
    for name in names(5) {
        if !locks.inspect(&name, Primitive::Mutex).await.unwrap().holders.is_empty() {
            held.push(name);
        }
    }
    held
}

/// Takes a lock with other options, so that it has a lock queue of its own.
async fn take(locks: &Locks, name: &str) -> Guard {
    locks.mutex(name).retry(SECOND).acquire().await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn first_lock_is_taken_alone_and_the_others_in_groups() {
    let (locks, server) = open(pipelining(), LockOptions::default());
    let _all = locks.acquire_all(names(200)).await.unwrap();
    assert_eq!(groups(&server), [1, 128, 71]);
    let _all = locks.with_options(timeout(SECOND)).try_acquire_all(["/a", "/b", "/c"]).await.unwrap().unwrap();
    assert_eq!(groups(&server), [1, 2], "names that may be aliases");

    let (locks, server) = open(Server { batch_size: Some(20), ..pipelining() }, LockOptions::default());
    let _all = locks.acquire_all(names(50)).await.unwrap();
    assert_eq!(groups(&server), [1, 20, 20, 9]);
}

#[tokio::test(start_paused = true)]
async fn attempts_that_take_turns_do_not_time_out() {
    for (round_trip, size) in [(ROUND_TRIP, 16), (5 * ROUND_TRIP, 5), (SECOND / 2, 1)] {
        let server = Server { round_trip, connection: Some(tokio::sync::Mutex::new(())), ..Server::default() };
        let (locks, server) = open(server, LockOptions::default());
        let _all = locks.try_acquire_all(names(50)).await.unwrap().unwrap();
        assert_eq!(groups(&server)[..2], [1, size]);
    }
}

#[tokio::test(start_paused = true)]
async fn wait_begins_after_the_later_locks_are_released() {
    let (locks, server) = open(pipelining(), LockOptions::default());
    let blocker = take(&locks, "n002").await;
    groups(&server);
    let all = tokio::spawn({
        let locks = locks.clone();
        async move { locks.acquire_all(names(5)).await }
    });
    sleep(ROUND_TRIP * 5 / 2).await;
    assert_eq!((groups(&server), held(&locks).await), (vec![1, 4], names(5)));
    while groups(&server).is_empty() {
        sleep(ROUND_TRIP / 10).await;
    }
    assert_eq!(held(&locks).await, names(3));
    drop(blocker);
    assert!(all.await.unwrap().unwrap().names().eq(names(5)));
}

#[tokio::test(start_paused = true)]
async fn unconfirmed_release_prevents_the_wait() {
    let (locks, server) = open(Server { stuck: Some("n003"), ..pipelining() }, LockOptions::default());
    let _blocker = take(&locks, "n002").await;
    groups(&server);
    let error = tokio::time::timeout(60 * SECOND, locks.acquire_all(names(4))).await.unwrap().unwrap_err();
    assert_eq!((error.kind(), error.lock()), (ErrorKind::Unavailable, Some("n003")), "{error}");
    assert_eq!(groups(&server), [1, 3]);
    assert_eq!(held(&locks).await, ["n002", "n003"]);
}

#[tokio::test(start_paused = true)]
async fn wait_outlasts_a_group_without_answers() {
    let (locks, server) = open(pipelining(), LockOptions::default());
    let outage = async {
        sleep(ROUND_TRIP / 2).await;
        server.hangs.store(true, Ordering::SeqCst);
        sleep(SECOND).await;
        server.hangs.store(false, Ordering::SeqCst);
    };
    let (all, ()) = tokio::join!(locks.acquire_all(names(5)), outage);
    assert!(all.unwrap().names().eq(names(5)));
}

#[tokio::test(start_paused = true)]
async fn single_attempt_gets_a_lock_that_was_taken_only_briefly() {
    let (locks, _) = open(pipelining(), LockOptions::default());
    let rival = take(&locks, "n002").await;
    let give_up = async {
        sleep(ROUND_TRIP * 3 / 2).await;
        rival.release().await.unwrap();
    };
    let (all, ()) = tokio::join!(locks.try_acquire_all(names(4)), give_up);
    assert!(all.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn many_taken_locks_cost_few_attempts_each() {
    let (locks, server) = open(pipelining(), LockOptions::default());
    let mut blockers = Vec::new();
    for name in names(100).iter().step_by(2) {
        blockers.push(take(&locks, name).await);
    }
    groups(&server);
    let release_in_order = async {
        for blocker in blockers {
            sleep(SECOND).await;
            blocker.release().await.unwrap();
        }
    };
    let patient = locks.with_options(timeout(10 * SECOND));
    let (all, ()) = tokio::join!(patient.acquire_all(names(100)), release_in_order);
    assert_eq!(all.unwrap().guards().len(), 100);
    let in_groups: usize = groups(&server).into_iter().filter(|size| *size > 1).sum();
    assert!(in_groups <= 300, "{in_groups}");
}

#[tokio::test(start_paused = true)]
async fn cancelled_call_leaves_nothing_held() {
    let (locks, _) = open(pipelining(), LockOptions::default());
    let _blocker = take(&locks, "n002").await;
    for step in 0..12 {
        assert!(tokio::time::timeout(ROUND_TRIP / 2 * step, locks.acquire_all(names(5))).await.is_err());
        sleep(SECOND).await;
        assert_eq!(held(&locks).await, ["n002"], "step {step}");
    }
}
