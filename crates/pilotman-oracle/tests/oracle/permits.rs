//! Tests what the conformance suite doesn't cover about semaphores.

use std::num::NonZeroU32;

use pilotman_core::{ErrorKind, Primitive};
use pilotman_testkit_oracle::database::OraError;
use pilotman_testkit_oracle::{Moment, Privilege};

use crate::common::{Database, locks, locks_with, until, with_timeout};

fn permit(limit: u32) -> Primitive {
    Primitive::Permit(NonZeroU32::new(limit).unwrap())
}

fn gate(database: &Database) -> String {
    format!("{}.gate", locks(database).physical_name("s", permit(1)).unwrap())
}

#[tokio::test]
async fn permits_have_stable_names_and_share_a_session() {
    let database = Database::start();
    let locks = locks(&database);
    let semaphore = locks.semaphore("x", 2);
    let _guards = [semaphore.try_acquire().await.unwrap().unwrap(), semaphore.try_acquire().await.unwrap().unwrap()];
    let name = "x.sem.2d711642b726b04401627ca9fbac32f5c8530fb1903cc4db02258717921a4881";
    let held: Vec<_> = database.locks().into_iter().map(|entry| entry.name.unwrap()).collect();
    assert_eq!(held, [format!("{name}.0"), format!("{name}.1")]);
    assert_eq!(database.sessions().len(), 1);
    assert!(locks.mutex("x").try_acquire().await.unwrap().is_some(), "a mutex is another lock");
}

/// One block tries 32 permits.
#[tokio::test]
async fn search_covers_several_blocks() {
    let database = Database::start();
    let clients = [locks(&database), locks(&database)];
    let mut guards = Vec::new();
    for nth in 0..70 {
        guards.push(clients[nth % 2].semaphore("s", 70).try_acquire().await.unwrap().expect("a permit is free"));
    }
    let other = locks(&database).semaphore("s", 70);
    assert!(other.try_acquire().await.unwrap().is_none());
    let waiter = tokio::spawn(async move { other.acquire().await });
    until("the waiter pauses", || database.statements_with("SLEEP") > 0).await;
    guards.pop().unwrap().release().await.unwrap();
    with_timeout("the last permit is found", waiter).await.unwrap().unwrap().release().await.unwrap();
}

/// To the database, a stalled session looks like that of a stopped process.
#[tokio::test]
async fn stopped_first_waiter_blocks_nobody() {
    let database = Database::start();
    // A stopped process can't kill its own session either.
    database.deny(Privilege::AlterSystem);
    let (semaphore, stopped) = (locks(&database).semaphore("s", 1), locks(&database).semaphore("s", 1));
    let guard = semaphore.acquire().await.unwrap();
    database.stall_after("SLEEP");
    let waiter = tokio::spawn(async move { stopped.acquire().await });
    until("the waiter is stopped", || database.stalled() == 1).await;
    waiter.abort();
    guard.release().await.unwrap();
    assert!(semaphore.try_acquire().await.unwrap().is_some());
}

#[tokio::test]
async fn callers_stay_behind_the_waiter_that_has_the_gate() {
    let database = Database::start();
    let (locks, gate, mut first) = (locks(&database), gate(&database), database.connect());
    let block = "DECLARE handle VARCHAR2(128); answer NUMBER; BEGIN DBMS_LOCK.ALLOCATE_UNIQUE(:gate, handle); \
                 answer := DBMS_LOCK.REQUEST(handle); END;";
    first.execute(block, &[&gate]).unwrap();
    let semaphore = locks.semaphore("s", 2);
    assert!(semaphore.try_acquire().await.unwrap().is_none());
    let inspection = locks.inspect("s", permit(2)).await.unwrap();
    assert_eq!((inspection.holders.len(), inspection.waiters), (0, Some(1)));
    let waiter = tokio::spawn(async move { semaphore.acquire().await });
    until("the caller queues", || database.lock_entries(&gate).len() == 2 || waiter.is_finished()).await;
    first.close().unwrap();
    with_timeout("the permit is acquired", waiter).await.unwrap().unwrap().release().await.unwrap();
}

#[tokio::test]
async fn semaphore_is_listed_and_broken_as_one_lock() {
    let database = Database::start();
    let (one, other, operator) = (locks(&database), locks(&database), locks(&database));
    let mut guards = Vec::new();
    for client in [&one, &one, &other] {
        guards.push(client.semaphore("s", 3).fenced().unwrap().try_acquire().await.unwrap().unwrap());
    }
    assert!(guards.is_sorted_by(|one, next| one.token() < next.token()));
    let _unrelated = locks(&database).semaphore("t", 1).acquire().await.unwrap();
    let physical = operator.physical_name("s", permit(3)).unwrap();
    let listed = operator.list().await.unwrap();
    assert_eq!(listed.len(), 2, "{listed:?}");
    let primitives: Vec<_> = listed[0].holders.iter().map(|holder| holder.primitive).collect();
    assert_eq!((&listed[0].physical, primitives), (&physical, vec![Some("permit"); 3]));
    // The caller's number of permits doesn't limit what is found.
    let by_physical_name = locks_with(database.options().prefix("other.")).with_physical_names();
    assert_eq!(by_physical_name.inspect(&physical, permit(1)).await.unwrap().holders.len(), 3);
    assert_eq!(operator.force_release("s", permit(1)).await.unwrap().len(), 3);
    assert_eq!(database.locks().len(), 1, "only the other semaphore is still held");
}

#[tokio::test]
async fn physical_name_of_another_lock_is_no_semaphore() {
    let database = Database::start();
    let error = locks(&database).with_physical_names().semaphore("s", 2).acquire().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidName, "{error}");
    assert!(database.sessions().is_empty());
}

#[tokio::test]
async fn failed_search_releases_its_permit_and_keeps_other_holds() {
    let database = Database::start();
    let locks = locks(&database);
    let semaphore = locks.semaphore("s", 3);
    let guard = semaphore.try_acquire().await.unwrap().unwrap();
    database.fail(Moment::After, ":tried", OraError::new(2393, "exceeded call limit on CPU usage"));
    assert_eq!(semaphore.try_acquire().await.unwrap_err().kind(), ErrorKind::Unavailable);
    assert_eq!(database.locks().len(), 1);
    guard.finish().await.unwrap();
}

#[tokio::test]
async fn permit_is_released_if_its_token_fails() {
    let database = Database::start();
    database.deny(Privilege::CreateSequence);
    let semaphore = locks(&database).semaphore("s", 1);
    assert_eq!(semaphore.fenced().unwrap().try_acquire().await.unwrap_err().kind(), ErrorKind::Misconfigured);
    assert!(database.locks().is_empty());
}
