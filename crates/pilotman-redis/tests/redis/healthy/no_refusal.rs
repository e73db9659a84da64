//! Setups in which locks and jobs must work.

use pilotman_core::{Locks, Release};
use pilotman_redis::RedisNode;
use pilotman_testkit::proxy::{Client, Proxy, Traffic, unframed};
use pilotman_testkit::servers::redis::{Node, Sentinels};

use crate::common::setups::{
    cache, fill, on_each_version, plain, runs_tick, unpaused, user_without_info, without_info,
};
use crate::common::{LONG, at, locks, locks_at, ms, within};
use crate::existing::manager;

async fn assert_locks_work(locks: &Locks) {
    let rw_lock = locks.rw_lock("rw");
    for lock in [&*locks.mutex("m"), rw_lock.reader(), rw_lock.writer(), &*locks.semaphore("s", 2)] {
        let guard = lock.try_acquire().await.unwrap().expect("the lock is free");
        assert_eq!(guard.release().await.unwrap(), Release::Released);
    }
}

async fn assert_jobs_work(locks: &Locks, tick: &str) {
    assert!(runs_tick(locks, tick).await.unwrap());
    assert!(!runs_tick(locks, tick).await.unwrap());
}

#[test]
fn locks_and_jobs_work_in_a_full_cache_under_volatile_lru() {
    on_each_version(async |version| {
        let node = Node::start_version(version, &cache("volatile-lru")).unwrap();
        fill(&node, "first", 1000);
        assert_ne!(node.info("evicted_keys").unwrap(), "0");
        let locks = locks_at(node.port());
        for round in ["a", "b", "c", "d", "e"] {
            fill(&node, round, 50);
            assert_locks_work(&locks).await;
            assert_jobs_work(&locks, round).await;
        }
    });
}

#[test]
fn locks_work_in_a_full_cache_under_allkeys_lru() {
    on_each_version(async |version| {
        let node = Node::start_version(version, &cache("allkeys-lru")).unwrap();
        fill(&node, "first", 1000);
        assert_ne!(node.info("evicted_keys").unwrap(), "0");
        // Redis counts a key's idle time in seconds, so it can't tell a new lock from values that were just written.
        tokio::time::sleep(ms(3000)).await;
        assert_locks_work(&locks_at(node.port())).await;
    });
}

#[test]
fn policy_without_a_limit_refuses_nothing() {
    on_each_version(async |version| {
        let node = Node::start_version(version, &["--maxmemory-policy", "allkeys-random"]).unwrap();
        let locks = locks_at(node.port());
        assert_locks_work(&locks).await;
        assert_jobs_work(&locks, "a").await;
    });
}

#[test]
fn documented_rights_are_enough_on_one_server_and_under_sentinel_in_real_time() {
    on_each_version(async |version| {
        let set = Sentinels::start_version(version, &user_without_info()).unwrap();
        let direct = at(set.primary_port().unwrap());
        for (options, tick) in [(direct, "a"), (RedisNode::from_url(&set.url()).unwrap(), "b")] {
            let locks = locks(without_info(options));
            assert_locks_work(&locks).await;
            assert_jobs_work(&locks, tick).await;
        }
    });
}

/// The primary's replica vouches for it. Before Redis 7, the documented rights can't reach a replica.
#[tokio::test(flavor = "multi_thread")]
async fn user_without_info_gets_a_lock_promptly_while_most_sentinels_are_down_in_real_time() {
    let mut set = Sentinels::start(&user_without_info()).unwrap();
    let options = without_info(RedisNode::from_url(&set.url()).unwrap());
    set.sentinels.truncate(1);
    let guard = plain(options).mutex("m").acquire_timeout(ms(1500)).await.unwrap();
    assert_eq!(guard.release().await.unwrap(), Release::Released);
}

/// Calls `change` with the bytes that follow each occurrence of `needle`.
fn after_each(bytes: &mut [u8], needle: &[u8], mut change: impl FnMut(&mut [u8])) {
    for end in needle.len()..bytes.len() {
        if bytes[..end].ends_with(needle) {
            change(&mut bytes[end..]);
        }
    }
}

/// A proxy of a managed service can be like this: scripts can't call `INFO`, and its replies come from several servers.
#[test]
fn server_that_shows_two_run_ids_and_forbids_info_in_scripts_never_pauses() {
    on_each_version(async |version| {
        let node = Node::start_version(version, &[]).unwrap();
        let new_hook = || {
            let mut digits = b"01".iter().cycle();
            move |traffic: Traffic<'_>, _: Client<'_>| match traffic {
                Traffic::Request(bytes) => after_each(bytes, b"call('INF", |rest| rest[0] = b'X'),
                Traffic::Reply(bytes) => after_each(bytes, b"run_id:", |rest| rest[0] = *digits.next().unwrap()),
                Traffic::EndOfRequests => {}
            }
        };
        let proxy = Proxy::rewriting(node.port(), unframed, new_hook).unwrap();
        for options in [at(proxy.port()), RedisNode::connection(manager(proxy.port()))] {
            let (locks, clock) = unpaused(options);
            let held = locks.mutex("held").acquire().await.unwrap();
            for _ in 0..5 {
                clock.advance(ms(1100));
                within("no pause", LONG, assert_locks_work(&locks)).await;
                tokio::time::sleep(ms(100)).await;
            }
            assert_eq!(held.release().await.unwrap(), Release::Released);
        }
    });
}
