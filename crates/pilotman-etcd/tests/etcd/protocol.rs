//! Tests holders and waiters whose keys, leases and history change under them.

use std::io::{Seek, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use pilotman_core::{ErrorKind, HoldState, LossReason, Release};
use pilotman_testkit::proxy::{Client, Cut, Flow, Proxy, Traffic};
use pilotman_testkit::wait::{self, with_timeout};

use crate::common::*;
use crate::late::{DATA, FRAME_HEADER, frame_length};

#[tokio::test(flavor = "multi_thread")]
async fn waiter_survives_a_compaction_of_the_release_that_it_missed() {
    let Some(cluster) = start(1, &[]) else { return };
    let proxy = Proxy::in_front_of(cluster.ports()[0]).unwrap();
    let holder = take(&open(&cluster).mutex("a")).await;
    // The revision of the key ahead is gone before the wait begins.
    run(&cluster, &["put", "newer", ""]);
    compact(&cluster);
    let mutex = open_url(&format!("etcd://127.0.0.1:{}/app", proxy.port())).mutex("a").lease(LONG_LEASE);
    let waiter = spawn_waiter(&mutex);
    let queue = wait_for_keys(&cluster, "/app/a/", 2);

    proxy.requests(Flow::Hold);
    proxy.cut(Cut::Reset);
    assert!(!waiter.is_finished());
    holder.finish().await.unwrap();
    run(&cluster, &["put", "newer", ""]);
    compact(&cluster);
    proxy.pass().unwrap();
    let _guard = granted(waiter).await;
    assert_eq!(keys(&cluster, "/app/a/"), queue[1..], "the waiter keeps its place");
}

#[tokio::test(flavor = "multi_thread")]
async fn waiter_whose_key_is_gone_does_not_hold_without_one() {
    let Some(cluster) = start(1, &[]) else { return };
    for revokes in [false, true] {
        let holder = take(&open(&cluster).mutex("a")).await;
        let waiter = spawn_waiter(&open(&cluster).mutex("a").lease(LONG_LEASE));
        let key = wait_for_keys(&cluster, "/app/a/", 2).remove(1);
        run(&cluster, &if revokes { vec!["lease", "revoke", lease_of(&key)] } else { vec!["del", &key] });
        holder.finish().await.unwrap();

        let guard = granted(waiter).await;
        assert!(is_taken(&open(&cluster).mutex("a")).await);
        guard.finish().await.unwrap();
        assert_eq!(leases(&cluster), [""; 0]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn waiter_whose_key_is_deleted_queues_again() {
    let Some(cluster) = start(1, &[]) else { return };
    let holder = take(&open(&cluster).mutex("a")).await;
    let waiter = spawn_waiter(&open(&cluster).mutex("a").lease(SHORT_LEASE));
    run(&cluster, &["del", &wait_for_keys(&cluster, "/app/a/", 2)[1]]);
    wait_for_keys(&cluster, "/app/a/", 2);
    assert!(!waiter.is_finished());
    holder.finish().await.unwrap();
    granted(waiter).await.finish().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn permits_that_one_revision_frees_have_different_tokens() {
    let Some(cluster) = start(1, &[]) else { return };
    let semaphore = || open(&cluster).semaphore("s", 2);
    let holders = [take(&semaphore()).await, take(&semaphore()).await];
    let waiters = [spawn_waiter(&semaphore()), spawn_waiter(&semaphore())];
    let queue = wait_for_keys(&cluster, "/app/", 4);

    let mut script = tempfile::tempfile().unwrap();
    write!(script, "\ndel {}\ndel {}\n\n\n", queue[0], queue[1]).unwrap();
    script.rewind().unwrap();
    let output = cluster.etcdctl().unwrap().arg("txn").stdin(script).output().unwrap();
    assert!(output.status.success(), "{output:?}");

    let [first, second] = waiters;
    let new = [granted(first).await, granted(second).await];
    assert_ne!(new[0].token(), new[1].token());
    assert!(new.iter().all(|new| holders.iter().all(|old| new.token() > old.token())), "{holders:?} {new:?}");
}

/// etcd keeps renewing a lease whose key is gone.
#[tokio::test(flavor = "multi_thread")]
async fn holder_learns_of_its_deleted_key_at_the_next_renewal() {
    let Some(cluster) = start(1, &[]) else { return };
    let guard = take(&open(&cluster).mutex("a").lease(SHORT_LEASE)).await;
    run(&cluster, &["del", "--prefix", "/app/a/"]);
    // One renewal may be under way.
    let limit = guard.renewals() + 1;
    wait::until("the loss is noticed", || guard.state() == HoldState::Lost || guard.renewals() > limit).await;
    assert_eq!(guard.ensure_held().unwrap_err().loss(), Some(&LossReason::Gone));
}

#[tokio::test(flavor = "multi_thread")]
async fn holder_learns_of_its_revoked_lease_at_the_next_renewal() {
    let Some(cluster) = start(1, &[]) else { return };
    let guard = take(&open(&cluster).mutex("a").lease(SHORT_LEASE)).await;
    run(&cluster, &["lease", "revoke", lease_of(&keys(&cluster, "/app/a/")[0])]);
    // One renewal may be under way.
    let limit = guard.renewals() + 1;
    wait::until("the loss is noticed", || guard.state() == HoldState::Lost || guard.renewals() > limit).await;
    assert_eq!(guard.state(), HoldState::Lost);
}

/// Returns the Raft term in a frame that grants or renews a [`SHORT_LEASE`].
fn term_of_lease_reply(frame: &mut [u8]) -> Option<&mut u8> {
    if frame[3] != DATA {
        return None;
    }
    // After five bytes of gRPC come the header, which ends with the term, then the lease's id and its seconds.
    let [0x0a, length, fields @ ..] = frame.get_mut(FRAME_HEADER + 5..)? else { return None };
    match fields.split_at_mut_checked(usize::from(*length))? {
        ([.., 0x20, term], [0x10, .., 0x18, seconds]) if u64::from(*seconds) == SHORT_LEASE.as_secs() => Some(term),
        _ => None,
    }
}

/// A deposed leader still answers keep-alives, while its successor lets the lease run out.
#[tokio::test(flavor = "multi_thread")]
async fn answer_of_a_deposed_leader_does_not_renew_a_hold() {
    let Some(cluster) = start(1, &[]) else { return };
    let answers = Arc::new(AtomicUsize::new(0));
    let counter = answers.clone();
    let new_hook = move || {
        let answers = counter.clone();
        move |traffic: Traffic<'_>, _: Client<'_>| {
            if let Traffic::Reply(frame) = traffic
                && let Some(term) = term_of_lease_reply(frame)
            {
                *term -= 1;
                answers.fetch_add(1, SeqCst);
            }
        }
    };
    let proxy = Proxy::rewriting(cluster.ports()[0], frame_length, new_hook).unwrap();
    let guard = take(&open_url(&format!("etcd://127.0.0.1:{}/app", proxy.port())).mutex("a").lease(SHORT_LEASE)).await;
    let before = answers.load(SeqCst);
    let has_asked_again = || answers.load(SeqCst) > before + 1;
    let has_result = || guard.renewals() > 0 || guard.state() == HoldState::Lost;
    wait::until("the holder has handled an answer", || has_asked_again() || has_result()).await;
    assert_eq!(guard.renewals(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn hold_stays_lost_if_its_deleted_key_is_put_back() {
    let Some(cluster) = start(1, &[]) else { return };
    let first = take(&open(&cluster).mutex("a").lease(LONG_LEASE)).await;
    let key = keys(&cluster, "/app/a/").remove(0);
    run(&cluster, &["del", &key]);
    let second = take(&open(&cluster).mutex("a").lease(LONG_LEASE)).await;
    run(&cluster, &["put", &key, "", "--lease", lease_of(&key)]);
    assert_eq!(wait::within("the loss is reported", Duration::from_secs(15), first.lost()).await, LossReason::Gone);
    second.finish().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn holder_learns_of_its_deleted_key_from_a_release_or_a_watch() {
    let Some(cluster) = start(1, &[]) else { return };
    let locks = open(&cluster);
    let hold = async |name| take(&locks.mutex(name).lease(LONG_LEASE)).await;
    let (released, finished, watched) = (hold("a").await, hold("b").await, hold("c").await);
    let lost = tokio::spawn(watched.lost());
    run(&cluster, &["del", "--prefix", "/app/"]);

    assert_eq!(released.release().await.unwrap(), Release::AlreadyLost(LossReason::Gone));
    assert_eq!(finished.finish().await.unwrap_err().kind(), ErrorKind::Lost);
    assert_eq!(with_timeout("the watch reports the loss", lost).await.unwrap(), LossReason::Gone);
    drop(watched);
    locks.close().await;
    assert_eq!(leases(&cluster), [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn waiter_keeps_its_place_for_longer_than_its_lease() {
    let Some(cluster) = start(1, &[]) else { return };
    let holder = take(&open(&cluster).mutex("a")).await;
    let waiter = spawn_waiter(&open(&cluster).mutex("a").lease(SHORT_LEASE));
    let queue = wait_for_keys(&cluster, "/app/a/", 2);
    // The server's own clock tells when the first lease has passed.
    run(&cluster, &["put", "timer", "", "--lease", &grant_lease(&cluster, SHORT_LEASE)]);
    tokio::time::sleep(SHORT_LEASE).await;
    wait_for_keys(&cluster, "timer", 0);

    assert_eq!(keys(&cluster, "/app/a/"), queue);
    holder.finish().await.unwrap();
    granted(waiter).await.finish().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn attempts_leave_no_key_and_no_lease() {
    let Some(cluster) = start(1, &[]) else { return };
    let kinds = |locks: &pilotman_core::Locks| {
        let (mutex, permit) = (locks.mutex("a").lease(LONG_LEASE), locks.semaphore("a", 1).lease(LONG_LEASE));
        [(*mutex).clone(), (*permit).clone(), locks.rw_lock("a").lease(LONG_LEASE).writer().clone()]
    };
    let (holding, trying) = (open(&cluster), open(&cluster));
    let mut guards = Vec::new();
    for (held, tried) in kinds(&holding).iter().zip(kinds(&trying)) {
        guards.push(take(held).await);
        assert!(is_taken(&tried).await);
        wait_for_keys(&cluster, "", guards.len());
        assert!(tried.try_acquire_for(Duration::from_millis(500)).await.unwrap().is_none());
        wait_for_keys(&cluster, "", guards.len());
        let cancelled = spawn_waiter(&tried);
        wait_for_keys(&cluster, "", guards.len() + 1);
        cancelled.abort();
        wait_for_keys(&cluster, "", guards.len());
    }
    let waiters = kinds(&trying).map(|lock| spawn_waiter(&lock));
    wait_for_keys(&cluster, "", 6);
    trying.close().await;
    for waiter in waiters {
        assert_eq!(waiter.await.unwrap().unwrap_err().kind(), ErrorKind::Closed);
    }
    assert_eq!((keys(&cluster, "").len(), leases(&cluster).len()), (3, 3));

    guards.remove(0).finish().await.unwrap();
    drop(guards);
    holding.close().await;
    assert_eq!((keys(&cluster, ""), leases(&cluster)), (vec![], vec![]));
}
