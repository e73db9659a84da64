//! Tests a client that waits for more locks than `max_waiting`.

use std::sync::Arc;

use futures_util::future::join_all;
use pilotman_core::{LockOptions, Locks};
use tempfile::NamedTempFile;
use tokio::runtime::{Builder, Handle};

use crate::Fixture;
use crate::helpers::{SECOND, TIMEOUT, acquire, client, granted, ms, release, spawn_acquire, spread};
use crate::rivals::{Standbys, win_shards};

/// With one place, the wait has to get its lock by polling.
pub async fn short_wait_gets_a_lock_that_is_freed_in_real_time(server: &impl Fixture) {
    let holder = client(server).locks();
    for replica in [client(server).locks(), client(server).sessions(|options| options.max_waiting = 1).locks()] {
        let standbys = Standbys::start(server, &[&replica], 8).await;
        let guard = acquire(&holder.mutex("m")).await;
        let mutex = replica.mutex("m").retry(ms(20));
        let free = async {
            tokio::time::sleep(ms(30)).await;
            release(guard).await;
        };
        let (acquired, ()) = tokio::join!(mutex.try_acquire_for(ms(240)), free);
        release(acquired.unwrap().expect("the wait has timed out")).await;
        standbys.finish().await;
    }
}

/// The locks are freed while the waits displace each other most often.
pub async fn displaced_waits_get_their_locks_and_leave_none(server: &impl Fixture) {
    let holder = client(server).locks();
    let replica = client(server).locks();
    let hand_over = async |nth| {
        let name = format!("m{nth}");
        let guard = acquire(&holder.mutex(&name)).await;
        let wait = spawn_acquire(&replica.mutex(&name));
        tokio::time::sleep(spread(nth, 2 * SECOND)).await;
        assert!(!wait.is_finished());
        release(guard).await;
        let guard = granted(wait).await;
        assert!(holder.mutex(&name).try_acquire().await.unwrap().is_none());
        release(guard).await;
    };
    join_all((0..40).map(hand_over)).await;
    crate::assert_nothing_is_left(server).await;
}

/// The replica runs on one thread, so that the log of that thread is all of its log.
pub async fn standbys_cause_no_warning(server: &impl Fixture) {
    let names: Vec<_> = (0..20).map(|nth| format!("m{nth}")).collect();
    let held = client(server).locks().acquire_all(&names).await.unwrap();
    let backend = client(server).backend();
    let log = NamedTempFile::new().unwrap();
    let file = log.reopen().unwrap();
    let stand_by = async move {
        let subscription = pilotman_testkit::log_this_thread!(WARN, file);
        let replica = Locks::builder(backend).options(LockOptions::default().operation_timeout(TIMEOUT));
        let replica = replica.runtime(Handle::current()).build();
        let waits: Vec<_> = names.iter().map(|name| spawn_acquire(&replica.mutex(name))).collect();
        tokio::time::sleep(3 * SECOND).await;
        drop(subscription);
        for wait in waits {
            wait.abort();
            assert!(wait.await.unwrap_err().is_cancelled());
        }
        replica.close().await;
    };
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    tokio::task::spawn_blocking(move || runtime.block_on(stand_by)).await.unwrap();
    assert_eq!(std::fs::read_to_string(log.path()).unwrap(), "");
    held.release().await.unwrap();
}

/// The replica waits for one shard at a time, or for all from the start.
pub async fn hundred_shards_are_inherited_on_eleven_sessions_in_real_time<F: Fixture>(server: &F) {
    for waits_for_all in [false, true] {
        let backend = Arc::new(client(server).backend());
        let mut options = LockOptions::default();
        // This only shortens the case.
        options.retry = Some(ms(100));
        let replica = Locks::builder_shared(backend.clone()).options(options).build();
        let shards = if waits_for_all {
            Standbys::start(server, &[&replica], 100).await.inherit().await
        } else {
            win_shards(server, &replica, 100).await
        };
        // Idle sessions stay open for a minute, so this is the peak.
        let sessions = F::open_sessions(&backend);
        assert!(sessions <= 11, "{sessions} sessions");
        join_all(shards.into_iter().map(release)).await;
    }
}
