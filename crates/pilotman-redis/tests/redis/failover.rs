//! Tests a Sentinel failover while many locks are held and a rival keeps trying to acquire them.
//!
//! A lock is *confirmed* if it uses `wait_replicas`. An *overlap* is a lock that the rival acquires while its holder
//! still considers it held.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use pilotman_core::{Guard, Held, Locks, Release};
use pilotman_redis::RedisNode;
use pilotman_testkit::servers::redis::{SERVICE, Sentinels, ServerVersion};

use crate::common::{LONG, at, considers_held, eventually, granted, locks, ms, retrying_waiter, run_isolated, within};

const LOCKS: usize = 100;
/// The number of rival tasks, which divide the locks among them. The small tests use one lock per task.
const RIVALS: usize = 10;
/// The first lease outlasts a failover, and the second doesn't.
const LEASES: [Duration; 2] = [Duration::from_secs(8), Duration::from_millis(1200)];

fn node(set: &Sentinels, confirmed: bool) -> RedisNode {
    let hosts = set.sentinels.iter().map(|sentinel| format!("127.0.0.1:{}", sentinel.port()));
    with_confirmation(RedisNode::sentinel(hosts, SERVICE).unwrap(), confirmed)
}

fn with_confirmation(node: RedisNode, confirmed: bool) -> RedisNode {
    if confirmed { node.wait_replicas(1, ms(500)) } else { node }
}

/// Keeps trying to acquire these locks until `stop` is set. Returns the guards of those it acquired, and the number of
/// overlaps.
async fn run_rival(locks: Locks, lease: Duration, held: Vec<Held>, stop: Arc<AtomicBool>) -> (Vec<Guard>, usize) {
    let (mut taken, mut overlaps) = (Vec::new(), 0);
    let mut remaining = held;
    while !stop.load(Ordering::Relaxed) {
        let mut still_held = Vec::new();
        for held in remaining {
            match locks.mutex(held.name()).lease(lease).try_acquire().await {
                Ok(Some(guard)) => {
                    if considers_held(&held) {
                        overlaps += 1;
                    }
                    taken.push(guard);
                }
                Ok(None) => still_held.push(held),
                Err(error) => {
                    assert!(error.is_retryable(), "{error}");
                    tokio::time::sleep(ms(5)).await;
                    still_held.push(held);
                }
            }
        }
        remaining = still_held;
        tokio::time::sleep(ms(10)).await;
    }
    (taken, overlaps)
}

/// What triggers the failover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Trigger {
    /// The primary is killed.
    Killed,
    /// The Sentinels promote the replica on request. The old primary keeps accepting writes for several seconds.
    Planned,
    /// Like `Planned`, but the holder doesn't hear of it, and goes on renewing on the old primary.
    Unnoticed,
}

struct Outcome {
    /// The number of locks that their first holder still considers held.
    kept: usize,
    /// The number of locks that the rivals acquired.
    taken: usize,
    overlaps: usize,
}

async fn fail_over(
    version: ServerVersion,
    trigger: Trigger,
    count: usize,
    confirmed: bool,
    lease: Duration,
) -> Outcome {
    let mut set = Sentinels::start_version(version, &[]).unwrap();
    let ours = locks(match trigger {
        Trigger::Killed | Trigger::Planned => node(&set, confirmed),
        Trigger::Unnoticed => with_confirmation(at(set.primary_port().unwrap()), confirmed),
    });
    let mutexes: Vec<_> = (0..count).map(|nth| ours.mutex(format!("m{nth}")).lease(lease)).collect();
    // A slow replica fails an acquire.
    let held = join_all(mutexes.iter().map(|mutex| granted("the lock is free", LONG, retrying_waiter(mutex)))).await;
    let others = locks(node(&set, confirmed));
    others.check().await.unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let rivals: Vec<_> = held
        .chunks(count / RIVALS)
        .map(|held| {
            tokio::spawn(run_rival(others.clone(), lease, held.iter().map(Guard::held).collect(), stop.clone()))
        })
        .collect();
    tokio::time::sleep(ms(500)).await;
    match trigger {
        Trigger::Killed => {
            let old = set.primary_port().unwrap();
            set.primary().unwrap().kill().unwrap();
            set.wait_failed_over(old).unwrap();
            let new = set.primary_port().unwrap();
            let old_primary = set.nodes.iter_mut().find(|node| node.port() == old).unwrap();
            old_primary.restart().unwrap();
            // The Sentinels would do this eventually, but until then no write could be confirmed.
            old_primary.cli(&["REPLICAOF", "127.0.0.1", &new.to_string()]).unwrap();
        }
        Trigger::Planned | Trigger::Unnoticed => {
            set.failover().unwrap();
            set.wait_ready().unwrap();
        }
    }
    tokio::time::sleep(lease * 2).await;
    let kept = held.iter().filter(|guard| considers_held(&guard.held())).count();
    stop.store(true, Ordering::Relaxed);
    let mut outcome = Outcome { kept, taken: 0, overlaps: 0 };
    for rival in rivals {
        let (taken, overlaps) = within("the rivals stop", LONG, rival).await.unwrap();
        outcome.taken += taken.len();
        outcome.overlaps += overlaps;
        drop(taken);
    }
    for guard in held {
        let is_kept = considers_held(&guard.held());
        let released = within("a release ends", LONG, guard.release()).await.unwrap();
        assert_eq!(is_kept, released == Release::Released, "{released:?}");
    }
    // All locks must be available afterwards.
    let fresh = locks(node(&set, confirmed));
    let all = mutexes.iter().map(|mutex| mutex.name().to_owned());
    let all: Vec<_> = all.map(|name| fresh.mutex(name).lease(lease)).collect();
    drop(join_all(all.iter().map(|mutex| granted("the lock is free", LONG, retrying_waiter(mutex)))).await);
    let primary = set.primary().unwrap();
    eventually("no keys are left", LONG, || crate::common::keys(primary).is_empty()).await;
    outcome
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_failover_with_confirmed_locks_has_no_overlap() {
    let Outcome { kept, taken, overlaps } =
        fail_over(ServerVersion::Debian, Trigger::Killed, RIVALS, true, LEASES[1]).await;
    assert_eq!(overlaps, 0);
    assert!(kept + taken <= RIVALS, "{kept} kept and {taken} taken");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "long: two failovers, one with leases that outlast it"]
async fn a_failover_with_100_confirmed_locks_has_no_overlap() {
    if !run_isolated(module_path!(), "a_failover_with_100_confirmed_locks_has_no_overlap") {
        return;
    }
    for lease in LEASES {
        let Outcome { kept, taken, overlaps } =
            fail_over(ServerVersion::Debian, Trigger::Killed, LOCKS, true, lease).await;
        println!("failover with WAIT 1, lease {lease:?}: kept {kept}, taken {taken}, overlaps: {overlaps} of {LOCKS}");
        assert_eq!(overlaps, 0);
        assert!(kept + taken <= LOCKS, "{kept} kept and {taken} taken");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "long: two failovers, one with leases that outlast it"]
async fn a_failover_with_100_unconfirmed_locks_has_no_lasting_overlap() {
    if !run_isolated(module_path!(), "a_failover_with_100_unconfirmed_locks_has_no_lasting_overlap") {
        return;
    }
    for lease in LEASES {
        let Outcome { kept, taken, overlaps } =
            fail_over(ServerVersion::Debian, Trigger::Killed, LOCKS, false, lease).await;
        println!("failover without WAIT, lease {lease:?}: kept {kept}, taken {taken}, overlaps: {overlaps} of {LOCKS}");
        // Overlaps need a replica that lags. The tests in `promotion` provoke them.
        assert!(kept + taken <= LOCKS, "after two leases, {kept} are kept and {taken} taken");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "long: it starts the newest servers"]
async fn a_failover_of_the_newest_servers_with_confirmed_locks_has_no_overlap() {
    for version in ServerVersion::available() {
        let Outcome { kept, taken, overlaps } = fail_over(version, Trigger::Killed, RIVALS, true, LEASES[1]).await;
        assert_eq!(overlaps, 0, "{version:?}");
        assert!(kept + taken <= RIVALS, "{version:?}: {kept} kept and {taken} taken");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "long: the old primary keeps serving for ten seconds"]
async fn a_planned_failover_with_confirmed_locks_has_no_overlap_in_real_time() {
    // A holder that follows the Sentinels overlaps only if it loses a race, so it is no use as the control.
    for (trigger, confirmed) in [(Trigger::Planned, true), (Trigger::Unnoticed, true), (Trigger::Unnoticed, false)] {
        let Outcome { kept, taken, overlaps } =
            fail_over(ServerVersion::Debian, trigger, LOCKS, confirmed, LEASES[1]).await;
        println!("{trigger:?}, WAIT 1: {confirmed}: kept {kept}, taken {taken}, overlaps: {overlaps} of {LOCKS}");
        if confirmed {
            assert_eq!(overlaps, 0);
            assert!(kept + taken <= LOCKS, "{kept} kept and {taken} taken");
        } else {
            assert!(overlaps > 0, "the control shows no overlap, so the test can't detect one");
        }
    }
}
