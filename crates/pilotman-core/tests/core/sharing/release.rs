//! How sharers leave their hold, and learn of its loss.

use std::sync::atomic::Ordering;

use pilotman_core::Release;

use super::*;

const GONE: Release = Release::AlreadyLost(LossReason::Gone);

async fn sharers(locks: &Locks) -> Vec<Guard> {
    read_after_write(&locks.rw_lock("a").lease(LEASE), LONG_LINE).await
}

fn start_release(guards: &mut Vec<Guard>) -> JoinHandle<Result<Release>> {
    tokio::spawn(guards.pop().unwrap().release())
}

#[tokio::test(start_paused = true)]
async fn writer_stays_out_until_the_last_sharer_has_left() {
    let (locks, _) = open(Server::default());
    // With other options, only the server keeps this writer out.
    let writer = locks.rw_lock("a");
    for guard in sharers(&locks).await {
        assert!(writer.try_write().await.unwrap().is_none());
        assert_eq!(holds_at_server(&locks).await, 1);
        guard.finish().await.unwrap();
    }
    assert_eq!(holds_at_server(&locks).await, 0);
}

#[tokio::test(start_paused = true)]
async fn unpolled_reader_holds_up_no_sharer_and_gives_its_share_back() {
    let (locks, server) = open(Server::default());
    let lock = locks.rw_lock("a");
    let writer = lock.write().await.unwrap();
    let first = line(lock.reader(), 1).await;
    let mut unpolled: Vec<_> = (0..LONG_LINE).map(|_| Box::pin(lock.read())).collect();
    assert!(unpolled.iter_mut().all(|read| poll_once(read.as_mut()).is_pending()));
    let last = line(lock.reader(), 1).await;
    drop(writer);

    guards(first).await.remove(0).finish().await.unwrap();
    guards(last).await.remove(0).finish().await.unwrap();
    assert_eq!(holds_at_server(&locks).await, 1);
    drop(unpolled);
    assert!(locks.close_and_report(SECOND).await.is_empty());
    assert_eq!(server.holders().await, 0);
}

#[tokio::test(start_paused = true)]
async fn loss_reaches_each_sharer_that_has_not_left() {
    let (locks, server) = open(Server::default());
    let mut guards = sharers(&locks).await;
    let left = guards[0].held();
    guards.remove(0).finish().await.unwrap();
    let stayed: Vec<_> = guards.iter().map(|guard| (guard.held(), tokio::spawn(guard.lost()))).collect();
    server.lose_holds().await;

    sleep(LEASE / 2).await;
    for guard in guards {
        assert_eq!(guard.release().await.unwrap(), GONE);
    }
    for (held, lost) in stayed {
        assert!(lost.is_finished());
        assert_eq!((held.state(), lost.await.unwrap()), (HoldState::Lost, LossReason::Gone));
    }
    assert_eq!(left.state(), HoldState::Released);
    assert!(poll_once(std::pin::pin!(left.lost())).is_pending());
}

#[tokio::test(start_paused = true)]
async fn awaited_release_reports_a_loss_that_only_the_server_knows_of() {
    let (locks, server) = open(Server::default());
    let mut guards = sharers(&locks).await;
    server.lose_holds().await;
    assert_eq!(guards.remove(0).release().await.unwrap(), GONE);
    assert!(guards.iter().all(|guard| guard.state() == HoldState::Lost));
}

#[tokio::test(start_paused = true)]
async fn sharers_that_leave_together_all_learn_of_a_loss() {
    let (locks, server) = open(Server::default());
    let mut guards = sharers(&locks).await;
    server.lose_holds().await;
    for release in Vec::from_iter((0..LONG_LINE).map(|_| start_release(&mut guards))) {
        assert_eq!(release.await.unwrap().unwrap(), GONE);
    }
}

#[tokio::test(start_paused = true)]
async fn check_that_is_under_way_does_not_count_for_a_later_sharer() {
    let (locks, server) = open(Server::default());
    let mut guards = sharers(&locks).await;
    let early = start_release(&mut guards);
    // The server has answered that check.
    sleep(ROUND_TRIP * 3 / 4).await;
    server.lose_holds().await;
    let late = start_release(&mut guards);
    assert_eq!((early.await.unwrap().unwrap(), late.await.unwrap().unwrap()), (Release::Released, GONE));
}

#[tokio::test(start_paused = true)]
async fn sharers_share_a_check_and_a_dropped_guard_needs_none() {
    let (locks, server) = open(Server::default());
    let mut guards = sharers(&locks).await;
    guards.truncate(LONG_LINE - 2);
    sleep(SECOND).await;
    assert_eq!(server.checks.load(Ordering::SeqCst), 0);

    for release in Vec::from_iter((0..5).map(|_| start_release(&mut guards))) {
        assert_eq!(release.await.unwrap().unwrap(), Release::Released);
    }
    assert_eq!(server.checks.load(Ordering::SeqCst), 1);
}

#[tokio::test(start_paused = true)]
async fn release_by_the_last_sharer_is_no_loss_to_those_that_await_a_check() {
    let (locks, _) = open(Server::default());
    let mut guards = sharers(&locks).await;
    let first = start_release(&mut guards);
    sleep(ROUND_TRIP / 4).await;
    let second = start_release(&mut guards);
    sleep(ROUND_TRIP / 4).await;
    // The release reaches the server before a second check could, and nobody awaits it.
    drop(guards);
    for release in [first, second] {
        assert_eq!(release.await.unwrap().unwrap(), Release::Released);
    }
    assert_eq!(holds_at_server(&locks).await, 0);
}

#[tokio::test(start_paused = true)]
async fn check_without_an_answer_fails_like_a_release_and_spares_the_others() {
    let (locks, server) = open(Server::default());
    let mut guards = sharers(&locks).await;
    server.is_silent.store(true, Ordering::SeqCst);
    assert_eq!(guards.remove(0).release().await.unwrap_err().kind(), ErrorKind::Unavailable);
    server.is_silent.store(false, Ordering::SeqCst);
    for guard in guards {
        guard.finish().await.unwrap();
    }
}
