//! Tests ported from the .NET library DistributedLock. The doc comments give their original names.

use std::time::Duration;

use pilotman_core::{LossReason, Release};
use pilotman_mysql::{SessionOptions, TlsMode};
use pilotman_testkit::servers::mysql::{Flavour, LOCKER, MySql as Server};

use crate::common::{SqlSession, locks, locks_with, mariadb, options, server_ports, unique, until, with_timeout};

/// `TestConnectionDoesNotLeak`
#[tokio::test]
async fn connection_does_not_leak() {
    for port in server_ports() {
        let (application, name) = (unique("leak"), unique("m"));
        // With TLS, the driver sends the application name too late for the server to record it.
        let locks = locks_with(options(port).application_name(&application).tls(TlsMode::Disable));
        let mut admin = SqlSession::admin(port).await;
        for _ in 0..30 {
            // A slow wait would open a second session to probe the server.
            let guard = locks.mutex(&name).try_acquire().await.unwrap().unwrap();
            assert_eq!(admin.count_sessions(&application).await, 1);
            guard.release().await.unwrap();
            assert_eq!(admin.count_sessions(&application).await, 1);
        }
        locks.close().await;
        for _ in 0..1500 {
            if admin.count_sessions(&application).await == 0 {
                break;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        assert_eq!(admin.count_sessions(&application).await, 0);
    }
}

/// `TestKeepaliveProtectsFromIdleSessionKiller`: the server ends sessions that are idle for a second.
#[tokio::test]
#[ignore = "long: waits out the server's idle timeout"]
async fn keepalive_protects_from_idle_session_killer() {
    let server = Server::start(Flavour::MariaDb, &["--wait-timeout=1", "--interactive-timeout=1"]).unwrap();
    let locks = locks_with(options(server.port()));
    // A session without holds is not pinged, so it depends on its own timeout settings.
    let sql = format!("SELECT GROUP_CONCAT(ID) FROM information_schema.PROCESSLIST WHERE USER='{LOCKER}'");
    locks.check().await.unwrap();
    let session = server.sql(&sql).unwrap();
    tokio::time::sleep(Duration::from_secs(4)).await;
    assert_eq!(server.sql(&sql).unwrap(), session);
    let guard = locks.mutex("m").acquire().await.unwrap();
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    assert_eq!(server.sql(&sql).unwrap(), session);
}

/// `TestIdleSessionKiller`: checks that the server does end idle sessions, which the test above relies on.
#[tokio::test]
async fn idle_session_killer() {
    let server = Server::start(Flavour::MariaDb, &["--wait-timeout=1", "--interactive-timeout=1"]).unwrap();
    let mut idle = SqlSession::user(server.port()).await;
    assert_eq!(idle.value("SELECT GET_LOCK('m',0)").await.as_deref(), Some("1"));
    until("the session ends", || async { server.sql("SELECT IS_FREE_LOCK('m')").unwrap().trim() == "1" }).await;
}

/// `TestKeepaliveDoesNotCreateRaceCondition`
#[tokio::test]
async fn keepalive_does_not_create_race_condition() {
    let port = mariadb();
    let mut sessions = SessionOptions::default();
    // A ping starts after half a heartbeat of silence, just before each release.
    sessions.heartbeat = Duration::from_secs(3);
    let (locks, name) = (locks_with(options(port).sessions(sessions)), unique("race"));
    for _ in 0..3 {
        let guard = locks.mutex(&name).acquire().await.unwrap();
        tokio::time::sleep(Duration::from_millis(1500)).await;
        guard.release().await.unwrap();
    }
}

/// `TestLockAbandonmentWithTimeBasedCleanupRun`
#[tokio::test]
async fn lock_abandonment_with_time_based_cleanup_run() {
    let port = mariadb();
    let (one, other, name) = (locks(port), locks(port), unique("abandoned"));
    drop(one.mutex(&name).acquire().await.unwrap());
    with_timeout("the lock is released", other.mutex(&name).acquire()).await.unwrap().release().await.unwrap();
    // The lock is also released if the `Locks` is dropped together with the guard.
    drop((one.mutex(&name).acquire().await.unwrap(), one));
    with_timeout("the lock is released", other.mutex(&name).acquire()).await.unwrap().release().await.unwrap();
}

/// `TestHighConcurrencyWithSmallPool`
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn high_concurrency_with_small_pool() {
    let port = mariadb();
    let mut sessions = SessionOptions::default();
    (sessions.max_sessions, sessions.max_waiting) = (2, 1);
    let (locks, base) = (locks_with(options(port).sessions(sessions)), unique("pool"));
    let tasks: Vec<_> = (0..200_usize)
        .map(|number| {
            let mutex = locks.mutex(format!("{base}-{}", number * 7 % 20));
            tokio::spawn(async move {
                for _ in 0..5 {
                    if let Some(guard) = mutex.try_acquire_for(Duration::from_secs(20)).await.unwrap() {
                        guard.release().await.unwrap();
                    }
                }
            })
        })
        .collect();
    for task in tasks {
        with_timeout("the task finishes", task).await.unwrap();
    }
}

/// `TestBrokenConnectionDoesNotCorruptPool`
#[tokio::test]
async fn broken_connection_does_not_corrupt_pool() {
    for port in server_ports() {
        let (locks, name) = (locks(port), unique("broken"));
        let broken = locks.mutex(&name).acquire().await.unwrap();
        SqlSession::admin(port).await.kill_holder(&name).await;
        // The next caller gets the lock, whether the loss is already known or not.
        locks.mutex(format!("{name}-2")).acquire().await.unwrap().release().await.unwrap();
        assert_eq!(with_timeout("the loss is reported", broken.lost()).await, LossReason::SessionEnded);
        for suffix in ["", "-2", "-3"] {
            let guard = locks.mutex(format!("{name}{suffix}")).acquire().await.unwrap();
            guard.release().await.unwrap();
        }
    }
}
