//! Tests concurrent acquires and releases, which share script calls.

use std::time::Instant;

use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use pilotman_core::{ErrorKind, Guard, LockOptions, Locks, Release, Result};
use pilotman_redis::{RedisBackend, RedlockBackend};
use pilotman_testkit::proxy::{Flow, Proxy};
use pilotman_testkit::servers::redis::{Node, ServerVersion};
use pilotman_testkit::servers::{is_available, is_skipped};
use tokio::runtime::Handle;

use crate::common::{LONG, SHORT_TIMEOUT, THEIRS, at, eventually, get, granted, locks_at, ms, waiter};
use crate::redlock::quorum::{redlock, scripts_run};

const LOCK_COUNT: usize = 20;

/// Returns the server versions of this run. `cargo xtask test` has more than one only with `--full`. Plain `cargo test`
/// skips those that aren't installed.
fn versions() -> impl Iterator<Item = ServerVersion> {
    let others = [
        ("redis-oldest", ServerVersion::OldestRedis),
        ("redis-newest", ServerVersion::NewestRedis),
        ("valkey-newest", ServerVersion::NewestValkey),
    ];
    // `is_skipped` alone would also report a skip for each version that the run leaves out on purpose.
    let others = others.into_iter().filter(|(name, _)| is_available(name) && !is_skipped(name));
    std::iter::once(ServerVersion::Debian).chain(others.map(|(_, version)| version))
}

/// Runs a test on a single server and on a quorum. The test gets two clients. Both run on the test's thread, so batches
/// are deterministic.
#[expect(clippy::future_not_send, reason = "the future of an async closure can't be required to be Send")]
async fn on_both_backends(test: impl AsyncFn(&Node, Locks, Locks)) {
    for (version, is_quorum) in versions().flat_map(|one| [(one, false), (one, true)]) {
        let node = Node::start_version(version, &[]).unwrap();
        let connect = async || {
            let builder = if is_quorum {
                Locks::builder(RedlockBackend::new(redlock([at(node.port())])).unwrap())
            } else {
                Locks::builder(RedisBackend::new(at(node.port())).unwrap())
            };
            let locks =
                builder.options(LockOptions::default().operation_timeout(LONG)).runtime(Handle::current()).build();
            locks.check().await.unwrap();
            locks
        };
        test(&node, connect().await, connect().await).await;
    }
}

async fn try_all(locks: &Locks) -> Vec<Result<Option<Guard>>> {
    join_all((0..LOCK_COUNT).map(async |nth| locks.mutex(format!("m{nth}")).try_acquire().await)).await
}

fn guards(results: Vec<Result<Option<Guard>>>) -> Vec<Guard> {
    results.into_iter().map(|result| result.unwrap().unwrap()).collect()
}

/// Releases the guards concurrently. Returns, for each, whether it still held its lock.
async fn release_all(guards: Vec<Guard>) -> Vec<bool> {
    let releases = join_all(guards.into_iter().map(Guard::release)).await;
    releases.into_iter().map(|release| release.unwrap() == Release::Released).collect()
}

/// Returns how often the server has run a command since its statistics were reset.
fn calls(node: &Node, command: &str) -> usize {
    let stats = node.cli(&["INFO", "commandstats"]).unwrap().to_string();
    stats.split_once(&format!("cmdstat_{command}:calls=")).unwrap().1.split(',').next().unwrap().parse().unwrap()
}

fn keys_matching(node: &Node, pattern: &str) -> Vec<String> {
    node.cli(&["KEYS", pattern]).unwrap().items().iter().map(|key| key.text().unwrap().to_owned()).collect()
}

#[tokio::test]
async fn concurrent_requests_share_scripts_and_the_fast_path() {
    on_both_backends(async |node, ours, _| {
        node.cli(&["CONFIG", "RESETSTAT"]).unwrap();
        let held = guards(try_all(&ours).await);
        for (nth, guard) in held.iter().enumerate() {
            let key = format!("m{nth}");
            assert_eq!(get(node, &key).unwrap().split(':').nth(2).unwrap().parse().ok(), guard.token());
            assert!(node.cli(&["PTTL", &key]).unwrap().integer() > Some(0));
        }
        assert_eq!(release_all(held).await, [true; LOCK_COUNT]);
        assert!(keys_matching(node, "m*").is_empty());
        assert!(scripts_run(node) < 20, "{} scripts", scripts_run(node));
        assert!(calls(node, "exists") < LOCK_COUNT, "{} calls", calls(node, "exists"));
    })
    .await;
}

#[tokio::test]
async fn taken_lock_in_any_position_leaves_the_others_on_the_fast_path() {
    on_both_backends(async |node, ours, others| {
        for position in 0..LOCK_COUNT {
            let rival = others.mutex(format!("m{position}")).acquire().await.unwrap();
            node.cli(&["CONFIG", "RESETSTAT"]).unwrap();
            let mut results = try_all(&ours).await;
            assert!(results.remove(position).unwrap().is_none(), "{position}");
            // On the slow path, each grant reads the time.
            assert!(calls(node, "time") < LOCK_COUNT / 2, "{position}: {} calls", calls(node, "time"));
            assert_eq!(release_all(guards(results)).await, [true; LOCK_COUNT - 1]);
            assert_eq!(rival.release().await.unwrap(), Release::Released);
        }
    })
    .await;
}

#[tokio::test]
async fn queue_in_any_position_gets_its_lock() {
    on_both_backends(async |node, ours, others| {
        let has_queue = || !keys_matching(node, "*queue*").is_empty();
        for position in 0..LOCK_COUNT {
            let name = format!("m{position}");
            let held = guards(try_all(&ours).await);
            let waiting = waiter(&others.mutex(&name));
            eventually("the waiter is queued", LONG, has_queue).await;
            assert_eq!(release_all(held).await, [true; LOCK_COUNT]);
            assert_eq!(keys_matching(node, "m*"), [name.as_str()]);
            granted("the hand-off", SHORT_TIMEOUT, waiting).await.finish().await.unwrap();

            // The holder vanishes, so that the lock is free but has a queue.
            let vanished = others.mutex(&name).retry(LONG).acquire().await.unwrap();
            let waiting = waiter(&others.mutex(&name));
            eventually("the waiter is queued", LONG, has_queue).await;
            node.cli(&["DEL", &name]).unwrap();
            let mut results = try_all(&ours).await;
            assert!(results.remove(position).unwrap().is_none(), "{position}");
            let mut held = guards(results);
            held.push(granted("the waiter is first", SHORT_TIMEOUT, waiting).await);
            assert_eq!(release_all(held).await, [true; LOCK_COUNT]);
            assert_ne!(vanished.release().await.unwrap(), Release::Released);
        }
    })
    .await;
}

#[tokio::test]
async fn free_turn_in_any_position_keeps_out_only_its_waiter() {
    on_both_backends(async |node, ours, _| {
        for position in 0..LOCK_COUNT {
            let name = |nth| format!("m{position}-{nth}");
            for marker in ["pilotman:free", "pilotman:quorum:free"] {
                node.cli(&["SET", &format!("{marker}:{{{}}}", name(position)), "", "PX", "60000"]).unwrap();
            }
            let acquire = async |nth| ours.mutex(name(nth)).acquire().await.unwrap();
            let mut waits: FuturesUnordered<_> = (0..LOCK_COUNT).map(acquire).collect();
            let held = tokio::time::timeout(LONG, waits.by_ref().take(LOCK_COUNT - 1).collect()).await.unwrap();
            assert_eq!(get(node, &name(position)), None);
            assert_eq!(release_all(held).await, [true; LOCK_COUNT - 1]);
        }
    })
    .await;
}

#[tokio::test]
async fn lost_lock_in_any_position_stays_with_its_new_holder() {
    on_both_backends(async |node, ours, _| {
        for position in 0..LOCK_COUNT {
            let name = format!("m{position}");
            let held = guards(try_all(&ours).await);
            node.cli(&["SET", &name, THEIRS]).unwrap();
            assert_eq!(release_all(held).await, Vec::from_iter((0..LOCK_COUNT).map(|nth| nth != position)));
            assert_eq!(keys_matching(node, "m*"), [name.as_str()]);
            node.cli(&["DEL", &name]).unwrap();
        }
    })
    .await;
}

#[tokio::test]
async fn tokens_exceed_a_counter_that_is_ahead_of_the_clock() {
    on_both_backends(async |node, ours, _| {
        let mut last = 8_000_000_000_000_000;
        for counter in ["pilotman:token", "pilotman:quorum:token:mutex:{m19}"] {
            node.cli(&["SET", counter, &last.to_string()]).unwrap();
        }
        for _ in 0..2 {
            let held = guards(try_all(&ours).await);
            let token = held[19].token().unwrap();
            assert!(token > std::mem::replace(&mut last, token));
            release_all(held).await;
        }
    })
    .await;
}

#[tokio::test]
async fn each_request_gets_its_own_outcome() {
    on_both_backends(async |node, ours, others| {
        node.cli(&["RPUSH", "m10", "data"]).unwrap();
        let _held = others.mutex("m11").acquire().await.unwrap();
        let mut results = try_all(&ours).await;
        assert!(results.remove(11).unwrap().is_none());
        let unbatched_error = ours.mutex("m10").try_acquire().await.unwrap_err();
        assert_eq!(results.remove(10).unwrap_err().kind(), unbatched_error.kind());
        node.cli(&["SET", "m9", THEIRS]).unwrap();
        assert_eq!(release_all(guards(results)).await, (0..LOCK_COUNT - 2).map(|nth| nth != 9).collect::<Vec<_>>());
        assert_eq!(keys_matching(node, "m*").len(), 3);
    })
    .await;
}

#[tokio::test]
async fn batched_release_hands_off_and_batched_acquire_respects_the_queue() {
    on_both_backends(async |node, ours, others| {
        let queued = || eventually("the waiter is queued", LONG, || !keys_matching(node, "*queue*").is_empty());
        let held = guards(try_all(&ours).await);
        let waiting = waiter(&others.mutex("m19"));
        queued().await;
        assert_eq!(release_all(held).await, [true; LOCK_COUNT]);
        assert_eq!(keys_matching(node, "m*"), ["m19"]);
        let _handed_off = granted("the hand-off", SHORT_TIMEOUT, waiting).await;

        // `others` holds this lock. With different options, its waiter skips the local queue and queues on the server.
        let waiting = waiter(&others.mutex("m19").retry(LONG));
        queued().await;
        node.cli(&["DEL", "m19"]).unwrap();
        assert!(try_all(&ours).await.remove(19).unwrap().is_none());
        drop(granted("the waiter is first", SHORT_TIMEOUT, waiting).await);
    })
    .await;
}

#[tokio::test]
async fn batches_survive_flushed_scripts_and_missing_permissions() {
    on_both_backends(async |node, ours, _| {
        for command in [&["PING"][..], &["SCRIPT", "FLUSH"], &["ACL", "SETUSER", "default", "-mget"]] {
            node.cli(command).unwrap();
            assert_eq!(release_all(guards(try_all(&ours).await)).await, [true; LOCK_COUNT], "{command:?}");
        }
        node.cli(&["ACL", "SETUSER", "default", "resetkeys", "~pilotman:*", "~m?", "~m1[0-8]"]).unwrap();
        let mut results = try_all(&ours).await;
        assert_eq!(results.remove(19).unwrap_err().kind(), ErrorKind::Misconfigured);
        assert_eq!(release_all(guards(results)).await, [true; LOCK_COUNT - 1]);
    })
    .await;
}

#[tokio::test]
async fn cancelled_batch_leaves_nothing_behind() {
    on_both_backends(async |node, ours, _| {
        assert!(try_all(&ours).now_or_never().is_none());
        release_all(guards(try_all(&ours).await)).await;
        let mut attempts = Box::pin(try_all(&ours));
        assert!(attempts.as_mut().now_or_never().is_none());
        eventually("the grants", LONG, || keys_matching(node, "m*").len() == LOCK_COUNT).await;
        drop(attempts);
        ours.close().await;
        assert!(keys_matching(node, "m*").is_empty());
    })
    .await;
}

#[tokio::test]
async fn batch_checks_the_membership_record() {
    on_both_backends(async |node, ours, _| {
        // The single-server backend has no record.
        let Some(record) = get(node, "pilotman:quorum") else { return };
        node.cli(&["SET", "pilotman:quorum", &format!("another-{record}")]).unwrap();
        assert!(try_all(&ours).await.iter().all(Result::is_err));
    })
    .await;
}

/// A batch script needs `EVAL` for its first call. The scripts for single requests are preloaded, and need only
/// `EVALSHA`.
#[tokio::test]
async fn concurrent_requests_work_without_eval() {
    on_both_backends(async |node, ours, _| {
        node.cli(&["ACL", "SETUSER", "default", "-eval"]).unwrap();
        // So many that a second batch is in flight when the server refuses the first.
        let attempts = (0..100).map(async |nth| ours.mutex(format!("m{nth}")).try_acquire().await);
        let held = guards(tokio::task::unconstrained(join_all(attempts)).await);
        assert_eq!(release_all(held).await, [true; 100]);
    })
    .await;
}

#[tokio::test]
async fn pairs_without_tokens_cost_the_server_less_alone_and_under_load() {
    let node = Node::start(&[]).unwrap();
    let locks = Locks::builder(RedisBackend::new(at(node.port())).unwrap()).runtime(Handle::current()).build();
    locks.check().await.unwrap();
    // Returns the script calls, and the commands including those of the scripts.
    let cost = async |tasks: usize, has_token: bool| {
        node.cli(&["CONFIG", "RESETSTAT"]).unwrap();
        let mutexes = (0..tasks).map(|nth| locks.mutex(format!("m{nth}")));
        let mutexes = mutexes.map(|mutex| if has_token { mutex } else { mutex.without_token() });
        let held = guards(join_all(mutexes.map(async |mutex| mutex.try_acquire().await)).await);
        assert_eq!(release_all(held).await, vec![true; tasks]);
        (scripts_run(&node), node.info("total_commands_processed").unwrap().parse::<u64>().unwrap())
    };
    assert_eq!(cost(1, false).await.0, 1, "a lone acquire needs no script");
    for tasks in [1, 64] {
        let (without, default) = (cost(tasks, false).await, cost(tasks, true).await);
        assert!(without.0 < default.0 && without.1 < default.1, "{tasks} tasks: {without:?} against {default:?}");
    }
}

#[tokio::test]
async fn batch_without_tokens_excludes_and_creates_no_token() {
    let node = Node::start(&[]).unwrap();
    let locks = Locks::builder(RedisBackend::new(at(node.port())).unwrap()).runtime(Handle::current()).build();
    locks.check().await.unwrap();
    let attempt = async |nth| locks.mutex(format!("m{nth}")).without_token().try_acquire().await;
    assert_eq!(release_all(guards(join_all((0..LOCK_COUNT).map(attempt)).await)).await, [true; LOCK_COUNT]);

    // A taken lock keeps the batch from its fast path.
    node.cli(&["SET", "m10", THEIRS, "PX", "600000"]).unwrap();
    let mut results = join_all((0..LOCK_COUNT).map(attempt)).await;
    assert!(results.remove(10).unwrap().is_none());
    let held = guards(results);
    assert!(held.iter().all(|guard| guard.token().is_none()));
    assert_eq!(get(&node, "m19").unwrap().split(':').nth(2), Some("0"));
    assert_eq!(get(&node, "pilotman:token"), None);
    assert_eq!(release_all(held).await, [true; LOCK_COUNT - 1]);
}

#[tokio::test]
async fn waiters_for_different_locks_share_scripts_and_keep_their_own_entries() {
    const WAITERS: usize = 60;
    on_both_backends(async |node, ours, others| {
        let held =
            guards(join_all((0..WAITERS).map(async |nth| others.mutex(format!("m{nth}")).try_acquire().await)).await);
        node.cli(&["CONFIG", "RESETSTAT"]).unwrap();
        let waiting: Vec<_> = (0..WAITERS).map(|nth| waiter(&ours.mutex(format!("m{nth}")))).collect();
        eventually("all waiters are queued", LONG, || keys_matching(node, "*queue*").len() == WAITERS).await;
        assert!(scripts_run(node) < WAITERS as u64, "{} scripts", scripts_run(node));
        for (nth, (guard, waiting)) in held.into_iter().zip(waiting).enumerate() {
            guard.finish().await.unwrap();
            assert!(get(node, &format!("m{nth}")).is_some(), "the release hands the lock off");
            granted("the hand-off", SHORT_TIMEOUT, waiting).await.finish().await.unwrap();
        }
        assert!(keys_matching(node, "*queue*").is_empty());
    })
    .await;
}

#[tokio::test]
async fn next_batch_goes_out_when_the_caller_is_idle_or_a_reply_arrives() {
    let node = Node::start(&[]).unwrap();
    let proxy = Proxy::in_front_of(node.port()).unwrap();
    let locks = &locks_at(proxy.port());
    locks.check().await.unwrap();
    let start = |prefix: &'static str| {
        let attempt = |nth| async move { locks.mutex(format!("{prefix}:{nth}")).try_acquire().await };
        let mut attempts = Box::pin(join_all((0..LOCK_COUNT).map(attempt)));
        assert!(attempts.as_mut().now_or_never().is_none());
        attempts
    };
    let has_arrived = |pattern| keys_matching(&node, pattern).len() == LOCK_COUNT;
    proxy.replies(Flow::Hold);
    let first = start("first");
    eventually("the first batch", LONG, || has_arrived("first:*")).await;
    let second = start("second");
    eventually("a batch behind an unanswered one", LONG, || has_arrived("second:*")).await;

    let third = start("third");
    proxy.pass().unwrap();
    pilotman_testkit::wait::eventually("the batch of a blocked thread", || has_arrived("third:*"));
    for attempts in [first, second, third] {
        assert_eq!(release_all(guards(attempts.await)).await, [true; LOCK_COUNT]);
    }
}

#[tokio::test]
async fn each_request_gets_its_own_lease() {
    on_both_backends(async |node, ours, _| {
        let lease = |nth| if nth + 1 < LOCK_COUNT { LONG / 2 } else { LONG };
        let attempt = async |nth: usize| ours.mutex(format!("m{nth}")).lease(lease(nth)).try_acquire().await;
        let held = guards(join_all((0..LOCK_COUNT).map(attempt)).await);
        let promised_end = Instant::now() + held[19].remaining().unwrap();
        let kept = ms(node.cli(&["PTTL", "m19"]).unwrap().integer().unwrap().try_into().unwrap());
        assert!(Instant::now() + kept >= promised_end, "the lock is free in {kept:?}");
    })
    .await;
}
