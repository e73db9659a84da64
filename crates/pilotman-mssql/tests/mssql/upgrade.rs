//! Tests upgradeable reads, which have a session of their own.

use std::time::{Duration, Instant};

use pilotman_core::{LossReason, Primitive, Release};
use pilotman_testkit_mssql::{Fault, LockRow, Mode};

use crate::common::{
    assert_no_locks, connection, has_upgraded, heartbeat, locks, locks_with, options, server, until, with_timeout,
};

#[tokio::test]
async fn upgradeable_read_has_its_own_session() {
    let server = server();
    let locks = locks(&server);
    let mutex = locks.mutex("m").acquire().await.unwrap();
    let upgradeable = locks.rw_lock("r").upgradeable_read().await.unwrap();
    let other = locks.mutex("n").acquire().await.unwrap();
    let rows = server.locks();
    let update_row = rows.iter().find(|row| row.mode == Mode::Update).unwrap();
    assert_eq!(rows.iter().filter(|row| row.session == update_row.session).count(), 1, "{rows:?}");
    for guard in [mutex, other] {
        guard.release().await.unwrap();
    }
    upgradeable.release().await.unwrap();
    assert_no_locks(&server).await;
}

/// A dropped upgrade ends its wait on the server, and the hold stays an upgradeable read.
#[tokio::test]
async fn dropped_upgrade_keeps_the_upgradeable_read() {
    let server = server();
    let (one, other) = (locks(&server), locks(&server));
    let reader = other.rw_lock("r").read().await.unwrap();
    let mut upgradeable = one.rw_lock("r").upgradeable_read().await.unwrap();
    for _ in 0..5 {
        {
            let mut upgrade = std::pin::pin!(upgradeable.upgrade());
            tokio::select! {
                _ = &mut upgrade => panic!("upgraded while a reader holds the lock"),
                () = until("the upgrade waits", || server.locks().iter().any(|row| !row.granted)) => {}
            }
        }
        until("the upgrade stops waiting", || server.locks().iter().all(|row| row.granted)).await;
        assert!(server.locks().iter().any(|row| row.mode == Mode::Update), "{:?}", server.locks());
        upgradeable.ensure_held().unwrap();
        other.rw_lock("r").read().await.unwrap().release().await.unwrap();
    }
    reader.release().await.unwrap();
    with_timeout("the lock is upgraded", upgradeable.upgrade()).await.unwrap();
    assert!(other.rw_lock("r").try_read().await.unwrap().is_none());
    upgradeable.release().await.unwrap();
    assert_no_locks(&server).await;
}

/// The reader releases just as the upgrade times out. In either order, the hold is not lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upgrade_that_times_out_during_its_grant_keeps_the_hold() {
    let server = server();
    let (one, other) = (locks(&server), locks(&server));
    // A tripwire: this fault stays pending unless the client sends a cancel request.
    server.fault_attention(Fault::CutAfter(0));
    let mut outcome_counts = [0, 0];
    for step in 0..40 {
        let reader = other.rw_lock("r").read().await.unwrap();
        let mut upgradeable = one.rw_lock("r").upgradeable_read().await.unwrap();
        let session = server.locks().into_iter().find(|row| row.mode == Mode::Update).unwrap().session;
        let (tried, released) = tokio::join!(upgradeable.try_upgrade_for(Duration::from_millis(40)), async {
            tokio::time::sleep(Duration::from_millis(20 + step)).await;
            reader.release().await
        });
        released.unwrap();
        let is_upgraded = has_upgraded(tried);
        outcome_counts[usize::from(is_upgraded)] += 1;
        upgradeable.ensure_held().unwrap();
        let rows: Vec<_> = server.locks().into_iter().filter(|row| row.granted && row.session == session).collect();
        let is_held = |row: &LockRow| {
            if is_upgraded { row.mode == Mode::Exclusive } else { matches!(row.mode, Mode::Update | Mode::Exclusive) }
        };
        assert!(rows.iter().any(is_held), "{is_upgraded}: {rows:?}");
        if !is_upgraded {
            // A second upgrade succeeds, even if the server granted the one that timed out.
            with_timeout("the lock is upgraded", upgradeable.upgrade()).await.unwrap();
            assert!(other.rw_lock("r").try_read().await.unwrap().is_none());
        }
        assert_eq!(upgradeable.release().await.unwrap(), Release::Released);
        until("both the read and the upgrade are released", || server.locks().is_empty()).await;
    }
    println!("not upgraded and upgraded: {outcome_counts:?}");
    assert_eq!(server.pending_faults(), 1, "no cancel request should have been sent");
    server.clear_faults();
    assert_no_locks(&server).await;
}

/// If the server hangs while an upgrade waits, the loss of the hold is reported.
#[tokio::test]
async fn upgrade_fails_if_the_server_hangs() {
    let server = server();
    let beat = Duration::from_secs(2);
    let (one, other) = (locks_with(options(&server).sessions(heartbeat(beat))), locks(&server));
    let reader = other.rw_lock("r").read().await.unwrap();
    let mut upgradeable = one.rw_lock("r").upgradeable_read().await.unwrap();
    let upgraded = async {
        let (upgraded, frozen_at) = tokio::join!(upgradeable.upgrade(), async {
            until("the upgrade waits", || server.locks().iter().any(|row| !row.granted)).await;
            server.freeze();
            Instant::now()
        });
        (upgraded, frozen_at.elapsed())
    };
    let (upgraded, elapsed) = with_timeout("the loss is reported", upgraded).await;
    let error = upgraded.unwrap_err();
    assert_eq!(error.loss(), Some(&LossReason::SessionEnded), "{error}");
    assert!(elapsed >= beat / 2, "{elapsed:?}");
    assert_eq!(with_timeout("the loss is reported", upgradeable.lost()).await, LossReason::SessionEnded);
    server.thaw();
    drop((upgradeable, reader));
    assert_no_locks(&server).await;
}

/// Releases the hold while its upgrade is still being cancelled.
#[tokio::test]
async fn hold_is_released_during_a_cancelled_upgrade() {
    let server = server();
    let (one, other) = (locks(&server), locks(&server));
    let reader = other.rw_lock("r").read().await.unwrap();
    for _ in 0..5 {
        let mut upgradeable = one.rw_lock("r").upgradeable_read().await.unwrap();
        assert!(!has_upgraded(upgradeable.try_upgrade_for(Duration::from_millis(20)).await));
        upgradeable.release().await.unwrap();
        until("only the reader is left", || server.locks().len() == 1).await;
    }
    reader.release().await.unwrap();
    assert_no_locks(&server).await;
}

#[tokio::test]
async fn upgrade_fails_if_its_session_is_killed() {
    let server = server();
    let (one, other) = (locks(&server), locks(&server));
    let reader = other.rw_lock("r").read().await.unwrap();
    let mut upgradeable = one.rw_lock("r").upgradeable_read().await.unwrap();
    let session = server.locks().into_iter().find(|row| row.mode == Mode::Update).unwrap().session;
    let upgraded = async {
        let (upgraded, ()) = tokio::join!(upgradeable.upgrade(), async {
            until("the upgrade waits", || server.locks().iter().any(|row| !row.granted)).await;
            server.kill(session);
        });
        upgraded
    };
    let error = with_timeout("the upgrade fails", upgraded).await.unwrap_err();
    assert_eq!(error.loss(), Some(&LossReason::SessionEnded), "{error}");
    drop(upgradeable);
    reader.release().await.unwrap();
    assert_no_locks(&server).await;
}

/// With `dotnet_rw`, a reader-writer lock uses the same resource as a mutex of the same name, as in the .NET library.
#[tokio::test]
async fn dotnet_rw_locks_exclude_mutexes() {
    let server = server();
    let dotnet = locks_with(options(&server).dotnet_rw(true));
    let read = dotnet.rw_lock("m").read().await.unwrap();
    assert_eq!(server.locks()[0].resource, "m");
    assert!(dotnet.mutex("m").try_acquire().await.unwrap().is_none());
    read.release().await.unwrap();
    let mutex = dotnet.mutex("m").acquire().await.unwrap();
    assert!(dotnet.rw_lock("m").try_write().await.unwrap().is_none(), "the same program got both locks");
    mutex.release().await.unwrap();
    assert_no_locks(&server).await;
}

#[tokio::test]
async fn holder_that_waits_for_its_upgrade_is_counted_once() {
    let server = server();
    let locks = locks_with(options(&server).dotnet_rw(true));
    let _read = locks.rw_lock("r").read().await.unwrap();
    let mut other = connection(&server).await;
    let sql = "EXEC sp_getapplock 'r', 'Update', 'Session'; EXEC sp_getapplock 'r', 'Exclusive', 'Session'";
    tokio::spawn(async move { other.execute(sql, &[]).await });
    until("the upgrade waits", || server.locks().iter().any(|row| !row.granted)).await;
    assert_eq!(locks.inspect("r", Primitive::Read).await.unwrap().holders.len(), 2);
}
