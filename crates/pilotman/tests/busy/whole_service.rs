//! Three replicas keep shards, stand by in elections, run jobs and share a busy mutex, all at once.
//!
//! The benchmark includes this file, so it measures the service that the tests check.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use pilotman::{Guard, JobOutcome, Locks, Mutex};
use pilotman_testkit::{unique, wait};
use tokio::task::JoinSet;
use tokio::time::sleep;

const SHARDS_PER_REPLICA: usize = 8;
const ELECTIONS: usize = 20;
const JOBS: usize = 3;
/// How long a turn or a job holds its lock.
const WORK_TIME: Duration = Duration::from_millis(20);
const PAUSE_BETWEEN_TICKS: Duration = Duration::from_millis(200);
/// The time that a wait gets to reach the server. A later one only makes the service easier to serve.
const QUEUE_TIME: Duration = Duration::from_millis(50);
/// How long the standbys have waited when the turns begin. On a database, a burst of new waits delays the next one
/// once, which would outweigh the rest of a short run.
const STANDBY_AGE: Duration = Duration::from_secs(1);

/// Runs the service until the busy mutex has been held `total` times. Returns each replica's number of turns.
///
/// `leader` leads all elections, and is the first owner of all shards. It may be one of the replicas.
///
/// # Panics
///
/// If a call fails, a lock is lost, or a job doesn't run exactly once for a tick.
pub(crate) async fn count_turns(replicas: &[Locks; 3], leader: &Locks, total: usize) -> Vec<usize> {
    let shards = wait::with_timeout("the replicas have their shards", inherit_shards(replicas, leader)).await;

    let mut leaderships = Vec::new();
    let mut standbys = JoinSet::new();
    for _ in 0..ELECTIONS {
        let name = format!("election-{}", unique());
        let campaign = leader.election(&name).try_campaign_for("leader", wait::LIMIT).await;
        leaderships.push(campaign.expect("the leader can campaign").expect("the only candidate is elected"));
        for locks in replicas {
            let election = locks.election(&name);
            standbys.spawn(async move { election.campaign("standby").await });
        }
    }
    sleep(STANDBY_AGE).await;

    let name = format!("busy-{}", unique());
    let taken = Arc::new(AtomicUsize::new(0));
    let rivals: JoinSet<_> =
        replicas.iter().map(|locks| take_turns(locks.mutex(&name), taken.clone(), total)).collect();
    let jobs = run_jobs_until(replicas, || taken.load(Ordering::SeqCst) >= total);
    let (turns, ()) = wait::with_timeout("all turns are taken", async { tokio::join!(rivals.join_all(), jobs) }).await;

    let ended = standbys.try_join_next();
    assert!(ended.is_none(), "a standby's campaign ended during the leader's term: {ended:?}");
    standbys.shutdown().await;
    for leadership in leaderships {
        leadership.term().ensure_held().expect("the leader keeps its term");
        leadership.resign().await.expect("the leader resigns");
    }
    for shard in shards {
        shard.finish().await.expect("the replica keeps its shard");
    }
    turns
}

/// Passes shards from `owner` to the replicas, which win theirs one by one. On a database, a lock that was won by
/// waiting can occupy a session of its own.
async fn inherit_shards(replicas: &[Locks], owner: &Locks) -> Vec<Guard> {
    let mut shards = Vec::new();
    for _ in 0..SHARDS_PER_REPLICA {
        let mut owned = Vec::new();
        let mut heirs = JoinSet::new();
        for locks in replicas {
            let name = format!("shard-{}", unique());
            owned.push(owner.mutex(&name).acquire().await.expect("the shard is free"));
            let shard = locks.mutex(name);
            heirs.spawn(async move { shard.acquire().await.expect("the replica inherits the shard") });
        }
        sleep(QUEUE_TIME).await;

        drop(owned);
        shards.extend(heirs.join_all().await);
    }
    shards
}

/// Takes the mutex again and again, until all replicas together have had `total` turns. Returns this replica's.
async fn take_turns(mutex: Mutex, taken: Arc<AtomicUsize>, total: usize) -> usize {
    let mut turns = 0;
    loop {
        let guard = mutex.acquire().await.expect("the replica gets the busy mutex");
        if taken.fetch_add(1, Ordering::SeqCst) >= total {
            return turns;
        }
        turns += 1;
        sleep(WORK_TIME).await;
        guard.finish().await.expect("the replica keeps the mutex for its turn");
    }
}

/// Makes all jobs due on all replicas, one tick after another.
async fn run_jobs_until(replicas: &[Locks], is_done: impl Fn() -> bool) {
    let names = [(); JOBS].map(|()| format!("job-{}", unique()));
    while !is_done() {
        let tick = unique();
        let start = |name: &String, locks: &Locks| {
            let job = locks.mutex(name).job().tick(&tick);
            async move { job.run(|_| sleep(WORK_TIME)).await.expect("the job runs or is skipped") }
        };
        let jobs = names.each_ref().map(|name| JoinSet::from_iter(replicas.iter().map(|locks| start(name, locks))));

        for calls in jobs {
            let outcomes = calls.join_all().await;
            let runs = outcomes.iter().filter(|outcome| matches!(outcome, JobOutcome::Ran(()))).count();
            assert_eq!(runs, 1, "a job must run once for each tick: {outcomes:?}");
        }
        sleep(PAUSE_BETWEEN_TICKS).await;
    }
}
