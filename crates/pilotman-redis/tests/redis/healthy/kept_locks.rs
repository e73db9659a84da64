//! Events through which a holder must keep its lock.

use pilotman_core::{Guard, HoldState, Locks, Release};
use pilotman_redis::RedisNode;
use pilotman_testkit::proxy::Proxy;
use pilotman_testkit::servers::redis::{Cluster, Node, SERVICE, Sentinels, ServerVersion};

use crate::common::setups::{cache, on_each, on_each_version, plain, plain_at, user_without_info, without_info};
use crate::common::{LONG, at, eventually, get, ms};

/// Takes the mutex `m`, and a read lock and a permit of that name.
async fn hold_each_kind(locks: &Locks) -> [Guard; 3] {
    [
        locks.mutex("m").acquire().await.unwrap(),
        locks.rw_lock("m").read().await.unwrap(),
        locks.semaphore("m", 1).acquire().await.unwrap(),
    ]
}

/// Waits for several of the holder's checks, and asserts that they have ended no hold.
async fn assert_kept(guards: impl IntoIterator<Item = Guard>, seconds: u64) {
    tokio::time::sleep(ms(1000 * seconds)).await;
    for guard in guards {
        assert_eq!(guard.state(), HoldState::Held);
        assert_eq!(guard.release().await.unwrap(), Release::Released);
    }
}

#[test]
fn holder_keeps_its_locks_through_a_clean_restart_in_real_time() {
    on_each_version(async |version| {
        let mut node = Node::start_version(version, &["--save", "3600", "1"]).unwrap();
        let guards = hold_each_kind(&plain_at(&node.url())).await;
        node.terminate().unwrap();
        node.restart().unwrap();
        assert_kept(guards, 2).await;
        assert!(plain_at(&node.url()).mutex("m").try_acquire().await.unwrap().is_some());
    });
}

/// A release that is written to that connection still runs if its process exits before the stall ends.
#[tokio::test(flavor = "multi_thread")]
async fn idle_holder_keeps_its_connection_through_a_stall_in_real_time() {
    let mut node = Node::start(&[]).unwrap();
    let guard = plain_at(&node.url()).mutex("m").acquire().await.unwrap();
    let connection = |node: &Node| {
        let listed = node.cli(&["CLIENT", "LIST", "TYPE", "pubsub"]).unwrap().to_string();
        listed.split(' ').next().map(str::to_owned)
    };
    let before = connection(&node);
    node.freeze().unwrap();
    tokio::time::sleep(ms(3000)).await;
    node.thaw().unwrap();
    tokio::time::sleep(ms(1000)).await;
    assert_eq!(connection(&node), before);
    assert_kept([guard], 0).await;
}

#[test]
fn holder_keeps_its_locks_through_a_planned_failover_in_real_time() {
    on_each_version(async |version| {
        let mut set = Sentinels::start_version(version, &[]).unwrap();
        let guards = hold_each_kind(&plain_at(&set.url())).await;
        let replica = set.replica().unwrap();
        let has_all = || replica.cli(&["EXISTS", "pilotman:semaphore:{m}"]).unwrap().integer() == Some(1);
        eventually("the replica has the locks", LONG, has_all).await;
        set.failover().unwrap();
        assert_kept(guards, 5).await;
    });
}

#[test]
fn holder_keeps_its_locks_without_the_replica_or_without_the_sentinels_in_real_time() {
    on_each_version(async |version| {
        for is_replica_dead in [true, false] {
            let mut set = Sentinels::start_version(version, &user_without_info()).unwrap();
            let options = || RedisNode::from_url(&set.url()).unwrap();
            let locks = plain(options());
            let mut guards = Vec::from(hold_each_kind(&locks).await);
            // Before Redis 7, the documented rights lack every command that can reach a replica.
            if is_replica_dead || version != ServerVersion::OldestRedis {
                guards.push(plain(without_info(options())).mutex("without info").acquire().await.unwrap());
            }
            if is_replica_dead {
                set.replica().unwrap().kill().unwrap();
            } else {
                set.sentinels.clear();
            }
            assert_kept(guards, 6).await;
            assert!(locks.mutex("m").try_acquire().await.unwrap().is_some());
        }
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn holder_that_must_ask_the_sentinels_keeps_its_connections_to_them_in_real_time() {
    let set = Sentinels::start(&user_without_info()).unwrap();
    let links = Vec::from_iter(set.sentinels.iter().map(|sentinel| Proxy::in_front_of(sentinel.port()).unwrap()));
    let options = RedisNode::sentinel(links.iter().map(|link| format!("127.0.0.1:{}", link.port())), SERVICE).unwrap();
    let guard = plain(without_info(options)).mutex("m").acquire().await.unwrap();
    let connections = || links.iter().map(Proxy::connections).sum::<usize>();
    tokio::time::sleep(ms(1500)).await;
    let before = connections();
    assert_kept([guard], 4).await;
    assert!(connections() <= before + 1, "{before} connections, and then {}", connections());
}

#[test]
fn holder_keeps_its_locks_when_their_slot_moves_in_real_time() {
    let versions = ServerVersion::available().into_iter().filter(|version| *version != ServerVersion::OldestRedis);
    on_each(versions, async |version| {
        let arguments = [&cache("volatile-lru")[..], &["--cluster-node-timeout", "15000"]].concat();
        let cluster = Cluster::start_version(version, &arguments).unwrap();
        let guards = hold_each_kind(&plain_at(&cluster.url())).await;
        let slot = cluster.slot("m").unwrap();
        let from = cluster.owner(slot).unwrap();
        let to = (from + 1) % 3;
        cluster.reshard(slot..slot + 1, from, to).unwrap();
        assert!(get(&cluster.nodes[to], "m").is_some());
        assert_kept(guards, 3).await;
    });
}

#[test]
#[ignore = "long: counts over two renewals"]
fn idle_holder_costs_at_most_50_commands_in_20_seconds() {
    let setups = ServerVersion::available().into_iter().flat_map(|version| [(version, false), (version, true)]);
    on_each(setups, async |(version, can_evict)| {
        let node = Node::start_version(version, &cache(if can_evict { "allkeys-lru" } else { "noeviction" })).unwrap();
        let guard = plain(at(node.port())).mutex("m").acquire().await.unwrap();
        let commands = || node.info("total_commands_processed").unwrap().parse::<u64>().unwrap();
        tokio::time::sleep(ms(1500)).await;
        let before = commands();
        tokio::time::sleep(ms(20_000)).await;
        let count = commands() - before;
        println!("{version:?}, can evict: {can_evict}: {count} commands");
        assert!(count <= 50, "{count} commands");
        assert_kept([guard], 0).await;
    });
}
