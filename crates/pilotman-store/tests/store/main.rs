//! What the conformance suite and the simulator don't check: request counts, fairness, and a store's oddities.

mod batches;
mod clocks;
mod holds;
mod memory;
mod outside_store;
mod records;
mod replicas;
mod retries;
mod rounds;
mod simulated;
mod table;
mod throughput;
mod turns;
mod waiters;

use std::time::Duration;

use memory::Memory;
use pilotman_core::backend::Severity;
use pilotman_core::clock::ManualClock;
use pilotman_core::{ErrorKind, JobStart, Locks, Primitive, Release};
use pilotman_store::{ForeignHold, StoreBackend};

const HOUR: Duration = Duration::from_secs(3600);
/// Only ends a test that would hang.
const LIMIT: Duration = Duration::from_secs(60);

fn requests(store: &Memory) -> Vec<&'static str> {
    std::mem::take(&mut store.server().requests)
}

/// Leaves the hold of a dead process on the mutex `x`.
fn leave_a_hold(store: &Memory, lease_ms: u64) {
    let hold = format!(
        r#"{{"id":"a","mode":"mutex","owner":"dead","lease_ms":{lease_ms},"renewal":"1","since":1,"token":1}}"#
    );
    store.server().write("mutex/x", &format!(r#"{{"pilotman":1,"nonce":"1","token":1,"holds":[{hold}]}}"#), None);
}

fn foreign_hold(renewal: &str) -> Option<ForeignHold> {
    Some(ForeignHold { owner: "scheduler".into(), lease: Duration::from_secs(15), renewal: renewal.into() })
}

#[test]
fn the_page_shows_the_store_that_passes_the_conformance_suite() {
    assert!(include_str!("../../store.md").contains(include_str!("../conformance/directory.rs")));
}

#[tokio::test]
async fn a_new_name_takes_three_requests_and_a_known_one_two() {
    let store = Memory::default();
    let locks = store.locks();
    for expected in [&["get", "put", "put"][..], &["put", "put"]] {
        locks.mutex("x").acquire().await.unwrap().release().await.unwrap();
        assert_eq!(requests(&store), expected);
    }
}

#[tokio::test]
async fn a_replica_sends_no_doomed_write_for_a_job_that_another_has_run() {
    let store = Memory::default();
    let [first, second] = [store.locks(), store.locks()].map(|locks| locks.mutex("x").job());
    let start = std::time::Instant::now();
    assert!(!first.clone().tick("monday").run(|_| async {}).await.unwrap().is_skipped());
    // A state that is younger than a round trip counts as fresh.
    tokio::time::sleep(start.elapsed()).await;
    assert!(!second.tick("tuesday").run(|_| async {}).await.unwrap().is_skipped());
    store.server().requests.clear();

    assert!(first.tick("tuesday").run(|_| async {}).await.unwrap().is_skipped());
    assert_eq!(requests(&store), ["get", "put", "get", "put"]);
}

#[tokio::test]
async fn a_write_whose_reply_is_lost_is_found_by_a_read() {
    let store = Memory::default();
    let locks = store.locks();
    store.server().loses_next_reply = true;
    let guard = locks.mutex("x").try_acquire().await.unwrap().expect("the attempt's own entry is no contention");
    store.server().loses_next_reply = true;
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    assert_eq!(requests(&store), ["get", "put", "get", "put", "get"]);
}

#[tokio::test]
async fn a_release_whose_reply_is_lost_is_no_loss_after_another_write() {
    let store = Memory::default();
    let guard = store.locks().mutex("x").acquire().await.unwrap();
    store.server().loses_next_reply = true;
    store.server().next_text = Some(r#"{"pilotman":1,"nonce":"other"}"#);
    assert_eq!(guard.release().await.unwrap(), Release::Released);
}

#[tokio::test]
async fn a_single_attempt_takes_over_by_the_stores_clock() {
    let store = Memory::default();
    leave_a_hold(&store, 30_000);
    for (seconds, is_free) in [(31, false), (35, true)] {
        store.server().time = Duration::from_secs(seconds);
        assert_eq!(store.locks().mutex("x").try_acquire().await.unwrap().is_some(), is_free, "after {seconds} s");
    }
}

#[tokio::test]
async fn without_the_stores_stamps_only_a_wait_takes_over() {
    let store = Memory::default();
    store.server().has_no_stamps = true;
    leave_a_hold(&store, 300);
    store.server().time = HOUR;
    assert!(store.locks().mutex("x").try_acquire().await.unwrap().is_none());
    let start = std::time::Instant::now();
    let guard = store.locks().mutex("x").try_acquire_for(LIMIT).await.unwrap();
    assert!(guard.is_some() && start.elapsed() >= Duration::from_millis(300));
}

#[tokio::test]
async fn a_key_that_is_not_a_lock_is_left_alone() {
    let store = Memory::default();
    store.server().write("mutex/x", "invoice,total", None);
    store.server().time = HOUR;
    let locks = store.locks();
    assert_eq!(locks.mutex("x").acquire().await.unwrap_err().kind(), ErrorKind::Misconfigured);
    assert_eq!(locks.force_release("x", Primitive::Mutex).await.unwrap_err().kind(), ErrorKind::Misconfigured);
    assert_eq!(locks.list().await.unwrap(), []);
    assert!(locks.prune(Duration::ZERO).await.unwrap().is_empty());
    locks.close().await;
    assert_eq!(store.server().objects["mutex/x"].body, "invoice,total");
}

#[tokio::test]
async fn a_foreign_hold_keeps_others_out_until_it_expires() {
    let store = Memory::default();
    store.server().write("mutex/x", "", foreign_hold("1"));
    assert!(store.locks().mutex("x").try_acquire().await.unwrap().is_none());
    assert_eq!(store.locks().inspect("x", Primitive::Mutex).await.unwrap().holders[0].owner, "scheduler");
    store.server().time = HOUR;
    let guard = store.locks().mutex("x").try_acquire().await.unwrap().expect("the foreign hold has expired");
    assert_eq!(store.server().objects["mutex/x"].foreign, None);
    // The other program takes the lock back, and leaves the text as it is.
    let body = store.server().objects["mutex/x"].body.clone();
    store.server().write("mutex/x", &body, foreign_hold("2"));
    assert!(matches!(guard.release().await.unwrap(), Release::AlreadyLost(_)));
    assert_eq!(store.server().objects["mutex/x"].foreign, foreign_hold("2"));
}

#[tokio::test]
async fn prune_removes_a_free_lock_once_the_clock_has_passed_its_token() {
    let store = Memory::default();
    let locks = store.locks();
    let guard = locks.mutex("free").acquire().await.unwrap();
    let token = guard.token();
    guard.release().await.unwrap();
    let _held = locks.mutex("held").acquire().await.unwrap();
    assert!(locks.prune(Duration::ZERO).await.unwrap().is_empty());
    store.server().time = Duration::from_secs(10);
    assert!(locks.prune(HOUR).await.unwrap().is_empty());
    assert_eq!(locks.prune(Duration::ZERO).await.unwrap().len(), 1);
    assert_eq!(store.server().objects.keys().collect::<Vec<_>>(), ["mutex/held"]);
    assert!(locks.mutex("free").acquire().await.unwrap().token() > token);
}

#[tokio::test]
async fn doctor_finds_a_store_that_ignores_conditions() {
    for (ignores_conditions, expected) in [(false, Severity::Fine), (true, Severity::Problem)] {
        let store = Memory::default();
        store.server().ignores_conditions = ignores_conditions;
        let findings = store.locks().diagnose().await.unwrap();
        assert_eq!(findings.iter().find(|finding| finding.about == "conditions").unwrap().severity, expected);
        assert!(store.server().objects.is_empty());
    }
}

/// The record changes several times during each round trip of the waiter, so it loses every race.
#[tokio::test(flavor = "multi_thread")]
async fn a_tight_loop_lets_a_more_distant_process_in() {
    let store = Memory::default();
    store.server().started = Some(std::time::Instant::now());
    let near = store.locks();
    let looping = tokio::spawn(async move {
        loop {
            near.mutex("x").acquire().await.unwrap().release().await.unwrap();
        }
    });
    while store.server().requests.len() < 10 {
        tokio::task::yield_now().await;
    }
    let guard = store.locks_at(Duration::from_millis(5)).mutex("x").try_acquire_for(LIMIT).await;
    looping.abort();
    assert!(guard.unwrap().is_some());
}

/// The same at a distance at which a round trip is longer than the store's `TURN`.
#[tokio::test(flavor = "multi_thread")]
async fn a_distant_tight_loop_pauses_for_several_round_trips() {
    let store = Memory::default();
    store.server().started = Some(std::time::Instant::now());
    let near = store.locks_at(Duration::from_millis(60));
    let looping = tokio::spawn(async move {
        loop {
            near.mutex("x").acquire().await.unwrap().release().await.unwrap();
        }
    });
    while store.server().requests.len() < 4 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let guard = store.locks_at(Duration::from_millis(90)).mutex("x").try_acquire_for(LIMIT).await;
    looping.abort();
    assert!(guard.unwrap().is_some());
}

/// The first race ends after a second, when the engine's probe is due. The second wait spends its time behind the
/// cleanup of the first, which loses every race too.
#[tokio::test]
async fn a_wait_that_loses_every_race_is_contention_only_on_a_mutex_in_real_time() {
    let store = Memory::default();
    // Each time, another process has taken and released the lock. The nonce stays, so that the cleanup goes on.
    store.server().rival_text = Some(r#"{"pilotman":1,"nonce":"rival","token":{n}}"#);
    let wait = async |primitive| {
        let locks = store.locks_at(Duration::from_millis(200));
        for wait in ["first", "second"] {
            let guard = locks.lock("x", primitive).try_acquire_for(Duration::from_secs(4)).await;
            let expected = if primitive == Primitive::Mutex { Ok(true) } else { Err(ErrorKind::Unavailable) };
            let found = guard.as_ref().map(Option::is_none).map_err(|error| error.kind());
            assert_eq!(found, expected, "{primitive:?}, {wait} wait: {guard:?}");
        }
    };
    tokio::join!(wait(Primitive::Mutex), wait(Primitive::Read), wait(Primitive::Permit(2.try_into().unwrap())));
}

#[tokio::test]
async fn the_cleanup_of_a_cancelled_wait_need_not_win_a_race() {
    let store = Memory::default();
    store.server().rival_text = Some(r#"{"pilotman":1,"nonce":"{n}","token":{n}}"#);
    let locks = store.locks_at(Duration::from_millis(5));
    let mutex = locks.mutex("x");
    let has_written = async {
        while !requests(&store).contains(&"put") {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::select! {
        guard = mutex.acquire() => panic!("the wait should lose every race: {guard:?}"),
        () = has_written => {}
    }
    let unconfirmed = tokio::time::timeout(LIMIT, locks.close_and_report(LIMIT)).await.unwrap();
    assert!(unconfirmed.is_empty(), "{unconfirmed:?}");
}

#[tokio::test]
async fn a_write_follows_its_read_without_waiting_in_line() {
    let store = Memory::default();
    let locks = store.locks_at(Duration::from_millis(20));
    let (a, b) = (locks.mutex("a"), locks.mutex("b"));
    let (a, b) = tokio::join!(a.try_acquire(), b.try_acquire());
    assert!(a.as_ref().unwrap().is_some() && b.as_ref().unwrap().is_some());
    assert_eq!(requests(&store), ["get", "put", "get", "put"]);
}

#[tokio::test]
async fn a_full_record_refuses_more_readers_and_keeps_the_others() {
    let store = Memory::default();
    let hold = |id| {
        format!(
            r#"{{"id":"{id}","mode":"read","owner":"{:1000}","lease_ms":30000,"renewal":"1","since":1,"token":1}}"#,
            ""
        )
    };
    let holds: Vec<_> = (0..200).map(hold).collect();
    store.server().write("rw/x", &format!(r#"{{"pilotman":1,"nonce":"1","holds":[{}]}}"#, holds.join(",")), None);
    let error = store.locks().rw_lock("x").read().await.unwrap_err();
    assert!(error.to_string().contains("has 200 holders, and no room for more"), "{error}");
    assert_eq!(requests(&store), ["get"]);
}

#[tokio::test]
async fn a_renewal_counts_from_the_write_that_won() {
    let (store, clock) = (Memory::default(), ManualClock::new());
    let locks = Locks::builder(StoreBackend::new(store.clone())).clock(clock.clone()).build();
    let guard = locks.mutex("x").lease(HOUR).acquire().await.unwrap();
    let whole_lease = guard.remaining().unwrap();
    store.server().client_clock = Some(clock.clone());
    clock.advance(HOUR / 3);
    let renewed = async {
        while guard.renewals() == 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(LIMIT, renewed).await.unwrap();
    assert_eq!(requests(&store), ["get", "put", "get", "put"]);
    assert_eq!(guard.remaining(), Some(whole_lease - Duration::from_secs(1)));
}

/// A new record would start the interval again.
#[tokio::test]
async fn a_failed_job_does_not_re_create_a_lost_record() {
    for is_lost in [false, true] {
        let store = Memory::default();
        let mutex = store.locks().mutex("x");
        let (job, guard) = (mutex.job().at_least(HOUR), mutex.fenced().unwrap().acquire().await.unwrap());
        let JobStart::Started(run) = job.start(&guard).await.unwrap() else { panic!("the first run is skipped") };
        store.server().objects.retain(|_, _| !is_lost);
        run.finish(false).await.unwrap();
        assert_eq!(job.last_run().await.unwrap().map(|last| last.succeeded), (!is_lost).then_some(Some(false)));
    }
}

#[tokio::test]
async fn a_lease_of_a_week_ends_within_a_minute_of_its_time() {
    let (store, week, second) = (Memory::default(), 168 * HOUR, Duration::from_secs(1));
    let (mut ids, watcher) = (Vec::new(), store.locks());
    for name in ["released", "newcomer", "watcher"] {
        let guard = store.locks().mutex(name).acquire().await.unwrap();
        store.server().loses_next_reply = true;
        ids.push(guard.detach(week).await.unwrap());
    }
    for (time, is_free) in [(HOUR, false), (week - second, false), (week + 40 * second, true)] {
        store.server().time = time;
        assert_eq!(store.locks().mutex("newcomer").try_acquire().await.unwrap().is_some(), is_free, "{time:?}");
        assert_eq!(watcher.mutex("watcher").try_acquire().await.unwrap().is_some(), is_free, "{time:?}");
    }
    assert_ne!(store.locks().mutex("released").release_lease(&ids[0]).await.unwrap(), Release::Released);
}

#[tokio::test]
async fn a_renewed_lease_counts_from_its_renewal_even_if_the_reply_is_lost() {
    let store = Memory::default();
    let mutex = store.locks().mutex("x");
    let id = mutex.acquire().await.unwrap().detach(HOUR).await.unwrap();
    store.server().time = HOUR / 2;
    store.server().loses_next_reply = true;
    mutex.renew_lease(&id, 2 * HOUR).await.unwrap();
    store.server().time = 2 * HOUR;
    // This read leaves the client with a time at which the hold was live.
    assert!(mutex.try_acquire().await.unwrap().is_none());
    store.server().time = 3 * HOUR;
    assert_eq!(mutex.renew_lease(&id, HOUR).await.unwrap_err().kind(), ErrorKind::Lost);
    assert!(store.locks().mutex("x").try_acquire().await.unwrap().is_some());
}

#[tokio::test]
async fn a_cancelled_detach_releases_the_lock() {
    let store = Memory::default();
    let locks = store.locks_at(Duration::from_millis(20));
    let detach = locks.mutex("x").acquire().await.unwrap().detach(HOUR);
    if let Some(id) = futures_util::FutureExt::now_or_never(detach) {
        // This thread was stalled for a whole round trip.
        locks.mutex("x").release_lease(&id.unwrap()).await.unwrap();
    }
    locks.close().await;
    assert!(store.locks().mutex("x").try_acquire().await.unwrap().is_some());
}

#[tokio::test]
async fn tokens_rise_after_the_stores_clock_is_set_back() {
    let store = Memory::default();
    let mut tokens = Vec::new();
    for hours in [3, 1, 2] {
        store.server().time = hours * HOUR;
        store.locks().prune(Duration::ZERO).await.unwrap();
        let guard = store.locks().mutex("x").acquire().await.unwrap();
        tokens.push(guard.token().unwrap());
        guard.finish().await.unwrap();
    }
    assert!(tokens.is_sorted_by(|earlier, later| earlier < later), "{tokens:?}");
}
