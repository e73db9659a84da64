//! Changes and reads that share their requests, on simulated time.

use std::time::Duration;

use futures_util::future::join_all;
use pilotman_core::clock::Clock;
use pilotman_core::{Guard, HoldState, Locks, Primitive, Release};

use crate::simulated::{Simulation, ms};
use crate::table::{COMMIT, LEASE, Statement, Table, with_table};

/// A wait for the program's pool that is longer than the operation timeout.
const BUSY_POOL: Duration = ms(2500);

async fn take_many(locks: &Locks, prefix: &str, count: usize) -> Vec<Guard> {
    let acquire = |number| {
        let mutex = locks.mutex(format!("{prefix}{number}"));
        async move { mutex.acquire().await.unwrap() }
    };
    join_all((0..count).map(acquire)).await
}

async fn release_all(guards: Vec<Guard>) {
    for release in join_all(guards.into_iter().map(Guard::release)).await {
        assert_eq!(release.unwrap(), Release::Released);
    }
}

/// Starts tasks that take and release new names for ever.
fn take_new_names(locks: &Locks, tasks: usize) {
    for task in 0..tasks {
        let locks = locks.clone();
        tokio::spawn(async move {
            for turn in 0..u64::MAX {
                drop(locks.mutex(format!("new{task}:{turn}")).acquire().await);
            }
        });
    }
}

fn held(guards: &[Guard]) -> usize {
    guards.iter().filter(|guard| guard.state() == HoldState::Held).count()
}

#[test]
fn acquires_renewals_and_releases_each_share_one_commit() {
    with_table(4, async |table, locks| {
        let guards = take_many(&locks, "x", 50).await;
        assert_eq!(table.writes(), [50]);
        table.sleep(LEASE / 2).await;
        assert_eq!(table.writes(), [50]);
        release_all(guards).await;
        assert_eq!(table.writes(), [50]);
    });
}

#[test]
fn slow_writes_share_a_commit_although_each_has_a_free_connection() {
    with_table(4, async |table, locks| {
        release_all(take_many(&locks, "first", 1).await).await;
        release_all(take_many(&locks, "x", 4).await).await;
        assert_eq!(table.writes(), [1, 1, 4, 4]);
    });
}

#[test]
fn quick_writes_go_alone_while_each_has_a_free_connection() {
    with_table(4, async |table, locks| {
        table.faults().commits_quickly = true;
        for (prefix, count, writes) in [("few", 4, vec![1; 8]), ("more", 5, vec![5, 5])] {
            release_all(take_many(&locks, prefix, count).await).await;
            assert_eq!(table.writes(), writes);
        }
    });
}

#[test]
fn renewals_go_alone_if_the_client_can_stall_before_its_commit() {
    with_table(2, async |table, locks| {
        table.faults().sends_commit_separately = true;
        let guards = take_many(&locks, "x", 3).await;
        table.sleep(LEASE / 2).await;
        release_all(guards).await;
        assert_eq!(table.writes(), [3, 1, 1, 1, 3]);
    });
}

#[test]
fn a_lone_request_waits_for_no_company() {
    with_table(4, async |table, locks| {
        let start = table.clock.now();
        release_all(take_many(&locks, "x", 1).await).await;
        assert_eq!(table.clock.now().since(start), ms(1) + COMMIT * 2);
    });
}

#[test]
fn no_lease_counts_while_its_write_stands_in_line() {
    with_table(1, async |table, locks| {
        take_new_names(&locks, 200);
        for number in 0..10 {
            let guard = locks.mutex(number.to_string()).acquire().await.unwrap();
            let lone = LEASE - pilotman_core::backend::drift(LEASE) - COMMIT;
            assert!(guard.remaining().unwrap() >= lone, "{:?}", guard.remaining());
            table.sleep(ms(33)).await;
        }
    });
}

#[test]
fn a_short_lease_is_renewed_beside_a_crowd_on_one_connection() {
    with_table(1, async |table, locks| {
        let guard = locks.mutex("short").lease(ms(1000)).acquire().await.unwrap();
        take_new_names(&locks, 300);
        table.sleep(ms(5000)).await;
        guard.ensure_held().unwrap();
    });
}

#[test]
fn members_of_a_failed_batch_decide_anew_and_share_again() {
    with_table(1, async |table, locks| {
        let fresh = take_many(&locks, "fresh", 20).await[0].remaining();
        table.sleep(COMMIT * 2).await;
        table.writes();
        table.faults().failing_writes = 1;
        let guards = take_many(&locks, "x", 20).await;
        assert_eq!(table.writes(), [20, 20]);
        assert!(guards.iter().all(|guard| guard.remaining() == fresh));
    });
}

#[test]
fn attempts_whose_batch_fails_twice_get_a_try_of_their_own() {
    with_table(1, async |table, locks| {
        table.faults().failing_writes = 2;
        let _guards = take_many(&locks, "x", 3).await;
        assert_eq!(table.writes(), [3, 3, 1, 1, 1]);
    });
}

#[test]
fn a_failed_batch_of_reads_is_repeated_once_and_then_its_members_go_alone() {
    for (failures, writes) in [(1, vec![3]), (100, vec![1, 1, 1])] {
        with_table(1, async move |table, locks| {
            table.faults().failing_reads = failures;
            let _guards = take_many(&locks, "x", 3).await;
            assert_eq!(table.writes(), writes);
            assert_eq!(table.faults().failing_reads, failures.saturating_sub(2));
        });
    }
}

#[test]
fn a_batch_that_may_have_been_committed_is_in_doubt_for_every_member() {
    with_table(1, async |table, locks| {
        table.faults().breaks_after_commit = true;
        let guards = take_many(&locks, "x", 20).await;
        table.faults().breaks_after_commit = true;
        release_all(guards).await;
        assert_eq!(table.writes(), [20, 20]);
    });
}

#[test]
fn a_caller_that_gives_up_does_not_end_its_batch() {
    with_table(1, async |table, locks| {
        let (first, last) = (locks.mutex("first"), locks.mutex("last"));
        let (_, guards, _) = tokio::join!(
            first.try_acquire_for(COMMIT / 2),
            take_many(&locks, "x", 20),
            last.try_acquire_for(COMMIT / 2)
        );
        assert_eq!((table.writes()[0], held(&guards)), (22, 20));
    });
}

#[test]
fn no_member_takes_the_wait_for_a_busy_pool_for_an_outage() {
    with_table(4, async |table, locks| {
        table.faults().pool_wait = Some(BUSY_POOL);
        let guards = take_many(&locks, "x", 20).await;
        assert_eq!((table.writes(), held(&guards)), (vec![20], 20));
    });
}

#[test]
fn each_member_waits_for_a_busy_pool_within_its_own_limit() {
    with_table(1, async |table, locks| {
        let give_up = async |name| {
            let start = table.clock.now();
            let error = locks.mutex(name).try_acquire().await.unwrap_err();
            assert!(error.to_string().contains("the pool has no connection"), "{error}");
            assert!(table.clock.now().since(start) < BUSY_POOL);
        };
        table.faults().pool_wait = Some(BUSY_POOL);
        let ((), guards, ()) = tokio::join!(give_up("first"), take_many(&locks, "x", 20), give_up("last"));
        assert_eq!((table.writes()[0], held(&guards)), (22, 20));

        // The batch has written for the two that had left, and they have undone that.
        table.sleep(COMMIT * 10).await;
        for name in ["first", "last"] {
            assert!(locks.inspect(name, Primitive::Mutex).await.unwrap().holders.is_empty());
        }
    });
}

#[test]
fn a_caller_that_has_waited_for_the_pool_gets_a_whole_timeout_in_a_newcomers_batch() {
    with_table(4, async |table, locks| {
        let [waiter, newcomer] = take_many(&locks, "x", 2).await.try_into().unwrap();
        table.faults().misses_connection = true;
        let late_release = async {
            table.sleep(BUSY_POOL).await;
            table.faults().misses_connection = false;
            release_all(vec![newcomer]).await;
        };
        tokio::join!(release_all(vec![waiter]), late_release);
        assert_eq!(table.writes(), [1, 1, 2]);
    });
}

#[test]
fn a_write_whose_caller_has_gone_is_not_sent() {
    with_table(1, async |table, locks| {
        release_all(take_many(&locks, "gone", 1).await).await;
        let gone = locks.mutex("gone0");
        let gives_up = async {
            table.sleep(ms(10)).await;
            assert!(gone.try_acquire_for(ms(10)).await.is_err());
        };
        table.writes();
        let _guards = tokio::join!(take_many(&locks, "x", 2), gives_up);
        table.sleep(COMMIT * 3).await;
        assert_eq!(table.writes(), [2]);
    });
}

#[test]
fn jobs_and_elections_go_alone_from_their_first_attempt() {
    with_table(4, async |table, locks| {
        let jobs: Vec<_> = (0..8).map(|number| locks.mutex(format!("job{number}")).job().tick("today")).collect();
        join_all(jobs.iter().map(async |job| job.run(|_| async {}).await.unwrap())).await;
        let elections: Vec<_> = (0..8).map(|number| locks.election(format!("election{number}"))).collect();
        let _terms = join_all(elections.iter().map(async |election| election.campaign("me").await.unwrap())).await;
        table.sleep(LEASE / 2).await;
        let writes = table.writes();
        assert!(writes.len() >= 48 && writes.iter().all(|keys| *keys == 1), "{writes:?}");
    });
}

#[test]
fn a_lock_with_another_holder_is_read_and_written_on_one_slot() {
    let simulation = Simulation::new(1);
    let ((_, rival), (table, locks)) = (Table::start(&simulation, 1), Table::start(&simulation, 1));
    simulation.run(async move {
        let _other = rival.semaphore("shared", 2).acquire().await.unwrap();
        take_new_names(&locks, 50);
        let permit = locks.semaphore("shared", 2).acquire().await.unwrap();
        table.sleep(LEASE).await;
        permit.ensure_held().unwrap();

        let statements = table.statements.lock().unwrap();
        let is_shared_write = |(is_write, keys): &&Statement| *is_write && keys.contains(&"shared".to_owned());
        let writes: Vec<_> = statements.iter().filter(is_shared_write).collect();
        assert!(writes.len() >= 3 && writes.iter().all(|(_, keys)| keys.len() == 1), "{writes:?}");
        // The first read was part of a batch, so the attempt has read again.
        let first_write = statements.iter().position(|statement| statement == writes[0]).unwrap();
        assert_eq!(statements[first_write - 1], (false, vec!["shared".to_owned()]));
    });
}

#[test]
fn attempts_share_their_requests_although_another_replica_has_had_their_locks() {
    let simulation = Simulation::new(1);
    let ((_, rival), (table, locks)) = (Table::start(&simulation, 1), Table::start(&simulation, 1));
    simulation.run(async move {
        for locks in [&locks, &rival] {
            release_all(take_many(locks, "x", 3).await).await;
        }
        table.writes();
        let _guards = take_many(&locks, "x", 3).await;
        assert_eq!(table.writes(), [3, 3]);
    });
}

#[test]
fn a_change_goes_alone_after_it_has_lost_a_race() {
    with_table(1, async |table, locks| {
        let overtake = async || {
            table.sleep(COMMIT / 2).await;
            for key in ["x0", "x1", "x2"] {
                let mut server = table.memory.server();
                let body = server.objects.get(key).map_or(r#"{"pilotman":1}"#, |object| &object.body).to_owned();
                server.write(key, &body, None);
            }
        };
        let (guards, ()) = tokio::join!(take_many(&locks, "x", 3), overtake());
        assert_eq!(table.writes(), [3, 1, 1, 1]);
        tokio::join!(release_all(guards), overtake());
        assert_eq!(table.writes(), [3, 1, 1, 1]);
    });
}

#[test]
fn locked_rows_cost_only_their_own_holds() {
    for connections in [1, 4] {
        with_table(connections, async |table, locks| {
            let (locked, others) = tokio::join!(take_many(&locks, "locked", 8), take_many(&locks, "x", 50));
            table.faults().locked.extend(locked.iter().map(|guard| guard.name().to_owned()));
            table.sleep(LEASE * 2).await;
            assert_eq!((held(&locked), held(&others)), (0, 50));
        });
    }
}

#[test]
fn a_locked_row_occupies_the_only_connection_only_once() {
    with_table(1, async |table, locks| {
        let _locked = take_many(&locks, "locked", 1).await;
        table.faults().locked.insert("locked0".to_owned());
        // By then the first renewal has waited for the row, and timed out.
        table.sleep(LEASE / 2 + COMMIT).await;
        for _ in 0..20 {
            let start = table.clock.now();
            assert!(locks.inspect("other", Primitive::Mutex).await.unwrap().holders.is_empty());
            assert!(table.clock.now().since(start) < COMMIT);
            table.sleep(COMMIT * 2).await;
        }
    });
}

/// The engine renews them in one call, and gets its results when the last renewal has ended.
#[test]
fn a_locked_row_does_not_delay_the_renewal_of_a_short_lease() {
    with_table(4, async |table, locks| {
        let mutexes = ["locked", "other"].map(|name| locks.mutex(name).lease(ms(1500)));
        let guards = join_all(mutexes.iter().map(async |mutex| mutex.acquire().await.unwrap())).await;
        table.faults().locked.insert("locked".to_owned());
        table.sleep(LEASE).await;
        assert_eq!([guards[0].state(), guards[1].state()], [HoldState::Lost, HoldState::Held]);
    });
}

#[test]
fn a_row_that_is_locked_briefly_costs_no_hold_and_no_warning() {
    with_table(4, async |table, locks| {
        let guards = take_many(&locks, "x", 2).await;
        table.sleep(LEASE / 3 - COMMIT * 2).await;
        table.faults().locked.insert("x0".to_owned());
        table.sleep(ms(800)).await;
        assert_eq!(held(&guards), 2);
        table.faults().locked.clear();
        table.sleep(ms(600)).await;
        assert_eq!([guards[0].renewals(), guards[1].renewals()], [1, 1]);
    });
}

/// These writes go alone, so the first of each waits for its row.
#[test]
fn locked_rows_of_leaders_leave_a_connection_for_renewals() {
    with_table(4, async |table, locks| {
        let elections: Vec<_> = (0..4).map(|number| locks.election(format!("election{number}"))).collect();
        let _terms = join_all(elections.iter().map(async |election| election.campaign("me").await.unwrap())).await;
        let guard = locks.mutex("short").lease(ms(1000)).acquire().await.unwrap();
        table.faults().locked.extend(elections.iter().map(|election| election.name().to_owned()));
        table.sleep(LEASE).await;
        guard.ensure_held().unwrap();
    });
}

#[test]
fn inserts_that_wait_for_rows_leave_a_connection_for_renewals() {
    with_table(4, async |table, locks| {
        let guard = locks.mutex("short").lease(ms(1000)).acquire().await.unwrap();
        for number in 0..40 {
            let mutex = locks.mutex(format!("locked{number}"));
            table.faults().locked.insert(mutex.name().to_owned());
            tokio::spawn(async move { mutex.try_acquire().await });
            table.sleep(COMMIT).await;
        }
        guard.ensure_held().unwrap();
    });
}

#[test]
fn plain_reads_of_many_names_share_a_statement_and_starve_no_mutex() {
    for writes_alone in [false, true] {
        with_table(4, async move |table, locks| {
            table.faults().writes_alone = writes_alone;
            let _term = locks.election("x7").campaign("me").await.unwrap();
            table.faults().read_delay = COMMIT;
            let start = table.clock.now();
            let read = async |number| {
                let name = format!("x{number}");
                let is_held = match number % 2 {
                    0 => !locks.inspect(&name, Primitive::Mutex).await.unwrap().holders.is_empty(),
                    _ => locks.election(&name).leader().await.unwrap().is_some(),
                };
                assert_eq!(is_held, number == 7, "{name}");
            };
            let _guards = tokio::join!(join_all((0..60).map(read)), take_many(&locks, "unrelated", 1));
            let took = table.clock.now().since(start);
            assert!(took < COMMIT * 4, "{took:?}");
        });
    }
}

#[test]
fn plain_reads_survive_the_failure_of_their_batches() {
    with_table(1, async |table, locks| {
        table.faults().failing_reads = 100;
        let inspect = async |number: u32| locks.inspect(&number.to_string(), Primitive::Mutex).await.unwrap();
        join_all((0..3).map(inspect)).await;
        assert_eq!(table.faults().failing_reads, 98);
    });
}

async fn read_many(locks: &Locks, count: usize) -> Vec<Guard> {
    join_all((0..count).map(async |number| locks.rw_lock(format!("tenant{number}")).read().await.unwrap())).await
}

#[test]
fn locks_whose_holders_are_all_of_this_process_share_their_statements() {
    with_table(4, async |table, locks| {
        let first = read_many(&locks, 50).await;
        // A renewal must not make the process forget that these holds are its own.
        table.sleep(LEASE / 2).await;
        let second = read_many(&locks, 50).await;
        release_all(first).await;
        release_all(second).await;
        assert_eq!(table.writes(), [50; 5]);
    });
}

#[test]
fn a_client_that_can_stall_before_its_commit_batches_no_row_with_another_hold() {
    with_table(4, async |table, locks| {
        table.faults().sends_commit_separately = true;
        let _first = read_many(&locks, 6).await;
        let _second = read_many(&locks, 6).await;
        assert_eq!(table.writes(), [6, 1, 1, 1, 1, 1, 1]);
    });
}
