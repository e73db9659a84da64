//! Tests calls that arrive at a fixed rate, on simulated time.

use std::collections::BTreeSet;
use std::time::Duration;

use pilotman_core::memory::MemoryBackend;
use pilotman_core::{ErrorKind, Guard, Lock, Locks, Primitive, Result};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::common::distant::{ROUND_TRIP, Server};
use crate::sharing::open;

const SECOND: Duration = Duration::from_secs(1);
const HOLD_TIME: Duration = Duration::from_millis(5);

/// A server that answers 100 requests a second, one after the other.
fn session() -> Server {
    Server { service_time: Some(ROUND_TRIP / 2), ..Server::default() }
}

/// Starts `rate` calls a second for 10 s. Returns their results, and when each has ended.
async fn arrive<T, F>(rate: u32, call: impl Fn(u32) -> F) -> Vec<(T, Duration, Duration)>
where
    T: Send + 'static,
    F: Future<Output = T> + Send + 'static,
{
    let start = Instant::now();
    let mut calls = JoinSet::new();
    for number in 0..rate * 10 {
        let began = SECOND * number / rate;
        sleep_until(start + began).await;
        let call = call(number);
        calls.spawn(async move { (call.await, began, start.elapsed()) });
    }
    calls.join_all().await
}

async fn work(guard: Guard) -> Result<Option<u64>> {
    guard.run(async |held| (sleep(HOLD_TIME).await, held.token()).1).await
}

/// Takes free mutexes beside other traffic, and checks that none waits for long.
async fn assert_other_locks_are_served(locks: &Locks) {
    let mutexes = arrive(2, |number| {
        let mutex = locks.mutex(format!("other:{number}"));
        async move { work(mutex.acquire_timeout(SECOND / 2).await?).await }
    });
    for (result, ..) in mutexes.await {
        result.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn single_reads_share_their_grants_and_hold_up_no_other_lock() {
    let (locks, server) = open(session());
    let reads = arrive(300, |_| {
        let lock = locks.rw_lock("a");
        async move { work(lock.try_read().await?.expect("nobody writes")).await }
    });
    let (reads, ()) = tokio::join!(reads, assert_other_locks_are_served(&locks));
    let mut tokens = BTreeSet::new();
    for (token, began, ended) in reads {
        assert!(tokens.insert(token.unwrap().unwrap()), "each reader should have its own token");
        assert!(ended - began < SECOND, "a read took {:?}", ended - began);
    }
    assert_eq!(server.holders().await, 0);
}

fn start_single_reads(locks: &Locks, count: usize) -> JoinSet<Result<Option<Guard>>> {
    let mut reads = JoinSet::new();
    for _ in 0..count {
        let lock = locks.rw_lock("a");
        reads.spawn(async move { lock.try_read().await });
    }
    reads
}

#[tokio::test(start_paused = true)]
async fn single_reads_that_begin_behind_a_waiting_writer_are_all_refused() {
    let (locks, _) = open(Server { inner: MemoryBackend::shared("party"), ..session() });
    let writer = open(Server { inner: MemoryBackend::shared("party"), ..Server::default() }).0.rw_lock("a");
    let early = start_single_reads(&locks, 30);
    // The party's grant has left the server, and its tokens are on their way.
    sleep(ROUND_TRIP * 3).await;
    let writing = tokio::spawn(async move { writer.write().await });
    sleep(ROUND_TRIP).await;
    let late = start_single_reads(&locks, 30);

    let early: Vec<_> = early.join_all().await.into_iter().map(|read| read.unwrap().unwrap()).collect();
    assert!(late.join_all().await.into_iter().all(|read| read.unwrap().is_none()));
    assert!(!writing.is_finished());
    drop(early);
    writing.await.unwrap().unwrap().finish().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn party_of_single_reads_leaves_nothing_behind_whenever_it_is_cancelled() {
    for millis in (0..150).step_by(5) {
        let (locks, server) = open(session());
        let reads = start_single_reads(&locks, 30);
        sleep(Duration::from_millis(millis)).await;
        drop(reads);
        locks.close().await;
        sleep(SECOND).await;
        assert_eq!(server.holders().await, 0, "cancelled after {millis} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn single_reads_that_get_no_token_are_not_told_of_a_writer() {
    let (locks, _) = open(Server { refuses_tokens: true, ..session() });
    let reads = start_single_reads(&locks, 30).join_all().await;
    assert!(reads.iter().any(Result::is_err));
    for read in reads {
        match read {
            Ok(guard) => assert!(guard.expect("nobody writes").token().is_some()),
            Err(error) => assert_eq!((error.kind(), error.lock()), (ErrorKind::Unavailable, Some("a"))),
        }
    }

    let (locks, _) = open(Server { repeats_tokens: true, ..session() });
    let reads = start_single_reads(&locks, 30).join_all().await;
    let tokens: BTreeSet<_> = reads.into_iter().map(|read| read.unwrap().unwrap().token().unwrap()).collect();
    assert_eq!(tokens.len(), 30);
}

#[tokio::test(start_paused = true)]
async fn single_reads_of_a_silent_server_all_fail_soon() {
    let (locks, _) = open(Server { is_silent: true.into(), ..session() });
    let reads = timeout(SECOND * 5 / 2, start_single_reads(&locks, 30).join_all()).await.unwrap();
    assert!(reads.into_iter().all(|read| read.unwrap_err().kind() == ErrorKind::Unavailable));
}

#[tokio::test(start_paused = true)]
async fn questions_about_one_name_share_requests_and_get_current_answers() {
    let (locks, _) = open(Server { inner: MemoryBackend::shared("questions"), ..session() });
    let election = open(Server { inner: MemoryBackend::shared("questions"), ..Server::default() }).0.election("e");
    let start = Instant::now();
    let questions = arrive(300, |number| {
        let locks = locks.clone();
        async move {
            if number % 2 == 0 {
                locks.election("e").leader().await.map(|leader| leader.is_some())
            } else {
                locks.inspect("e", Primitive::Mutex).await.map(|lock| !lock.holders.is_empty())
            }
        }
    });
    let term = async {
        let leadership = election.campaign("me").await.unwrap();
        let elected = start.elapsed();
        sleep(SECOND * 5).await;
        let resigning = start.elapsed();
        leadership.resign().await.unwrap();
        (elected, resigning, start.elapsed())
    };
    let (answers, (elected, resigning, resigned), ()) =
        tokio::join!(questions, term, assert_other_locks_are_served(&locks));
    for (has_leader, began, ended) in answers {
        let has_leader = has_leader.unwrap();
        assert!(ended - began < SECOND / 2, "an answer took {:?}", ended - began);
        assert!(has_leader || began < elected || ended > resigning, "no leader from {began:?} to {ended:?}");
        assert!(!has_leader || began < resigned, "a leader at {began:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn questions_wait_for_no_party_if_the_server_answers_them_side_by_side() {
    let (locks, _) = open(Server { service_time: Some(Duration::ZERO), ..Server::default() });
    let start = Instant::now();
    let mut inspections = JoinSet::new();
    for _ in 0..20 {
        let locks = locks.clone();
        inspections.spawn(async move { locks.inspect("x", Primitive::Mutex).await.unwrap() });
    }
    inspections.join_all().await;
    assert_eq!(start.elapsed(), ROUND_TRIP);
}

fn start_waits(lock: &Lock, count: usize, limit: Duration) -> JoinSet<Result<Guard>> {
    let mut waits = JoinSet::new();
    for _ in 0..count {
        let lock = lock.clone();
        waits.spawn(async move { lock.acquire_timeout(limit).await });
    }
    waits
}

#[tokio::test(start_paused = true)]
async fn short_lines_of_readers_share_if_the_process_has_many() {
    for (names, holds_per_name) in [(2, 4), (3, 1)] {
        let (locks, server) = open(Server::default());
        let (mut writers, mut lines) = (Vec::new(), Vec::new());
        for name in 0..names {
            let lock = locks.rw_lock(name.to_string());
            writers.push(lock.write().await.unwrap());
            lines.push(start_waits(lock.reader(), 4, SECOND));
        }
        sleep(ROUND_TRIP * 3).await;
        drop(writers);
        let mut guards = Vec::new();
        for line in lines {
            guards.extend(line.join_all().await.into_iter().map(Result::unwrap));
        }
        assert_eq!(server.holders().await, names * holds_per_name);
    }
}

#[tokio::test(start_paused = true)]
async fn readers_with_timeouts_share_their_turn_between_two_writers() {
    let (locks, _) = open(Server::default());
    let lock = locks.rw_lock("a");
    let writer = lock.write().await.unwrap();
    let mut readers = start_waits(lock.reader(), 50, SECOND * 2);
    sleep(SECOND).await;
    // With other options, this writer waits at the server, like that of another process.
    let _next_writer = start_waits(lock.clone().lease(SECOND * 30).writer(), 1, Duration::MAX);
    sleep(SECOND / 2).await;
    drop(writer);
    while let Some(read) = readers.join_next().await {
        drop(read.unwrap().unwrap());
    }
}

/// Returns how many of these calls are served from the fourth to the tenth second.
async fn served(server: Server, rate: u32, limit: Duration, lock: fn(&Locks, u32) -> Lock) -> usize {
    let (locks, _) = open(server);
    let calls = arrive(rate, |number| {
        let lock = lock(&locks, number);
        async move { work(lock.acquire_timeout(limit).await?).await }
    });
    calls.await.iter().filter(|(result, _, ended)| result.is_ok() && (SECOND * 3..SECOND * 10).contains(ended)).count()
}

#[track_caller]
fn assert_no_turns_are_wasted(with_timeout: usize, without: usize) {
    assert!(with_timeout * 100 >= without * 85, "{with_timeout} calls with a timeout, and {without} without");
}

#[tokio::test(start_paused = true)]
async fn overloaded_lock_serves_calls_with_a_timeout_at_nearly_the_full_rate() {
    let mutex: fn(&Locks, u32) -> Lock = |locks, _| Lock::clone(&locks.mutex("a"));
    let semaphore: fn(&Locks, u32) -> Lock = |locks, _| Lock::clone(&locks.semaphore("a", 5));
    for (lock, rate) in [(mutex, 100), (semaphore, 500)] {
        let with_timeout = served(Server::default(), rate, SECOND, lock).await;
        assert_no_turns_are_wasted(with_timeout, served(Server::default(), rate, Duration::MAX, lock).await);
    }
}

#[tokio::test(start_paused = true)]
async fn overloaded_server_serves_calls_with_a_timeout_at_nearly_the_full_rate() {
    let own_name: fn(&Locks, u32) -> Lock = |locks, number| Lock::clone(&locks.mutex(number.to_string()));
    let with_timeout = served(session(), 150, SECOND, own_name).await;
    assert_no_turns_are_wasted(with_timeout, served(session(), 150, Duration::MAX, own_name).await);
}

/// Returns how long each of these calls waits beside 80 workers that have no timeout.
async fn waits_beside_batch_job(limit: Duration) -> Result<Vec<Duration>> {
    let (locks, _) = open(session());
    let mut workers = JoinSet::new();
    for worker in 0..80 {
        let mutex = locks.mutex(format!("batch:{worker}"));
        workers.spawn(async move {
            loop {
                drop(mutex.acquire().await.unwrap());
                sleep(HOLD_TIME).await;
            }
        });
    }
    let requests = arrive(5, |number| {
        let mutex = locks.mutex(format!("request:{number}"));
        async move { mutex.acquire_timeout(limit).await.map(drop) }
    });
    requests.await.into_iter().map(|(result, began, ended)| result.map(|()| ended - began)).collect()
}

#[tokio::test(start_paused = true)]
async fn calls_with_a_timeout_keep_their_place_among_the_workers_of_a_batch_job() {
    let unlimited = waits_beside_batch_job(Duration::MAX).await.unwrap();
    let longest = *unlimited.iter().max().unwrap();
    assert_eq!(waits_beside_batch_job(longest + ROUND_TRIP).await.unwrap(), unlimited);
}

#[tokio::test(start_paused = true)]
async fn token_of_a_permit_goes_to_no_waiter_that_came_after_its_request() {
    let (locks, _) = open(Server { inner: MemoryBackend::shared("successor"), ..Server::default() });
    let nearby = Locks::new(MemoryBackend::shared("successor"));
    let semaphore = locks.semaphore("a", 2);
    let [first, _second] = [semaphore.acquire().await.unwrap(), semaphore.acquire().await.unwrap()];
    let leaving = start_waits(&semaphore, 1, SECOND);
    sleep(ROUND_TRIP).await;
    drop(first);

    // The server has drawn the token of the hand-off. All names share its counter.
    sleep(ROUND_TRIP * 3 / 5).await;
    let newer = nearby.mutex("b").acquire().await.unwrap().token();
    let late = start_waits(&semaphore, 1, SECOND);
    sleep(ROUND_TRIP / 5).await;
    drop(leaving);
    assert!(late.join_all().await.remove(0).unwrap().token() > newer);
}
