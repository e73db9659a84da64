//! A service that takes a read lock for each request, five times in each round trip.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::atomic::Ordering;

use super::*;

const READS_PER_ROUND_TRIP: u32 = 5;
const MEAN_GAP: Duration = ROUND_TRIP.checked_div(READS_PER_ROUND_TRIP).unwrap();
const READ_TIME: Duration = Duration::from_millis(5);
const WRITE_TIME: Duration = Duration::from_millis(100);

fn even_gap(_: u32) -> Duration {
    MEAN_GAP
}

/// Returns the gap before a request, if requests arrive independently of each other.
fn random_gap(request: u32) -> Duration {
    let random = BuildHasherDefault::<DefaultHasher>::new().hash_one(request) as f64 / u64::MAX as f64;
    MEAN_GAP.mul_f64(-random.ln())
}

/// When a read began, and how long it waited for its lock.
struct Read {
    began: Duration,
    wait: Result<Duration>,
}

async fn serve(lock: &RwLock, time: Duration, gap: fn(u32) -> Duration) -> Vec<Read> {
    serve_with_timeout(lock, time, gap, SECOND * 2).await
}

async fn serve_with_timeout(lock: &RwLock, time: Duration, gap: fn(u32) -> Duration, timeout: Duration) -> Vec<Read> {
    let start = Instant::now();
    let mut requests = tokio::task::JoinSet::new();
    let mut due = Duration::ZERO;
    while due < time {
        tokio::time::sleep_until(start + due).await;
        due += gap(requests.len() as u32);
        let lock = lock.clone();
        requests.spawn(async move {
            let began = start.elapsed();
            let read = async {
                let guard = lock.read_timeout(timeout).await?;
                let wait = start.elapsed() - began;
                sleep(READ_TIME).await;
                guard.finish().await.map(|()| wait)
            };
            Read { began, wait: read.await }
        });
    }
    requests.join_all().await
}

/// Returns the sorted waits of the reads that began in this second.
fn waits_in(reads: &[Read], second: u64) -> Vec<Duration> {
    let reads = reads.iter().filter(|read| read.began.as_secs() == second);
    let mut waits: Vec<_> = reads.map(|read| read.wait.clone().unwrap()).collect();
    waits.sort();
    waits
}

/// Serves for 40 s, with a write in the second second, and a reconnect after 20 s.
async fn serve_through_a_write_and_a_reconnect(gap: fn(u32) -> Duration) -> Vec<Read> {
    let (locks, server) = open(Server::default());
    let lock = locks.rw_lock("a");
    let disturbances = async {
        sleep(SECOND + WRITE_TIME).await;
        let writer = lock.write().await.unwrap();
        sleep(WRITE_TIME).await;
        writer.finish().await.unwrap();

        sleep(SECOND * 19).await;
        server.is_reconnecting.store(true, Ordering::SeqCst);
        sleep(WRITE_TIME).await;
        server.is_reconnecting.store(false, Ordering::SeqCst);
    };
    let (reads, ()) = tokio::join!(serve(&lock, SECOND * 40, gap), disturbances);
    let failures: Vec<_> = reads.iter().filter_map(|read| read.wait.as_ref().err()).collect();
    assert!(failures.is_empty(), "{} of {} reads failed: {}", failures.len(), reads.len(), failures[0]);
    assert_eq!(waits_in(&reads, 0).last(), Some(&ROUND_TRIP));
    reads
}

#[tokio::test(start_paused = true)]
async fn waits_return_to_one_round_trip_after_a_write_and_a_reconnect() {
    let reads = serve_through_a_write_and_a_reconnect(random_gap).await;
    for second in [19, 39] {
        assert_eq!(waits_in(&reads, second).last(), Some(&ROUND_TRIP), "in second {second}");
    }
}

/// A reader waits for the request before its own, for its own, and for its token.
#[tokio::test(start_paused = true)]
async fn line_that_never_ends_costs_at_most_three_round_trips() {
    let reads = serve_through_a_write_and_a_reconnect(even_gap).await;
    for second in (2..20).chain(21..40) {
        assert!(waits_in(&reads, second).last() <= Some(&(ROUND_TRIP * 3)), "in second {second}");
    }
}

#[tokio::test(start_paused = true)]
async fn writer_is_served_under_a_steady_stream_of_readers() {
    let (locks, _) = open(Server::default());
    let lock = locks.rw_lock("a");
    let writes = async {
        for _ in 0..20 {
            sleep(WRITE_TIME * 3).await;
            // The readers before it may still need their tokens, their work and their release.
            let writer = lock.write_timeout(ROUND_TRIP * 5).await.unwrap();
            assert_eq!(holds_at_server(&locks).await, 1);
            writer.finish().await.unwrap();
        }
    };
    let (reads, ()) = tokio::join!(serve(&lock, SECOND * 10, even_gap), writes);
    assert!(reads.iter().all(|read| read.wait.is_ok()));
}

#[tokio::test(start_paused = true)]
async fn no_timeout_gets_fewer_reads_than_without_sharing() {
    for half_round_trips in 3..=10 {
        let timeout = ROUND_TRIP * half_round_trips / 2;
        let mut served = Vec::new();
        for sharing in [Sharing::Never, Server::default().sharing] {
            // As on a store, the tokens take longer than the grant.
            let (locks, _) = open(Server { sharing, token_delay: ROUND_TRIP / 2, ..Server::default() });
            let lock = locks.rw_lock("a");
            let write = async {
                let _writer = lock.write().await.unwrap();
                sleep(WRITE_TIME).await;
            };
            let ((), reads) = tokio::join!(write, serve_with_timeout(&lock, SECOND * 4, even_gap, timeout));
            served.push(reads.iter().filter(|read| read.wait.is_ok()).count());
        }
        assert!(served[0] <= served[1], "with a timeout of {timeout:?}: {served:?}");
    }
}

/// Returns the error of the last of 50 readers that are served one by one, and wait for half that time.
async fn error_at_the_end_of_a_slow_line(falls_silent: bool) -> pilotman_core::Error {
    let (locks, server) = open(Server { sharing: Sharing::Never, ..Server::default() });
    let lock = locks.rw_lock("a");
    let writer = lock.write().await.unwrap();
    let _line = line(lock.reader(), 50).await;
    writer.finish().await.unwrap();
    let silence = async {
        sleep(ROUND_TRIP * 3).await;
        server.is_silent.store(falls_silent, Ordering::SeqCst);
    };
    tokio::join!(lock.read_timeout(ROUND_TRIP * 25), silence).0.unwrap_err()
}

#[tokio::test(start_paused = true)]
async fn timeout_in_the_lock_queue_blames_the_server_only_if_it_is_silent() {
    for (falls_silent, text) in [(false, "behind this process's own lock requests"), (true, "gave no answer")] {
        let error = error_at_the_end_of_a_slow_line(falls_silent).await;
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
        assert!(error.to_string().contains(text), "{error}");
    }
}
