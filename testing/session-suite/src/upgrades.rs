//! Tests sessions that upgrade their locks. The keepalive tests are ported from the .NET library DistributedLock.

use std::task::{Context, Waker};

use pilotman_core::{ErrorKind, Release};
use pilotman_testkit::wait::within;

use crate::helpers::{HEARTBEAT, TIMEOUT, client, ms, release, spread};
use crate::{Fixture, OwnServer, assert_nothing_is_left};

/// The session is still pinged after its upgrade has timed out.
pub async fn keepalive_protects_from_idle_session_killer_after_failed_upgrade(server: &mut impl OwnServer) {
    server.limit_idle_time(2 * HEARTBEAT).await;
    let lock = client(server).heartbeat(HEARTBEAT).locks().rw_lock("r");
    let reader = lock.read().await.unwrap();
    let mut upgradeable = lock.upgradeable_read().await.unwrap();
    assert!(!upgradeable.try_upgrade().await.unwrap());
    match upgradeable.try_upgrade_for(ms(100)).await {
        Ok(has_upgraded) => assert!(!has_upgraded),
        // A busy server may not answer in time.
        Err(error) => {
            assert!(error.kind() == ErrorKind::Unavailable && error.to_string().contains("no answer"), "{error}");
        }
    }
    tokio::time::sleep(3 * HEARTBEAT).await;
    upgradeable.ensure_held().unwrap();
    release(reader).await;
    within("the upgrade succeeds", TIMEOUT, upgradeable.upgrade()).await.unwrap();
    assert_eq!(upgradeable.release().await.unwrap(), Release::Released);
}

/// Upgrades and releases race with the session's ping, which is sent after half a heartbeat of silence.
pub async fn keepalive_does_not_create_race_condition_with_upgrades(server: &impl Fixture) {
    let lock = client(server).heartbeat(HEARTBEAT).locks().rw_lock("r");
    for _ in 0..3 {
        let mut upgradeable = lock.upgradeable_read().await.unwrap();
        tokio::time::sleep(HEARTBEAT / 2 + ms(3)).await;
        upgradeable.upgrade().await.unwrap();
        tokio::time::sleep(HEARTBEAT / 2 + ms(3)).await;
        assert_eq!(upgradeable.release().await.unwrap(), Release::Released);
    }
}

/// An attempt whose refusal nobody has read is abandoned on its session, which has begun an upgrade since.
pub async fn upgrade_outlasts_the_cleanup_of_another_attempt(server: &impl Fixture) {
    let others = client(server).locks();
    let _taken = others.mutex("taken").acquire().await.unwrap();
    let reader = others.rw_lock("r").read().await.unwrap();

    let locks = client(server).locks();
    let taken = locks.mutex("taken");
    assert!(taken.try_acquire().await.unwrap().is_none());
    let mut unread = Box::pin(taken.try_acquire());
    let _ = unread.as_mut().poll(&mut Context::from_waker(Waker::noop()));
    tokio::time::sleep(ms(200)).await;

    let mut upgradeable = locks.rw_lock("r").upgradeable_read().await.unwrap();
    let clean_up_and_release = async {
        tokio::time::sleep(ms(200)).await;
        drop(unread);
        // Oracle notices an interruption only between its waits of a second.
        tokio::time::sleep(ms(1500)).await;
        release(reader).await;
    };
    let (upgraded, ()) = tokio::join!(within("the upgrade ends", TIMEOUT, upgradeable.upgrade()), clean_up_and_release);
    upgraded.unwrap();
    assert_eq!(upgradeable.release().await.unwrap(), Release::Released);
}

/// Each call is dropped after up to 50 ms, unless it has finished.
pub async fn dropped_reads_writes_and_upgrades_leave_no_lock(server: &impl Fixture) {
    let locks = client(server).locks();
    let lock = locks.rw_lock("r");
    for nth in 0..120 {
        let work = async {
            match nth % 3 {
                0 => drop(lock.read().await.unwrap()),
                1 => drop(lock.write().await.unwrap()),
                _ => lock.upgradeable_read().await.unwrap().upgrade().await.unwrap(),
            }
        };
        let _ = tokio::time::timeout(spread(nth, ms(50)), work).await;
    }
    assert_nothing_is_left(server).await;
    within("the client closes", TIMEOUT, locks.close()).await;
}
