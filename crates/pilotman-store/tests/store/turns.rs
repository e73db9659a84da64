//! The changes of one lock that share a write, on simulated time.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use pilotman_core::clock::{Clock, Sleep};
use pilotman_core::{Error, Guard, LockOptions, Locks, Primitive, Release};

use crate::simulated::{Simulation, ms};
use crate::table::{COMMIT, LEASE, Table, with_table};

const ROUND_TRIP: Duration = ms(20);
const PERMITS: u32 = 1000;

fn permit(limit: u32) -> Primitive {
    Primitive::Permit(limit.try_into().unwrap())
}

/// The engine asks for one grant at a time for waiters with the same options. So each of these has its own lease.
async fn take_permits(locks: &Locks, count: u64) -> Vec<Guard> {
    let acquire = async |number| locks.semaphore("x", PERMITS).lease(LEASE + ms(number)).acquire().await.unwrap();
    join_all((0..count).map(acquire)).await
}

async fn holders(locks: &Locks) -> usize {
    locks.inspect("x", permit(PERMITS)).await.unwrap().holders.len()
}

/// Runs a test with two processes. The second is the rival.
fn with_rival<F>(test: impl FnOnce(Table, Locks, Locks) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    let simulation = Simulation::new(1);
    let (table, locks) = Table::start(&simulation, 4);
    let (_, rival) = Table::start(&simulation, 4);
    simulation.run(test(table, locks, rival));
}

#[test]
fn many_tasks_get_many_permits_for_each_round_trip() {
    let simulation = Simulation::new(1);
    let semaphore = simulation.process(ROUND_TRIP).semaphore("x", PERMITS);
    let holds = Arc::new(AtomicU32::new(0));
    for _ in 0..64 {
        let (semaphore, holds) = (semaphore.clone(), holds.clone());
        simulation.runtime.spawn(async move {
            loop {
                semaphore.acquire().await.unwrap().finish().await.unwrap();
                holds.fetch_add(1, Ordering::Relaxed);
            }
        });
    }
    simulation.run_for(ROUND_TRIP * 50);
    let holds = holds.load(Ordering::Relaxed);
    assert!(holds >= 50 * 4, "{holds} permits in 50 round trips");
}

/// Each of these waits needs a read of its own, because each has other options, and none is granted.
#[test]
fn a_release_goes_before_the_attempts_that_wait_for_its_lock() {
    with_rival(async |table, locks, rival| {
        let reader = locks.rw_lock("x").read().await.unwrap();
        let _other = rival.rw_lock("x").read().await.unwrap();
        table.faults().read_delay = COMMIT;
        for number in 0..20 {
            let lock = locks.rw_lock("x").lease(LEASE + ms(number));
            tokio::spawn(async move { lock.write().await });
        }
        table.sleep(COMMIT / 2).await;
        let start = table.clock.now();
        reader.finish().await.unwrap();
        let took = table.clock.now().since(start);
        assert!(took < COMMIT * 5, "{took:?}");
    });
}

#[test]
fn one_read_refuses_all_attempts_that_were_waiting_for_it() {
    with_rival(async |table, locks, rival| {
        let _held = rival.mutex("x").acquire().await.unwrap();
        table.faults().read_delay = COMMIT;
        let start = table.clock.now();
        let attempt = async |number| locks.mutex("x").lease(LEASE + ms(number)).try_acquire().await.unwrap();
        assert!(join_all((0..30).map(attempt)).await.iter().all(Option::is_none));
        let took = table.clock.now().since(start);
        assert!(took < COMMIT * 3, "{took:?}");
    });
}

/// Each release takes the next attempt along, and its write comes between the read and the other attempts' turns.
#[test]
fn short_holds_do_not_keep_a_line_of_attempts_waiting() {
    with_table(4, async |table, locks| {
        table.faults().read_delay = COMMIT;
        let start = table.clock.now();
        let attempt = async |number| {
            let guard = locks.mutex("x").lease(LEASE + ms(number)).try_acquire().await.unwrap();
            table.sleep(ms(5)).await;
            drop(guard);
        };
        join_all((0..30).map(attempt)).await;
        let took = table.clock.now().since(start);
        assert!(took < COMMIT * 8, "{took:?}");
    });
}

#[test]
fn no_read_refuses_an_attempt_that_began_after_it() {
    let simulation = Simulation::new(1);
    let (locks, rival) = (simulation.process(ms(200)), simulation.process(ms(1)));
    let clock = simulation.clock.clone();
    simulation.run(async move {
        let held = rival.mutex("x").acquire().await.unwrap();
        // The release comes while the answer to the first attempt's read is on its way.
        let late = async {
            Sleep::new(clock, ms(120)).await;
            held.finish().await.unwrap();
            locks.mutex("x").lease(LEASE).try_acquire().await.unwrap()
        };
        let mutex = locks.mutex("x");
        let (_, late) = tokio::join!(mutex.try_acquire(), late);
        assert!(late.is_some(), "the lock was free when the attempt began");
    });
}

#[test]
fn attempts_that_share_a_write_keep_the_limit_and_get_different_tokens() {
    with_rival(async |_, locks, rival| {
        let others = rival.semaphore("x", 20);
        let _others = join_all((0..15).map(async |_| others.acquire().await.unwrap())).await;
        let semaphore = |number| locks.semaphore("x", 20).lease(LEASE + ms(number));
        let attempts =
            join_all((0..20).map(async |number| semaphore(number).try_acquire_for(COMMIT * 9).await.unwrap())).await;
        let tokens: BTreeSet<_> = attempts.iter().flatten().map(Guard::token).collect();
        assert_eq!((attempts.iter().flatten().count(), tokens.len()), (5, 5));
        // The refused ones may write too, to join the queue.
        let first_lease_ends = attempts.iter().flatten().filter_map(Guard::remaining).min().unwrap();
        let last_lease_ends = attempts.iter().flatten().filter_map(Guard::remaining).max().unwrap();
        assert!(last_lease_ends - first_lease_ends < COMMIT / 2, "the permits come from several writes");
        assert_eq!(rival.inspect("x", permit(20)).await.unwrap().holders.len(), 20);
    });
}

#[test]
fn no_guest_is_granted_by_a_write_that_has_lost_its_race() {
    with_rival(async |table, locks, rival| {
        let lock = locks.rw_lock("x");
        let read = async |number| lock.clone().lease(LEASE + ms(number)).try_read_for(COMMIT * 8).await.unwrap();
        let readers = async {
            table.sleep(COMMIT / 2).await;
            join_all((0..5).map(read)).await
        };
        let writer = rival.rw_lock("x");
        let (writer, readers) = tokio::join!(writer.write(), readers);
        writer.as_ref().unwrap().ensure_held().unwrap();
        assert_eq!(readers.iter().flatten().count(), 0, "readers beside a writer");
    });
}

#[test]
fn one_read_settles_a_lost_reply_for_all_guests() {
    let simulation = Simulation::new(1);
    let (store, clock) = (simulation.memory.clone(), simulation.clock.clone());
    let locks = simulation.process(ROUND_TRIP);
    simulation.run(async move {
        let start = clock.now();
        store.server().loses_next_reply = true;
        let guards = take_permits(&locks, 30).await;
        assert!(clock.now().since(start) < ROUND_TRIP * 5);
        assert_eq!(holders(&locks).await, 30);

        // Only the read can show that the releases have found their holds.
        store.server().loses_next_reply = true;
        for release in join_all(guards.into_iter().map(async |guard| guard.release().await)).await {
            assert_eq!(release.unwrap(), Release::Released);
        }
        assert_eq!(holders(&locks).await, 0);
    });
}

#[test]
fn callers_that_leave_during_a_shared_write_leave_no_hold_and_fail_nobody() {
    with_table(4, async |table, locks| {
        let semaphore = |lease| locks.semaphore("x", PERMITS).lease(lease);
        let leaves = async |lease| assert!(semaphore(lease).try_acquire_for(COMMIT / 2).await.is_err());
        let ((), guards, ()) = tokio::join!(biased; leaves(LEASE * 2), take_permits(&locks, 10), leaves(LEASE * 3));
        table.sleep(COMMIT * 10).await;
        assert_eq!(holders(&locks).await, guards.len());
    });
}

#[test]
fn a_guest_that_times_out_during_its_hosts_write_is_abandoned() {
    with_table(4, async |table, locks| {
        take_permits(&locks, 1).await.remove(0).finish().await.unwrap();
        table.faults().locked.insert("x".to_owned());
        let guest = locks.with_options(LockOptions::default().operation_timeout(COMMIT * 3)).semaphore("x", PERMITS);
        let fails = async {
            let error: Error = guest.try_acquire().await.unwrap_err();
            assert!(error.is_retryable(), "{error}");
            table.faults().locked.clear();
        };
        let (guards, ()) = tokio::join!(biased; take_permits(&locks, 1), fails);
        table.sleep(COMMIT * 10).await;
        assert_eq!(holders(&locks).await, guards.len());
    });
}

#[test]
fn a_release_reports_its_loss_although_an_attempt_beside_it_is_cancelled() {
    with_table(1, async |table, locks| {
        let guard = take_permits(&locks, 1).await.remove(0);
        table.memory.server().write("x", r#"{"pilotman":1,"nonce":"forced"}"#, None);
        // The attempt has the turn, and waits for the only connection while the release arrives.
        let unrelated = locks.election("unrelated");
        // With the holder's options, the release would be a hand-off.
        let semaphore = locks.semaphore("x", PERMITS).lease(LEASE * 2);
        table.faults().read_delay = COMMIT;
        let attempt = async {
            table.sleep(ms(10)).await;
            semaphore.try_acquire_for(COMMIT * 3 / 2).await
        };
        let release = async {
            table.sleep(ms(20)).await;
            guard.release().await.unwrap()
        };
        let (_, _, release) = tokio::join!(unrelated.leader(), attempt, release);
        assert!(matches!(release, Release::AlreadyLost(_)), "{release:?}");
    });
}

#[test]
fn a_late_write_gives_no_hold_to_a_guest_that_has_been_refused() {
    with_rival(async |table, locks, rival| {
        let _other = rival.semaphore("x", 2).acquire().await.unwrap();
        let guard = locks.semaphore("x", 2).acquire().await.unwrap();
        // The release has to read, so the attempt is waiting when it decides.
        let body = table.memory.server().objects["x"].body.clone();
        table.memory.server().write("x", &body, None);
        let patient = locks.with_options(LockOptions::default().operation_timeout(LEASE / 3));
        let attempt = async {
            table.sleep(COMMIT / 2).await;
            table.faults().delays_next_write = true;
            let attempt = patient.semaphore("x", 2).try_acquire().await;
            drop(attempt.unwrap());
        };
        let release = async {
            guard.release().await.unwrap_err();
            // The attempt has been refused by now, and the engine has yet to repeat the release.
            table.sleep(COMMIT + ms(10)).await;
            assert_eq!(table.deliver_late_write().matches(r#""id""#).count(), 2, "the attempt was no guest");
        };
        tokio::join!(release, attempt);
        table.sleep(COMMIT * 10).await;
        assert_eq!(locks.inspect("x", permit(2)).await.unwrap().holders.len(), 1);
    });
}

/// A waiter in the queue doesn't renew its entry. It counts on the release to give it time.
#[test]
fn an_attempt_that_follows_a_release_in_one_write_passes_no_waiter() {
    let simulation = Simulation::new(1);
    let [own, other, waiter] = [(); 3].map(|()| simulation.process(ROUND_TRIP).semaphore("x", 2).lease(LEASE));
    let (store, clock) = (simulation.memory.clone(), simulation.clock.clone());
    simulation.run(async move {
        let guard = own.acquire().await.unwrap();
        let passing = other.acquire().await.unwrap();
        let waiter = tokio::spawn(async move { waiter.acquire().await.unwrap() });
        // A waiter joins the queue once another has gone first, as in this hand-off.
        let hand_off = async {
            Sleep::new(clock.clone(), ms(1000)).await;
            passing.finish().await.unwrap();
        };
        let (_other, ()) = tokio::join!(other.acquire(), hand_off);
        Sleep::new(clock.clone(), LEASE * 3 / 2).await;
        assert!(store.server().objects["semaphore/x"].body.contains(r#""queue""#));

        // The release has to read, so the attempt is waiting when it decides.
        let body = store.server().objects["semaphore/x"].body.clone();
        store.server().write("semaphore/x", &body, None);
        let attempt = async {
            Sleep::new(clock.clone(), ms(1)).await;
            own.try_acquire().await.unwrap()
        };
        let (released, attempt) = tokio::join!(guard.finish(), attempt);
        released.unwrap();
        assert!(attempt.is_none(), "the attempt has passed the waiter");
        waiter.await.unwrap().ensure_held().unwrap();
    });
}

#[test]
fn no_reader_joins_a_write_ahead_of_a_writer_that_waits_for_its_turn() {
    with_table(1, async |table, locks| {
        let lock = locks.rw_lock("x");
        let leaving = lock.read().await.unwrap();
        let _staying = lock.read().await.unwrap();
        // The release has the turn, and waits for the only connection while the others arrive.
        table.faults().read_delay = COMMIT;
        let unrelated = locks.election("unrelated");
        let release = async {
            table.sleep(ms(10)).await;
            leaving.finish().await.unwrap();
        };
        let writer = async {
            table.sleep(ms(20)).await;
            assert!(lock.try_write_for(COMMIT * 20).await.unwrap().is_none());
        };
        let reader = async {
            table.sleep(ms(30)).await;
            lock.try_read().await.unwrap()
        };
        let (_, (), (), reader) = tokio::join!(unrelated.leader(), release, writer, reader);
        assert!(reader.is_none(), "the reader has passed the writer");
    });
}

#[test]
fn guests_never_make_a_record_too_large_for_their_host() {
    with_table(4, async |table, locks| {
        let guard = take_permits(&locks, 1).await.remove(0);
        let filler = format!(
            r#"{{"id":"a","mode":"permit","owner":"{}","lease_ms":900000,"renewal":"1","since":1,"token":1}},"#,
            " ".repeat(195_000)
        );
        let body = table.memory.server().objects["x"].body.replace(r#""holds":["#, &format!(r#""holds":[{filler}"#));
        table.memory.server().write("x", &body, None);
        let attempts = async {
            table.sleep(ms(1)).await;
            let semaphore = |number| locks.semaphore("x", PERMITS).lease(LEASE + ms(number));
            join_all((0..50).map(async |number| semaphore(number).acquire().await)).await
        };
        let (release, attempts) = tokio::join!(guard.release(), attempts);
        assert_eq!(release.unwrap(), Release::Released);
        assert!((10..50).contains(&attempts.iter().flatten().count()));
    });
}
