//! Tests that no job runs twice on a server whose tokens or records have gone back.

use std::sync::Arc;
use std::time::Duration;

use pilotman_conformance::faults::{Faulty, Operation};
use pilotman_core::backend::{NewRecord, RecordKey, RecordKind, RecordStore, RecordVersion};
use pilotman_core::memory::MemoryBackend;
use pilotman_core::{ErrorKind, Job, JobOutcome, JobStart, Name, Result};
use tokio::task::JoinHandle;

use crate::world::*;

const HOUR: Duration = Duration::from_secs(3600);

fn world_and_server() -> (World, Arc<MemoryBackend>) {
    let server = Arc::new(MemoryBackend::new());
    (world_with_backend(Faulty::over(server.clone())), server)
}

fn key() -> RecordKey {
    RecordKey { name: Name::new("a").unwrap(), kind: RecordKind::Job }
}

fn snapshot(world: &World, server: &MemoryBackend) -> NewRecord {
    let record = world.run(server.read(&key())).unwrap().expect("the job has a record");
    NewRecord { version: record.version, value: record.value, keep: None }
}

/// Replaces the record, whatever its version.
fn restore(world: &World, server: &MemoryBackend, record: &NewRecord) {
    let expired = NewRecord { keep: Some(Duration::ZERO), ..snapshot(world, server) };
    assert!(world.run(server.write(&key(), &expired)).unwrap());
    assert!(world.run(server.write(&key(), record)).unwrap());
}

fn spawn_run(world: &World, job: Job) -> JoinHandle<Result<JobOutcome<()>>> {
    world.spawn(async move { job.run(|_| async {}).await })
}

/// Without a start on record, each machine would run the tick.
#[test]
fn tick_does_not_run_if_its_start_is_refused() {
    let (world, server) = world_and_server();
    let version = RecordVersion { token: u64::MAX, revision: 1 };
    let later = NewRecord { version, value: "succeeded pid 7 on web-1  tick=yesterday".into(), keep: None };
    assert!(world.run(server.write(&key(), &later)).unwrap());
    let job = world.locks.mutex("a").job().tick("today");
    let (result, runs) = world.result(world.spawn(async move {
        let mut runs = 0;
        let result = job.run(|_| async { runs += 1 }).await;
        (result, runs)
    }));
    assert_eq!(runs, 0);
    let error = result.unwrap_err();
    assert!(error.kind() == ErrorKind::Unavailable && error.to_string().contains("later fencing token"), "{error}");
    world.assert_no_locks_left();
}

#[test]
fn new_run_with_the_token_of_an_old_one_is_not_repeated() {
    let (world, server) = world_and_server();
    let job = world.locks.mutex("a").job().skip_if_held().at_least(HOUR);
    assert!(matches!(world.result(spawn_run(&world, job.clone())), Ok(JobOutcome::Ran(()))));
    world.advance(2 * HOUR);

    // The job has read the old run. Before it gets the lock, the server starts afresh, and another machine runs.
    world.faults.hang(Operation::TryAcquire);
    let second = spawn_run(&world, job);
    restore(&world, &server, &NewRecord { value: "succeeded pid 7 on web-1".into(), ..snapshot(&world, &server) });
    world.faults.heal();
    let outcome = world.result(second);
    assert!(matches!(outcome, Ok(JobOutcome::SkippedRecent(_))), "{outcome:?}");
}

#[test]
fn restored_withdrawal_does_not_free_a_tick_that_was_seen_running() {
    let (world, server) = world_and_server();
    let mutex = world.locks.mutex("a");
    let job = mutex.job().tick("today");
    let start = || {
        let guard = world.run(mutex.fenced().unwrap().acquire()).unwrap();
        let JobStart::Started(run) = world.run(job.start(&guard)).unwrap() else { panic!("the tick has run") };
        (guard, run)
    };
    let (guard, run) = start();
    world.run(run.withdraw()).unwrap();
    world.run(guard.release()).unwrap();
    let withdrawal = snapshot(&world, &server);

    let (guard, _) = start();
    let replica = spawn_run(&world, job.clone());
    world.advance(10 * SECOND);
    world.run(guard.release()).unwrap();
    restore(&world, &server, &withdrawal);
    world.advance(10 * SECOND);
    let error = world.result(replica).unwrap_err();
    assert!(error.kind() == ErrorKind::Failed && error.to_string().contains("has crashed"), "{error}");
}
