//! Tests the readers that share one hold, on simulated time. This file has the rules for who shares.

mod release;
mod traffic;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use pilotman_core::{ErrorKind, Guard, HoldState, Lock, Locks, LossReason, Primitive, Result, RwLock};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::budget::PausedClock;
use crate::common::distant::{Distant, ROUND_TRIP, Server, Sharing};
use crate::common::poll_once;

const SECOND: Duration = Duration::from_secs(1);
const LEASE: Duration = Duration::from_secs(30);
/// The shortest line whose readers share a hold.
const LONG_LINE: usize = 9;

type Waiting = JoinHandle<Result<Guard>>;

pub(crate) fn open(server: Server) -> (Locks, Arc<Server>) {
    let server = Arc::new(server);
    let builder = Locks::builder(Distant(server.clone()));
    (builder.clock(Arc::new(PausedClock(Instant::now()))).runtime(Handle::current()).build(), server)
}

async fn holds_at_server(locks: &Locks) -> usize {
    locks.inspect("a", Primitive::Read).await.unwrap().holders.len()
}

fn start(lock: &Lock) -> Waiting {
    let lock = lock.clone();
    tokio::spawn(async move { lock.acquire().await })
}

/// Starts readers that all wait for the same request, behind a writer.
async fn line(reader: &Lock, length: usize) -> Vec<Waiting> {
    let line = (0..length).map(|_| start(reader)).collect();
    sleep(ROUND_TRIP * 3).await;
    line
}

async fn guards(line: Vec<Waiting>) -> Vec<Guard> {
    let mut guards = Vec::new();
    for reader in line {
        guards.push(reader.await.unwrap().unwrap());
    }
    guards
}

/// Returns the guards of readers that have waited in one line.
async fn read_after_write(lock: &RwLock, count: usize) -> Vec<Guard> {
    let writer = lock.write().await.unwrap();
    let line = line(lock.reader(), count).await;
    writer.finish().await.unwrap();
    guards(line).await
}

/// Returns a long line whose grant has just arrived, so that it waits for its tokens.
async fn line_awaiting_tokens(lock: &RwLock) -> Vec<Waiting> {
    let writer = lock.write().await.unwrap();
    let line = line(lock.reader(), LONG_LINE).await;
    writer.finish().await.unwrap();
    sleep(ROUND_TRIP / 4).await;
    line
}

fn slow_tokens() -> Server {
    Server { token_delay: SECOND * 3 / 2, ..Server::default() }
}

#[tokio::test(start_paused = true)]
async fn only_a_line_of_more_than_eight_shares_a_hold() {
    for (length, holds) in [(LONG_LINE - 1, LONG_LINE - 1), (LONG_LINE, 1)] {
        let (locks, _) = open(Server::default());
        let _guards = read_after_write(&locks.rw_lock("a"), length).await;
        assert_eq!(holds_at_server(&locks).await, holds);
    }
}

#[tokio::test(start_paused = true)]
async fn rest_of_a_long_line_shares_too_but_a_new_short_line_does_not() {
    let (locks, _) = open(Server::default());
    let lock = locks.rw_lock("a");
    let writer = lock.write().await.unwrap();
    let mut readers = line(lock.reader(), LONG_LINE).await;
    readers.extend(line(lock.reader(), 3).await);
    drop(writer);
    let guards = guards(readers).await;
    assert_eq!(holds_at_server(&locks).await, 2);

    drop(guards);
    let _guards = read_after_write(&lock, 3).await;
    assert_eq!(holds_at_server(&locks).await, 3);
}

#[tokio::test(start_paused = true)]
async fn later_readers_do_not_overtake_a_writer() {
    let (locks, _) = open(Server::default());
    let lock = locks.rw_lock("a");
    let first_writer = lock.write().await.unwrap();
    let early = line(lock.reader(), LONG_LINE).await;
    // With other options, this writer waits at the server, like that of another process.
    let second_writer = line(lock.clone().lease(LEASE).writer(), 1).await;
    let late = line(lock.reader(), LONG_LINE).await;
    drop(first_writer);

    let early = guards(early).await;
    sleep(SECOND).await;
    assert!(!late.iter().any(JoinHandle::is_finished));
    drop(early);
    let written = guards(second_writer).await[0].token();
    assert!(guards(late).await.iter().all(|guard| guard.token() > written));
}

#[tokio::test(start_paused = true)]
async fn permits_are_never_shared() {
    let (locks, _) = open(Server::default());
    let semaphore = locks.semaphore("a", 2);
    let other_process = semaphore.clone().lease(LEASE);
    let taken = [other_process.acquire().await.unwrap(), other_process.acquire().await.unwrap()];
    let line = line(&semaphore, LONG_LINE * 2).await;
    drop(taken);
    sleep(SECOND).await;
    assert_eq!(line.iter().filter(|waiter| waiter.is_finished()).count(), 2);
}

#[tokio::test(start_paused = true)]
async fn locks_with_different_options_never_share() {
    let (locks, _) = open(Server::default());
    let writer = locks.rw_lock("a").write().await.unwrap();
    let short = line(locks.rw_lock("a").lease(LEASE).reader(), LONG_LINE).await;
    let long = line(locks.rw_lock("a").lease(LEASE * 2).reader(), LONG_LINE).await;
    drop(writer);
    let (short, long) = (guards(short).await, guards(long).await);
    assert_eq!(holds_at_server(&locks).await, 2);
    assert!(short.iter().all(|guard| guard.remaining() < Some(LEASE)));
    assert!(long.iter().all(|guard| guard.remaining() > Some(LEASE)));
}

#[tokio::test(start_paused = true)]
async fn each_sharer_has_its_own_token_and_they_rise_in_order() {
    let (locks, _) = open(Server::default());
    let guards = read_after_write(&locks.rw_lock("a"), 300).await;
    assert_eq!(holds_at_server(&locks).await, 2, "one hold has at most 256 tokens");
    assert_eq!(BTreeSet::from_iter(guards.iter().filter_map(Guard::token)).len(), guards.len());
    assert!(guards[..256].is_sorted_by_key(Guard::token));
}

#[tokio::test(start_paused = true)]
async fn token_that_the_backend_repeats_goes_to_only_one_reader() {
    let (locks, _) = open(Server { repeats_tokens: true, ..Server::default() });
    let guards = read_after_write(&locks.rw_lock("a"), LONG_LINE).await;
    assert_eq!(BTreeSet::from_iter(guards.iter().filter_map(Guard::token)).len(), LONG_LINE);
}

#[tokio::test(start_paused = true)]
async fn backend_decides_which_readers_can_share() {
    // The holds of fenced readers, and whether plain readers get tokens and how many holds.
    for (sharing, fenced_holds, has_tokens, holds) in [
        (Sharing::WithTokens, 1, true, 1),
        (Sharing::WithoutTokens, LONG_LINE, false, 1),
        (Sharing::Never, LONG_LINE, true, LONG_LINE),
    ] {
        let (locks, _) = open(Server { sharing, ..Server::default() });
        let mut fenced = locks.default_options();
        fenced.token = true;
        for (lock, has_tokens, holds) in [
            (locks.with_options(fenced).rw_lock("a"), true, fenced_holds),
            (locks.rw_lock("a"), has_tokens, holds),
            (locks.rw_lock("a").without_token(), false, holds),
        ] {
            // A lone reader has a token exactly if a line has, so that no program meets the lack only under load.
            assert_eq!(lock.read().await.unwrap().token().is_some(), has_tokens, "{sharing:?}");
            let guards = read_after_write(&lock, LONG_LINE).await;
            assert_eq!(holds_at_server(&locks).await, holds, "{sharing:?}");
            assert!(guards.iter().all(|guard| guard.token().is_some() == has_tokens), "{sharing:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn readers_that_get_no_token_are_served_by_later_grants() {
    let (locks, _) = open(Server { refuses_tokens: true, ..Server::default() });
    let guards = read_after_write(&locks.rw_lock("a"), LONG_LINE).await;
    assert_eq!(holds_at_server(&locks).await, LONG_LINE);
    assert!(guards[0].token().is_some());
    assert!(guards.is_sorted_by(|a, b| a.token() < b.token()));
}

#[tokio::test(start_paused = true)]
async fn hold_that_is_lost_before_its_tokens_arrive_reaches_no_reader() {
    let (locks, server) = open(Server::default());
    let line = line_awaiting_tokens(&locks.rw_lock("a")).await;
    server.lose_holds().await;
    for guard in guards(line).await {
        guard.finish().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn readers_can_leave_while_they_wait_for_their_tokens() {
    let (locks, _) = open(slow_tokens());
    let lock = locks.rw_lock("a");
    let mut line = line_awaiting_tokens(&lock).await;
    let last = line.split_off(LONG_LINE - 1);
    line.iter().for_each(JoinHandle::abort);
    guards(last).await.remove(0).finish().await.unwrap();
    assert_eq!(holds_at_server(&locks).await, 0);

    line_awaiting_tokens(&lock).await.iter().for_each(JoinHandle::abort);
    sleep(SECOND * 2).await;
    assert_eq!(holds_at_server(&locks).await, 0);
}

#[tokio::test(start_paused = true)]
async fn wait_for_tokens_ends_at_the_timeout_even_if_it_is_not_polled() {
    let (locks, _) = open(slow_tokens());
    let lock = locks.rw_lock("a");
    let writer = lock.write().await.unwrap();
    let first = line(lock.reader(), 1).await;
    let mut unpolled: Vec<_> = (0..LONG_LINE).map(|_| Box::pin(lock.read_timeout(SECOND))).collect();
    assert!(unpolled.iter_mut().all(|read| poll_once(read.as_mut()).is_pending()));
    drop(writer);
    drop(guards(first).await);

    // The others have now been granted a hold, and their timeout passes before its tokens arrive.
    sleep(SECOND / 2).await;
    assert_eq!(holds_at_server(&locks).await, 1);
    sleep(SECOND * 2).await;
    assert_eq!(holds_at_server(&locks).await, 0);
}

#[tokio::test(start_paused = true)]
async fn close_ends_the_wait_for_tokens_and_releases_the_hold() {
    let (locks, server) = open(slow_tokens());
    let line = line_awaiting_tokens(&locks.rw_lock("a")).await;
    let began = Instant::now();
    let failures = async {
        for reader in line {
            assert_eq!(reader.await.unwrap().unwrap_err().kind(), ErrorKind::Closed);
        }
        assert!(began.elapsed() < ROUND_TRIP);
    };
    tokio::join!(locks.close(), failures);
    assert_eq!(server.holders().await, 0);
}

#[tokio::test(start_paused = true)]
async fn hold_limit_counts_from_when_the_sharers_get_their_guards() {
    // The tokens take longer than the first limit, and most of the second.
    for limit in [SECOND, SECOND * 2] {
        let (locks, _) = open(slow_tokens());
        let mut guards = read_after_write(&locks.rw_lock("a").hold_at_most(limit), LONG_LINE).await;
        let began = Instant::now();
        assert!(guards.iter().all(|guard| guard.remaining() == Some(limit)));
        drop(guards.remove(0));
        for guard in &guards {
            assert_eq!(guard.lost().await, LossReason::HoldLimit);
        }
        assert_eq!(began.elapsed(), limit);
        sleep(ROUND_TRIP).await;
        assert_eq!(holds_at_server(&locks).await, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn lease_is_renewed_once_for_all_until_the_last_has_left() {
    let (locks, server) = open(Server::default());
    let mut guards = read_after_write(&locks.rw_lock("a").lease(LEASE), LONG_LINE).await;
    sleep(LEASE + SECOND).await;
    assert_eq!(server.renewals.load(std::sync::atomic::Ordering::SeqCst), 3);

    let last = guards.pop().unwrap();
    drop(guards);
    sleep(LEASE * 3).await;
    assert_eq!(last.state(), HoldState::Held);
    last.finish().await.unwrap();
}
