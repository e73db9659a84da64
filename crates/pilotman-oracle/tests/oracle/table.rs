//! Tests the fake database itself: queueing, timeouts, deadlocks, session termination, handles, parameters and PL/SQL.

use std::sync::Arc;
use std::thread::{JoinHandle, sleep};
use std::time::{Duration, Instant};

use pilotman_oracle::driver::{Call, Connection, Driver, Value};

use crate::common::TEST_TIMEOUT;
use crate::fake::{
    DEADLOCK, Database, FakeDriver, ILLEGAL_HANDLE, Locks, MAXWAIT, OWNERSHIP_ERROR, PARAMETER_ERROR, SUCCESS,
    SessionEnded, TIMEOUT,
};

const LOCK: i64 = 7;
// The `DBMS_LOCK` modes for a read, an upgradeable read and a write.
const SS: i64 = 2;
const SSX: i64 = 5;
const X: i64 = 6;

fn spawn_waiter(locks: &Arc<Locks>, session: u64, mode: i64, timeout: i64) -> JoinHandle<Result<i64, SessionEnded>> {
    let shared = locks.clone();
    let waiting = std::thread::spawn(move || shared.request(session, LOCK, mode, timeout));
    let start = Instant::now();
    while !locks.entries().iter().any(|entry| entry.session == session && entry.requested_mode.is_some()) {
        assert!(start.elapsed() < TEST_TIMEOUT && !waiting.is_finished(), "the session never waits");
        sleep(Duration::from_millis(1));
    }
    waiting
}

#[test]
fn queue_is_in_order_of_arrival() {
    let locks = Arc::new(Locks::default());
    assert_eq!(locks.request(1, LOCK, SS, 0), Ok(SUCCESS));
    let writer = spawn_waiter(&locks, 2, X, MAXWAIT);
    assert_eq!(locks.request(3, LOCK, SS, 0), Ok(TIMEOUT), "a waiting writer should block new readers");
    let reader = spawn_waiter(&locks, 4, SS, MAXWAIT);
    assert_eq!(locks.release(1, LOCK), SUCCESS);
    assert_eq!(writer.join().unwrap(), Ok(SUCCESS));
    assert!(!reader.is_finished());
    assert_eq!(locks.release(2, LOCK), SUCCESS);
    assert_eq!(reader.join().unwrap(), Ok(SUCCESS));
}

#[test]
fn waiter_that_leaves_lets_the_next_in() {
    let locks = Arc::new(Locks::default());
    assert_eq!(locks.request(1, LOCK, SS, 0), Ok(SUCCESS));
    // The writer must still wait when the reader arrives.
    let writer = spawn_waiter(&locks, 2, X, 3);
    let reader = spawn_waiter(&locks, 3, SS, MAXWAIT);
    assert_eq!(writer.join().unwrap(), Ok(TIMEOUT));
    assert_eq!(reader.join().unwrap(), Ok(SUCCESS));
}

#[test]
fn timeout_is_in_seconds() {
    let locks = Arc::new(Locks::default());
    assert_eq!(locks.request(1, LOCK, X, 0), Ok(SUCCESS));
    let start = Instant::now();
    assert_eq!(locks.request(2, LOCK, X, 1), Ok(TIMEOUT));
    assert!(start.elapsed() >= Duration::from_millis(990));
}

#[test]
fn conversions_precede_requests() {
    let locks = Arc::new(Locks::default());
    assert_eq!(locks.request(1, LOCK, SSX, 0), Ok(SUCCESS));
    assert_eq!(locks.request(2, LOCK, SS, 0), Ok(SUCCESS));
    let writer = spawn_waiter(&locks, 3, X, MAXWAIT);
    let shared = locks.clone();
    let upgrade = std::thread::spawn(move || shared.convert(1, LOCK, X, MAXWAIT));
    while !locks.entries().iter().any(|entry| entry.session == 1 && entry.requested_mode.is_some()) {
        sleep(Duration::from_millis(1));
    }
    assert_eq!(locks.release(2, LOCK), SUCCESS);
    assert_eq!(upgrade.join().unwrap(), Ok(SUCCESS));
    assert!(!writer.is_finished());
    // After the conversion down to `SS`, the writer must still wait.
    assert_eq!(locks.convert(1, LOCK, SS, 0), Ok(SUCCESS));
    assert!(!writer.is_finished());
    assert_eq!(locks.release(1, LOCK), SUCCESS);
    assert_eq!(writer.join().unwrap(), Ok(SUCCESS));
}

#[test]
fn mutual_waits_are_a_deadlock() {
    let locks = Arc::new(Locks::default());
    assert_eq!(locks.request(1, LOCK, X, 0), Ok(SUCCESS));
    assert_eq!(locks.request(2, 8, X, 0), Ok(SUCCESS));
    let first = spawn_waiter(&locks, 2, X, MAXWAIT);
    assert_eq!(locks.request(1, 8, X, MAXWAIT), Ok(DEADLOCK));
    assert_eq!(locks.release(1, LOCK), SUCCESS);
    assert_eq!(first.join().unwrap(), Ok(SUCCESS));
}

#[test]
fn concurrent_upgrades_are_a_deadlock() {
    let locks = Arc::new(Locks::default());
    assert_eq!(locks.request(1, LOCK, SS, 0), Ok(SUCCESS));
    assert_eq!(locks.request(2, LOCK, SS, 0), Ok(SUCCESS));
    let shared = locks.clone();
    let first = std::thread::spawn(move || shared.convert(1, LOCK, X, MAXWAIT));
    while !locks.entries().iter().any(|entry| entry.session == 1 && entry.requested_mode.is_some()) {
        sleep(Duration::from_millis(1));
    }
    assert_eq!(locks.convert(2, LOCK, X, MAXWAIT), Ok(DEADLOCK));
    assert_eq!(locks.release(2, LOCK), SUCCESS);
    assert_eq!(first.join().unwrap(), Ok(SUCCESS));
}

#[test]
fn end_of_session_releases_locks_and_ends_waits() {
    let locks = Arc::new(Locks::default());
    assert_eq!(locks.request(1, LOCK, X, 0), Ok(SUCCESS));
    let waiter = spawn_waiter(&locks, 2, X, MAXWAIT);
    let next = spawn_waiter(&locks, 3, X, MAXWAIT);
    locks.end(2);
    assert_eq!(waiter.join().unwrap(), Err(SessionEnded));
    locks.end(1);
    assert_eq!(next.join().unwrap(), Ok(SUCCESS));
    locks.end(3);
    assert_eq!(locks.entries(), []);
}

#[test]
fn bad_parameters_are_rejected() {
    let locks = Locks::default();
    for mode in [0, 7, -1] {
        assert_eq!(locks.request(1, LOCK, mode, 0), Ok(PARAMETER_ERROR));
        assert_eq!(locks.convert(1, LOCK, mode, 0), Ok(PARAMETER_ERROR));
    }
    assert_eq!(locks.request(1, LOCK, X, -1), Ok(PARAMETER_ERROR));
}

fn session(database: &Database) -> Box<dyn Connection> {
    FakeDriver::new(database.port).connect(TEST_TIMEOUT).unwrap()
}

fn allocate(session: &mut dyn Connection, name: &str) -> String {
    let text = "DECLARE h VARCHAR2(128); BEGIN SYS.DBMS_LOCK.ALLOCATE_UNIQUE(lockname => :name, lockhandle => h); :h := h; END;";
    let outs = session.run(&Call::new(text).text("name", name).out_text("h"), TEST_TIMEOUT).unwrap();
    let [Value::Text(handle)] = &outs[..] else { panic!("{outs:?}") };
    handle.clone()
}

fn release(session: &mut dyn Connection, handle: &str) -> Value {
    let call = Call::new("BEGIN :a := SYS.DBMS_LOCK.RELEASE(lockhandle => :h); END;").out_number("a").text("h", handle);
    session.run(&call, TEST_TIMEOUT).unwrap()[0].clone()
}

#[test]
fn each_session_has_its_own_handles() {
    let database = Database::start();
    let (mut one, mut other) = (session(&database), session(&database));
    let (first, second) = (allocate(&mut *one, "a"), allocate(&mut *other, "a"));
    // The first ten characters of a handle are the id of its lock.
    assert_eq!(first[..10], second[..10], "both sessions have the same lock");
    assert_ne!(first[..10], allocate(&mut *one, "A")[..10], "case matters");
    assert_eq!(release(&mut *one, &first), Value::Number(OWNERSHIP_ERROR));
    for bad_handle in [second.as_str(), "", "x", "107374182"] {
        let answer = try_release(&mut *one, bad_handle);
        assert!(answer == Some(Value::Number(ILLEGAL_HANDLE)) || bad_handle.is_empty(), "{bad_handle}: {answer:?}");
    }
}

fn try_release(session: &mut dyn Connection, handle: &str) -> Option<Value> {
    let call = Call::new("BEGIN :a := SYS.DBMS_LOCK.RELEASE(lockhandle => :h); END;").out_number("a").text("h", handle);
    session.run(&call, TEST_TIMEOUT).ok().map(|outs| outs[0].clone())
}

#[test]
fn allocate_unique_commits() {
    let database = Database::start();
    let mut session = session(&database);
    // Finds the id of the only session, once it has committed.
    let sid = || (0..100).find(|sid| database.commits(*sid) > 0);
    assert_eq!(sid(), None);
    allocate(&mut *session, "a");
    let sid = sid().expect("the session has committed");
    allocate(&mut *session, "a");
    assert_eq!(database.commits(sid), 2);
}

#[test]
fn invalid_blocks_are_errors() {
    let database = Database::start();
    let mut session = session(&database);
    for (call, expected) in [
        (Call::new("BEGIN x := 1; END;"), "PLS-00201"),
        (Call::new("BEGIN NULLIFY(1); END;"), "PLS-00201"),
        (Call::new("BEGIN :a := 1; END;"), "ORA-01008"),
        (Call::new("BEGIN :a := 1; END;").number("a", 2), "bound IN"),
        (Call::new("BEGIN :a := :b; END;").text("b", "x").out_text("a"), "ORA-01008"),
        (Call::new("BEGIN :a := 1; END; x").out_number("a"), "follows the end"),
        (Call::new("BEGIN :a := 1 END;").out_number("a"), "expected"),
        (Call::new("BEGIN :a := 'x; END;").out_number("a"), "unterminated"),
        (Call::new("BEGIN :a := SYS.DBMS_LOCK.REQUEST(id => 1, lockmode => 6); END;").out_number("a"), "TIMEOUT"),
        (Call::new("BEGIN EXECUTE IMMEDIATE 'DROP TABLE t'; END;"), "ORA-00900"),
    ] {
        let failure = session.run(&call, TEST_TIMEOUT).unwrap_err();
        assert!(failure.message.contains(expected), "{}: {failure:?}", call.text);
    }
    let call = Call::new("BEGIN :a := 'it''s'; END;").out_text("a");
    assert_eq!(session.run(&call, TEST_TIMEOUT).unwrap(), [Value::Text("it's".into())]);
}
