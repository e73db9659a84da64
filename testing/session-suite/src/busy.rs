//! Tests that a client gets its turns on a *busy* mutex, whatever else it waits for or holds. The server hands such a
//! mutex from one rival to the next, so a waiter that only polls never gets it.

use futures_util::future::join_all;
use pilotman_core::{Lock, Locks};
use pilotman_session::SessionOptions;

use crate::Fixture;
use crate::helpers::{SECOND, client, ms, release};
use crate::rivals::{HOLD, Standbys, Turns, busy_mutex, rivals, win_shards};

/// Four standbys leave room within the default `max_waiting`, and six fill it.
pub async fn standby_gets_its_share_in_real_time(server: &impl Fixture) {
    for count in [4, 6, 40] {
        let replica = client(server).locks();
        let standbys = Standbys::start(server, &[&replica], count).await;
        assert_gets_its_share(server, &replica).await;
        standbys.finish().await;
    }
}

/// One replica leads, so it has no standing waits that could slow it down.
pub async fn equal_replicas_share_the_turns_in_real_time(server: &impl Fixture) {
    let replicas = [(); 3].map(|()| client(server).locks());
    let standbys = Standbys::start(server, &[&replicas[1], &replicas[2]], 5).await;
    Turns::start(replicas.map(|replica| Lock::clone(&replica.mutex("busy"))), HOLD).await.assert_fair(90).await;
    standbys.finish().await;
}

/// The busy names alone are more than `max_waiting`.
pub async fn standby_gets_turns_on_twelve_names_under_load_in_real_time(server: &impl Fixture) {
    let replica = client(server).locks();
    let standbys = Standbys::start(server, &[&replica], 20).await;
    let rivals = rivals(server);
    let take_turns = async |nth| {
        let mutex = |locks: &Locks| Lock::clone(&locks.mutex(format!("busy-{nth}")));
        let mut turns = Turns::start(rivals.iter().map(mutex), HOLD).await;
        turns.join(mutex(&replica));
        let counts = turns.count_next(200).await;
        assert!(counts[2] >= 5, "turns of the rivals and the replica: {counts:?}");
        turns
    };
    for turns in join_all((0..12).map(take_turns)).await {
        turns.stop().await;
    }
    standbys.finish().await;
}

/// Each turn takes a wait of 20 s in the server's queue.
pub async fn standby_gets_its_share_of_long_holds(server: &impl Fixture) {
    let replica = client(server).locks();
    let standbys = Standbys::start(server, &[&replica], 40).await;
    let mut turns = busy_mutex(server, 10 * SECOND).await;
    turns.join(Lock::clone(&replica.mutex("busy")));
    turns.assert_fair(6).await;
    standbys.finish().await;
}

/// The standbys alone would take every session that these limits allow.
pub async fn standby_gets_turns_within_small_limits(server: &impl Fixture) {
    let limits: [fn(&mut SessionOptions); 2] = [|options| options.max_waiting = 1, |options| options.max_sessions = 3];
    for limit in limits {
        let replica = client(server).sessions(limit).locks();
        let standbys = Standbys::start(server, &[&replica], 3).await;
        let mut turns = busy_mutex(server, ms(50)).await;
        turns.join(Lock::clone(&replica.mutex("busy")));
        turns.until_each_has_had(3).await;
        turns.stop().await;
        standbys.finish().await;
    }
}

/// Each shard is won by a wait, on a session of its own.
pub async fn heir_of_shards_gets_its_share_in_real_time(server: &impl Fixture) {
    let replica = client(server).locks();
    let shards = win_shards(server, &replica, 8).await;
    assert_gets_its_share(server, &replica).await;
    join_all(shards.into_iter().map(release)).await;
}

/// The call keeps each lock while it waits for the next, as `pilotman run --all` does.
pub async fn fourteen_names_are_acquired_together_in_real_time(server: &impl Fixture) {
    let names: Vec<_> = (0..14).map(|nth| format!("busy-{nth}")).collect();
    let rivals = rivals(server);
    let start = |name| Turns::start(rivals.each_ref().map(|rival| Lock::clone(&rival.mutex(name))), ms(200));
    let all_turns = join_all(names.iter().map(start)).await;
    let replica = client(server).locks();
    let guards = replica.try_acquire_all_for(&names, 15 * SECOND).await.unwrap();
    guards.expect("the call has timed out").release().await.unwrap();
    join_all(all_turns.into_iter().map(Turns::stop)).await;
}

async fn assert_gets_its_share(server: &impl Fixture, replica: &Locks) {
    let mut turns = busy_mutex(server, HOLD).await;
    turns.join(Lock::clone(&replica.mutex("busy")));
    turns.until_each_has_had(1).await;
    turns.assert_fair(90).await;
}
