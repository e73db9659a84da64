//! Tests the lock table against Oracle's documentation of `DBMS_LOCK`.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use pilotman_testkit_oracle::dbms_lock::answer::{DEADLOCK, HANDLE, OWNERSHIP, PARAMETER, SUCCESS, TIMEOUT};
use pilotman_testkit_oracle::dbms_lock::{Ended, Lock, LockTable, MAXWAIT, Mode, Sid};

use crate::support::wait_until;

const LOCK: Lock<'static> = Lock::Id(1);
const OTHER_LOCK: Lock<'static> = Lock::Id(2);
/// The shared mode. The modes are numbered from 1: NL, SS, SX, S, SSX, X.
const S: i64 = 4;
/// The exclusive mode.
const X: i64 = 6;

fn waiting(table: &LockTable) -> Vec<Sid> {
    table.locks().iter().filter(|entry| entry.wanted.is_some()).map(|entry| entry.sid).collect()
}

fn held(table: &LockTable, sid: Sid) -> Vec<Option<Mode>> {
    table.locks().iter().filter(|entry| entry.sid == sid).map(|entry| entry.held).collect()
}

/// The table "Lock Compatibility Rules": rows are held modes, and columns are requested modes. In the cells, `S` is
/// success and `F` is failure.
#[test]
fn modes_are_compatible_as_documented() {
    let documented = [
        // NL SS SX S SSX X
        ("NL ", "SSSSSS"),
        ("SS ", "SSSSSF"),
        ("SX ", "SSSFFF"),
        ("S  ", "SSFSFF"),
        ("SSX", "SSFFFF"),
        ("X  ", "SFFFFF"),
    ];
    for (held, (name, row)) in (1..).zip(documented) {
        for (wanted, expected) in (1..).zip(row.chars()) {
            let expected = if expected == 'S' { SUCCESS } else { TIMEOUT };
            let table = LockTable::default();
            let (holder, other) = (table.open(), table.open());
            assert_eq!(table.request(holder, LOCK, held, 0, false), Ok(SUCCESS));
            assert_eq!(table.request(other, LOCK, wanted, 0, false), Ok(expected), "mode {wanted}, {name} held");
            // The same rules apply to conversions.
            let table = LockTable::default();
            let (holder, other) = (table.open(), table.open());
            assert_eq!(table.request(other, LOCK, 1, 0, false), Ok(SUCCESS));
            assert_eq!(table.request(holder, LOCK, held, 0, false), Ok(SUCCESS));
            assert_eq!(table.convert(other, LOCK, wanted, 0), Ok(expected), "conversion to mode {wanted}, {name} held");
        }
    }
}

#[test]
fn return_codes_are_as_documented() {
    let table = LockTable::default();
    let (one, two) = (table.open(), table.open());
    for (id, answer) in [(-1, PARAMETER), (1_073_741_824, PARAMETER), (1_073_741_823, SUCCESS), (0, SUCCESS)] {
        assert_eq!(table.request(one, Lock::Id(id), X, 0, false), Ok(answer), "{id}");
        let non_owner_answer = if answer == SUCCESS { OWNERSHIP } else { answer };
        assert_eq!(table.convert(two, Lock::Id(id), X, 0), Ok(non_owner_answer), "{id}");
        assert_eq!(table.release(two, Lock::Id(id)), Ok(non_owner_answer), "{id}");
        assert_eq!(table.release(one, Lock::Id(id)), Ok(answer), "{id}");
    }
    for (mode, timeout) in [(0, 0), (7, 0), (X, -1)] {
        assert_eq!(table.request(one, LOCK, mode, timeout, false), Ok(PARAMETER));
        assert_eq!(table.convert(one, LOCK, mode, timeout), Ok(PARAMETER));
    }
    assert_eq!(table.request(one, LOCK, X, 0, false), Ok(SUCCESS));
    assert_eq!(table.request(one, LOCK, X, 0, false), Ok(OWNERSHIP), "the session already owns the lock");
    assert_eq!(table.request(two, LOCK, X, 0, false), Ok(TIMEOUT));
    let unknown_handle = Lock::Handle("10737418241073741824824");
    assert_eq!(table.request(one, unknown_handle, X, 0, false), Ok(HANDLE));
    assert_eq!(table.convert(one, unknown_handle, X, 0), Ok(HANDLE));
    assert_eq!(table.release(one, unknown_handle), Ok(HANDLE));
    assert_eq!(table.request(99, LOCK, X, 0, false), Err(Ended::Closed));
}

#[test]
fn each_valid_name_gets_its_own_handle() {
    let table = LockTable::default();
    let (one, two) = (table.open(), table.open());
    let handle = table.allocate_unique(one, "name").unwrap();
    assert_eq!(table.allocate_unique(one, "name").unwrap(), handle);
    let (same, other) = (table.allocate_unique(two, "name").unwrap(), table.allocate_unique(two, "NAME").unwrap());
    assert_ne!(other, same, "case matters");
    assert!(table.allocate_unique(one, &"x".repeat(128)).is_some());
    assert_eq!(table.allocate_unique(one, &"x".repeat(129)), None);
    assert_eq!(table.allocate_unique(one, ""), None);
    assert_eq!(table.request(one, Lock::Handle(&handle), X, 0, false), Ok(SUCCESS));
    assert_eq!(table.request(two, Lock::Handle(&handle), X, 0, false), Ok(HANDLE), "sessions can't share handles");
    assert_eq!(table.request(two, Lock::Handle(&same), X, 0, false), Ok(TIMEOUT));
    assert_eq!(table.request(two, Lock::Handle(&other), X, 0, false), Ok(SUCCESS));
    let ids: Vec<(Option<String>, i64)> = table.locks().into_iter().map(|entry| (entry.name, entry.id)).collect();
    assert_eq!(ids, [(Some("name".into()), 1_073_741_824), (Some("NAME".into()), 1_073_741_825)]);
}

#[test]
fn timeouts_are_in_whole_seconds() {
    let table = LockTable::default();
    let (holder, waiter) = (table.open(), table.open());
    table.request(holder, LOCK, X, 0, false).unwrap();
    let start = Instant::now();
    assert_eq!(table.request(waiter, LOCK, X, 0, false), Ok(TIMEOUT));
    assert_eq!(table.request(waiter, LOCK, X, 1, false), Ok(TIMEOUT));
    assert!(start.elapsed() >= Duration::from_secs(1));
    assert_eq!(table.locks().len(), 1, "the waiter has left the queue");
}

#[test]
fn conversions_are_served_first_then_requests_in_order() {
    let table = Arc::new(LockTable::default());
    let (writer, reader) = (table.open(), table.open());
    table.request(writer, LOCK, S, 0, false).unwrap();
    table.request(reader, LOCK, S, 0, false).unwrap();
    let wait = |sid, mode, is_conversion| {
        let waiting_table = Arc::clone(&table);
        let before = waiting(&table).len();
        let thread = thread::spawn(move || {
            if is_conversion {
                waiting_table.convert(sid, LOCK, mode, MAXWAIT)
            } else {
                waiting_table.request(sid, LOCK, mode, MAXWAIT, false)
            }
        });
        wait_until("the session is waiting", || waiting(&table).len() == before + 1);
        thread
    };
    let (first, second) = (table.open(), table.open());
    let first_wait = wait(first, X, false);
    let second_wait = wait(second, S, false);
    assert_eq!(table.request(table.open(), LOCK, S, 0, false), Ok(TIMEOUT), "a new request doesn't overtake waiters");
    let writer_wait = wait(writer, X, true);
    assert_eq!(held(&table, writer), [Some(Mode::S)], "a session keeps its mode while waiting to convert");
    assert_eq!(table.release(reader, LOCK), Ok(SUCCESS));
    assert_eq!(writer_wait.join().unwrap(), Ok(SUCCESS));
    assert_eq!(held(&table, writer), [Some(Mode::X)]);
    assert_eq!(waiting(&table), [first, second]);
    assert_eq!(table.release(writer, LOCK), Ok(SUCCESS));
    assert_eq!(first_wait.join().unwrap(), Ok(SUCCESS));
    assert_eq!(waiting(&table), [second]);
    assert_eq!(table.convert(first, LOCK, S, 0), Ok(SUCCESS), "a weaker mode lets others in");
    assert_eq!(second_wait.join().unwrap(), Ok(SUCCESS));
}

#[test]
fn a_conversion_that_fails_keeps_the_mode() {
    let table = LockTable::default();
    let (one, two) = (table.open(), table.open());
    table.request(one, LOCK, 2, 0, false).unwrap();
    table.request(two, LOCK, 2, 0, false).unwrap();
    assert_eq!(table.convert(one, LOCK, X, 1), Ok(TIMEOUT));
    let entries: Vec<_> = table.locks().iter().map(|entry| (entry.sid, entry.held, entry.wanted)).collect();
    assert_eq!(entries, [(one, Some(Mode::Ss), None), (two, Some(Mode::Ss), None)]);
}

#[test]
fn request_that_closes_a_cycle_fails_with_deadlock() {
    let table = Arc::new(LockTable::default());
    let (one, two) = (table.open(), table.open());
    table.request(one, LOCK, X, 0, false).unwrap();
    table.request(two, OTHER_LOCK, X, 0, false).unwrap();
    let shared_table = Arc::clone(&table);
    let first = thread::spawn(move || shared_table.request(one, OTHER_LOCK, X, MAXWAIT, false));
    wait_until("the session is waiting", || waiting(&table) == [one]);
    assert_eq!(table.request(two, LOCK, X, MAXWAIT, false), Ok(DEADLOCK));
    assert_eq!(table.release(two, OTHER_LOCK), Ok(SUCCESS));
    assert_eq!(first.join().unwrap(), Ok(SUCCESS));

    // Two readers who both want to write.
    let (one, two) = (table.open(), table.open());
    let lock = Lock::Id(3);
    table.request(one, lock, S, 0, false).unwrap();
    table.request(two, lock, S, 0, false).unwrap();
    let shared_table = Arc::clone(&table);
    let first = thread::spawn(move || shared_table.convert(one, lock, X, MAXWAIT));
    wait_until("the session is waiting", || waiting(&table) == [one]);
    assert_eq!(table.convert(two, lock, X, MAXWAIT), Ok(DEADLOCK));
    assert_eq!(table.release(two, lock), Ok(SUCCESS));
    assert_eq!(first.join().unwrap(), Ok(SUCCESS));
}

type EndSession = fn(&LockTable, Sid);

#[test]
fn the_end_of_a_session_frees_its_locks_and_ends_its_wait() {
    let endings: [(EndSession, Ended); 2] =
        [(|table, sid| table.close(sid), Ended::Closed), (|table, sid| assert!(table.kill(sid)), Ended::Killed)];
    for (end, ended) in endings {
        let table = Arc::new(LockTable::default());
        let (holder, waiter) = (table.open(), table.open());
        table.request(holder, LOCK, X, 0, false).unwrap();
        table.request(waiter, OTHER_LOCK, X, 0, false).unwrap();
        let shared_table = Arc::clone(&table);
        let wait = thread::spawn(move || shared_table.request(waiter, LOCK, X, MAXWAIT, false));
        wait_until("the session is waiting", || waiting(&table) == [waiter]);
        end(&table, waiter);
        assert_eq!(wait.join().unwrap(), Err(ended));
        assert_eq!(table.check(waiter), Err(ended));
        assert_eq!(table.request(holder, OTHER_LOCK, X, 0, false), Ok(SUCCESS), "the waiter's lock was freed");
        end(&table, holder);
        assert!(table.locks().is_empty());
    }
}

#[test]
fn an_interrupt_ends_the_wait_and_nothing_else() {
    let table = Arc::new(LockTable::default());
    let (holder, waiter) = (table.open(), table.open());
    table.request(holder, LOCK, X, 0, false).unwrap();
    table.request(waiter, OTHER_LOCK, X, 0, false).unwrap();
    let shared_table = Arc::clone(&table);
    let wait = thread::spawn(move || shared_table.request(waiter, LOCK, X, MAXWAIT, false));
    wait_until("the session is waiting", || waiting(&table) == [waiter]);
    table.interrupt(waiter);
    assert_eq!(wait.join().unwrap(), Err(Ended::Interrupted));
    assert_eq!(table.release(waiter, OTHER_LOCK), Err(Ended::Interrupted), "calls fail until the session resumes");
    table.resume(waiter);
    assert_eq!(held(&table, waiter), [Some(Mode::X)]);
    assert_eq!(table.release(waiter, OTHER_LOCK), Ok(SUCCESS));
    table.interrupt(99);
    assert!(!table.kill(99));
}

#[test]
fn commit_frees_only_release_on_commit_locks() {
    let table = LockTable::default();
    let sid = table.open();
    table.request(sid, LOCK, X, 0, false).unwrap();
    table.request(sid, OTHER_LOCK, X, 0, true).unwrap();
    table.end_transaction(sid);
    assert_eq!(table.locks().iter().map(|entry| entry.id).collect::<Vec<_>>(), [1]);
}
