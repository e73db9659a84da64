//! Tests replies that are cut or stalled at every byte, slow calls, and a frozen server.
//!
//! The driver should return an error or the right answer. Where it hangs or aborts instead, the test documents the
//! behaviour, which the backend must cope with:
//!
//! - If any reply is cut at any byte, it always returns the error `DeadConnection`.
//! - If a reply to the login stalls, `connect` hangs forever: no timeout applies.
//! - If a reply to a call stalls, when the call timeout expires, it sends an interrupt, waits as long again, then fails
//!   with `UnableToRecover` and closes the connection.
//! - If a reply comes after the call timeout, followed by the answer to the driver's interrupt, it returns
//!   `CallTimeoutExceeded`, and the connection remains usable. The call **was carried out**.
//! - If the call timeout expires after five or more bytes of an incomplete packet have arrived, the driver mistakes
//!   leftovers of an earlier reply for the next packet. The usual result is `UnableToRecover`. If the leftovers are
//!   zeros, the driver panics. If a statement was running, the driver panics again while unwinding, which **aborts the
//!   process**. This was seen with the backend's own PL/SQL blocks (a `RELEASE` after the first `REQUEST`). No reply
//!   was ever mistaken for the reply to another call. None of this can happen without a call timeout.
//! - If the server is frozen, `close`, and dropping a connection, hang forever: the driver clears the call timeout
//!   before it logs off.
//! - If a connection can't be made, the driver sleeps for a second before it reports the error, unless the connect
//!   descriptor has `(RETRY_DELAY=0)`; `?retry_delay=0` has no effect.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use crate::support::*;
use oracledb::{Connection, Error, ErrorKind};
use pilotman_testkit_oracle::dbms_lock::Mode;
use pilotman_testkit_oracle::{Fault, Reply, StandIn};

/// The exclusive mode of `DBMS_LOCK`.
const X: i64 = 6;
/// The timeout for calls whose reply never comes.
const SHORT_TIMEOUT: Duration = Duration::from_millis(200);
/// Some tests run this many clients at once.
const CLIENTS: usize = 8;
/// An upper bound on the length of the replies that these tests cut, in bytes.
const MAX_REPLY_LENGTH: usize = 2000;

/// Makes the call that produces this kind of reply, and returns whether the result is correct. The session must
/// already hold the lock, so the correct answer to a request is 4 (already owned).
fn call(connection: &mut Connection, reply: Reply, handle: &str) -> Result<bool, Error> {
    match reply {
        Reply::Execute => request(connection, handle, X, 0).map(|answer| answer == 4),
        Reply::Ping => connection.ping().map(|()| true),
        Reply::Transaction => connection.commit().map(|()| true),
        Reply::Logoff => connection.close().map(|()| true),
        other => unreachable!("{other:?} belongs to the login"),
    }
}

/// Runs a query that echoes `number`, so that its reply can't be confused with another.
fn echo(connection: &Connection, number: i64) -> Result<i64, Error> {
    connection.query_row("SELECT :number FROM DUAL", &[&number])?.get(0)
}

fn log_in(stand_in: &StandIn) -> Result<Connection, Error> {
    connect_as(stand_in, "pilotman", "a-password", "STANDIN")
}

/// Runs `case` for all numbers with limited concurrency, and returns the results.
fn map_concurrently<T: Send + 'static>(numbers: impl IntoIterator<Item = usize>, case: fn(usize) -> T) -> Vec<T> {
    let mut results = Vec::new();
    for numbers in numbers.into_iter().collect::<Vec<_>>().chunks(CLIENTS) {
        let cases: Vec<_> = numbers
            .iter()
            .map(|number| {
                let number = *number;
                thread::spawn(move || case(number))
            })
            .collect();
        results.extend(cases.into_iter().map(|case| case.join().expect("a case panicked")));
    }
    results
}

#[test]
fn a_login_that_is_cut_is_an_error() {
    let stand_in = StandIn::start().unwrap();
    // Each range of byte counts extends past the end of its reply. Cutting the connection after a complete reply also
    // fails the login, unless that reply was the last one.
    for (reply, counts) in [
        (Reply::Accept, 0..50),
        (Reply::Protocol, 0..120),
        (Reply::DataTypes, 0..16),
        (Reply::Challenge, 0..400),
        (Reply::Login, 0..MAX_REPLY_LENGTH),
    ] {
        let mut has_logged_in = false;
        for count in counts {
            stand_in.inject(reply, Fault::Cut(count));
            match log_in(&stand_in) {
                Err(error) => assert!(matches!(error.kind(), ErrorKind::DeadConnection), "{reply:?} {count}: {error}"),
                Ok(_) => {
                    // The last reply is longer than 300 bytes.
                    assert!(count > 300, "{reply:?} {count}");
                    has_logged_in = true;
                    break;
                }
            }
        }
        assert_eq!(has_logged_in, reply == Reply::Login, "{reply:?}");
    }
    wait_until("no session is left", || stand_in.sessions().is_empty());
}

#[test]
fn a_reply_that_is_cut_is_an_error() {
    let stand_in = StandIn::start().unwrap();
    for reply in [Reply::Execute, Reply::Ping, Reply::Transaction, Reply::Logoff] {
        let mut length = 0;
        for count in 0..MAX_REPLY_LENGTH {
            let mut connection = connect(&stand_in);
            let (handle, answer) = first_request(&connection, "name", X, 0).unwrap();
            assert_eq!(answer, 0);
            stand_in.inject(reply, Fault::Cut(count));
            match call(&mut connection, reply, &handle) {
                Ok(is_right) => {
                    assert!(is_right, "{reply:?} {count}");
                    break;
                }
                Err(error) => assert!(matches!(error.kind(), ErrorKind::DeadConnection), "{reply:?} {count}: {error}"),
            }
            wait_until("the session ends", || stand_in.locks().is_empty());
            if reply != Reply::Logoff {
                assert!(matches!(connection.ping().unwrap_err().kind(), ErrorKind::NotConnected));
            }
            length = count + 1;
        }
        assert!((10..MAX_REPLY_LENGTH).contains(&length), "{reply:?}: {length} bytes");
        wait_until("the session ends", || stand_in.locks().is_empty());
    }
}

/// Stalls a reply after `count` bytes. Returns whether those bytes were the whole reply.
fn stall_reply(reply: Reply, count: usize) -> bool {
    let stand_in = StandIn::start().unwrap();
    let mut connection = connect(&stand_in);
    let (handle, _) = first_request(&connection, "name", X, 0).unwrap();
    connection.set_call_timeout(Some(SHORT_TIMEOUT)).unwrap();
    stand_in.inject(reply, Fault::Stall(count));
    let (result, connection) = within(LONG_TIMEOUT, move || (call(&mut connection, reply, &handle), connection))
        .unwrap_or_else(|| panic!("{reply:?} {count}: hangs"))
        .unwrap_or_else(|_| panic!("{reply:?} {count}: panics"));
    match result {
        Ok(is_right) => {
            assert!(is_right, "{reply:?} {count}");
            // Disconnect, or the driver would hang while logging off.
            stand_in.disconnect(connection.session_id().unwrap() as u32);
            return true;
        }
        // After the timeout the driver sent an interrupt, which wasn't answered either.
        Err(error) => assert!(matches!(error.kind(), ErrorKind::UnableToRecover), "{reply:?} {count}: {error}"),
    }
    assert!(matches!(connection.ping().unwrap_err().kind(), ErrorKind::NotConnected));
    assert_eq!(stand_in.locks().len(), 1, "the server hasn't noticed the closed connection yet");
    wait_until("the server frees the lock", || {
        // A slow server may reach the stall only after the first thaw.
        stand_in.thaw();
        stand_in.locks().is_empty()
    });
    false
}

#[test]
fn stalled_reply_fails_the_call_and_closes_the_connection() {
    // The reply to a statement is about 60 bytes long, and the other replies are about 13. Each reply's exact length
    // lies within its range. A call must fail unless its reply is complete.
    for (reply, lengths) in [(Reply::Execute, 50..90), (Reply::Ping, 12..20), (Reply::Transaction, 12..20)] {
        let is_whole = match reply {
            Reply::Execute => map_concurrently(0..lengths.end, |count| stall_reply(Reply::Execute, count)),
            Reply::Ping => map_concurrently(0..lengths.end, |count| stall_reply(Reply::Ping, count)),
            _ => map_concurrently(0..lengths.end, |count| stall_reply(Reply::Transaction, count)),
        };
        assert!(!is_whole[..lengths.start].contains(&true), "{reply:?}: {is_whole:?}");
        assert!(is_whole.contains(&true), "{reply:?}: {is_whole:?}");
    }
}

#[test]
fn late_reply_is_never_mistaken_for_another() {
    let results = map_concurrently(0..70, |count| {
        let stand_in = Arc::new(StandIn::start().unwrap());
        let mut connection = connect(&stand_in);
        let (handle, _) = first_request(&connection, "name", X, 0).unwrap();
        connection.set_call_timeout(Some(SHORT_TIMEOUT)).unwrap();
        stand_in.inject(Reply::Execute, Fault::Stall(count));
        let shared_stand_in = Arc::clone(&stand_in);
        // Thaw while the driver waits for the answer to its interrupt, if the machine isn't too busy.
        let thaw = thread::spawn(move || {
            thread::sleep(SHORT_TIMEOUT + SHORT_TIMEOUT / 2);
            shared_stand_in.thaw();
        });
        let result = within(LONG_TIMEOUT, move || {
            let first = call(&mut connection, Reply::Execute, &handle);
            assert!(first.as_ref().map_or(true, |is_right| *is_right), "{count}");
            for number in 0..3 {
                match echo(&connection, 1000 + number) {
                    Ok(answer) => assert_eq!(answer, 1000 + number, "{count}"),
                    Err(error) => assert!(
                        matches!(
                            error.kind(),
                            ErrorKind::NotConnected | ErrorKind::UnableToRecover | ErrorKind::CallTimeoutExceeded
                        ),
                        "{count}: {error}"
                    ),
                }
            }
            first.is_ok()
        });
        thaw.join().unwrap();
        result.unwrap_or_else(|| panic!("{count}: hangs")).unwrap_or_else(|_| panic!("{count}: panics"))
    });
    assert!(results.contains(&false) && results.contains(&true), "expected both late and timely replies: {results:?}");
}

#[test]
fn a_call_that_takes_too_long_is_interrupted() {
    let stand_in = StandIn::start().unwrap();
    let holder = connect(&stand_in);
    first_request(&holder, "name", X, 0).unwrap();
    let waiter = connect(&stand_in);
    let handle = allocate(&waiter, "name");
    for round in 0..2 {
        // The answer to the interrupt must also arrive within this timeout, so don't make it too short.
        waiter.set_call_timeout(Some(Duration::from_secs(3))).unwrap();
        let error = request(&waiter, &handle, X, 32_767).unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::CallTimeoutExceeded), "{error}");
        assert_eq!(stand_in.locks().len(), 1, "the waiter should have left the queue");
        waiter.set_call_timeout(Some(LONG_TIMEOUT)).unwrap();
        assert_eq!(echo(&waiter, round).unwrap(), round);
        assert_eq!(request(&waiter, &handle, X, 0).unwrap(), 1);
    }
    release(&holder, &allocate(&holder, "name")).unwrap();
    assert_eq!(request(&waiter, &handle, X, 0).unwrap(), 0);
    assert_eq!(stand_in.protocol_errors(), Vec::<String>::new());
}

#[test]
fn call_takes_effect_even_if_its_reply_is_too_late() {
    let stand_in = StandIn::start().unwrap();
    let connection = connect(&stand_in);
    let (handle, _) = first_request(&connection, "name", X, 0).unwrap();
    release(&connection, &handle).unwrap();
    let timeout = Duration::from_secs(3);
    connection.set_call_timeout(Some(timeout)).unwrap();
    stand_in.inject(Reply::Execute, Fault::Stall(0));
    let error = thread::scope(|scope| {
        scope.spawn(|| {
            wait_until("the lock is held", || stand_in.locks().iter().any(|entry| entry.held == Some(Mode::X)));
            // Thaw while the driver waits for the answer to its interrupt.
            thread::sleep(timeout + timeout / 2);
            stand_in.thaw();
        });
        request(&connection, &handle, X, 0).unwrap_err()
    });
    match error.kind() {
        // The call failed, but the lock was granted.
        ErrorKind::CallTimeoutExceeded => {
            assert_eq!(stand_in.locks().len(), 1);
            connection.set_call_timeout(Some(LONG_TIMEOUT)).unwrap();
            assert_eq!(release(&connection, &handle).unwrap(), 0);
        }
        // The machine is so busy that the answer to the interrupt came too late as well.
        ErrorKind::UnableToRecover => wait_until("the session ends", || stand_in.locks().is_empty()),
        other => panic!("{other:?}"),
    }
}

fn check_faulty_interrupt_reply(fault: Fault) {
    let stand_in = StandIn::start().unwrap();
    let holder = connect(&stand_in);
    first_request(&holder, "name", X, 0).unwrap();
    let waiter = connect(&stand_in);
    let handle = allocate(&waiter, "name");
    waiter.set_call_timeout(Some(SHORT_TIMEOUT)).unwrap();
    stand_in.inject(Reply::Reset, fault);
    let result = within(LONG_TIMEOUT, move || (request(&waiter, &handle, X, 32_767), waiter));
    let (result, waiter) = result.expect("the call hung").unwrap_or_else(|_| panic!("{fault:?}: panics"));
    let error = result.unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::UnableToRecover | ErrorKind::CallTimeoutExceeded), "{fault:?}: {error}");
    // Disconnect, or a driver that believes it has recovered would hang while logging off.
    stand_in.disconnect(waiter.session_id().unwrap() as u32);
}

#[test]
fn cut_or_stalled_reply_to_an_interrupt_is_an_error() {
    map_concurrently(0..110, |count| check_faulty_interrupt_reply(Fault::Cut(count)));
    map_concurrently(0..110, |count| check_faulty_interrupt_reply(Fault::Stall(count)));
}

#[test]
fn stalled_login_never_times_out() {
    let stand_in = Arc::new(StandIn::start().unwrap());
    for reply in [Reply::Accept, Reply::Protocol, Reply::DataTypes, Reply::Challenge, Reply::Login] {
        let counts = [0, 1, 4, 9, 12];
        let logins: Vec<_> = counts
            .iter()
            .map(|count| {
                stand_in.inject(reply, Fault::Stall(*count));
                let stand_in = Arc::clone(&stand_in);
                thread::spawn(move || log_in(&stand_in).map(drop))
            })
            .collect();
        wait_until("all logins are stalled", || stand_in.stalled() == counts.len());
        thread::sleep(Duration::from_secs(1));
        assert!(logins.iter().all(|login| !login.is_finished()), "none of the driver's timeouts applies to a login");
        stand_in.thaw();
        for login in logins {
            login.join().unwrap().unwrap();
        }
    }
}

#[test]
fn frozen_server_fails_calls_and_hangs_logins_and_logoffs() {
    let stand_in = Arc::new(StandIn::start().unwrap());
    let connection = connect(&stand_in);
    first_request(&connection, "name", X, 0).unwrap();
    let idle = connect(&stand_in);
    connection.set_call_timeout(Some(SHORT_TIMEOUT)).unwrap();
    idle.set_call_timeout(Some(SHORT_TIMEOUT)).unwrap();
    stand_in.freeze();
    assert!(matches!(connection.ping().unwrap_err().kind(), ErrorKind::UnableToRecover));
    // The driver has closed the socket, so this drop doesn't hang.
    drop(connection);
    // This drop hangs, because the driver clears the call timeout before it logs off.
    let dropping = thread::spawn(move || drop(idle));
    let shared_stand_in = Arc::clone(&stand_in);
    let login = thread::spawn(move || log_in(&shared_stand_in).map(drop));
    thread::sleep(Duration::from_secs(2));
    assert!(!dropping.is_finished() && !login.is_finished());
    assert_eq!(stand_in.locks().len(), 1, "a frozen server keeps its locks");
    stand_in.thaw();
    dropping.join().unwrap();
    login.join().unwrap().unwrap();
    wait_until("the locks are free", || stand_in.locks().is_empty());
}

/// The environment variable that marks the child process, which is expected to abort.
const CHILD_VARIABLE: &str = "PILOTMAN_TESTKIT_ORACLE_VICTIM";

#[test]
fn the_driver_aborts_the_process_when_a_reply_stalls_in_the_middle() {
    const NAME: &str = "faults::the_driver_aborts_the_process_when_a_reply_stalls_in_the_middle";
    if std::env::var_os(CHILD_VARIABLE).is_none() {
        let child = std::process::Command::new(std::env::current_exe().unwrap())
            .args([NAME, "--exact", "--nocapture"])
            .env(CHILD_VARIABLE, "1")
            .output()
            .unwrap();
        // If this fails, the driver's bug has been fixed.
        assert!(!child.status.success());
        let stderr = String::from_utf8_lossy(&child.stderr).into_owned();
        assert!(
            stderr.contains("index out of bounds") && stderr.contains("panic in a destructor during cleanup"),
            "{stderr}"
        );
        return;
    }
    let stand_in = StandIn::start().unwrap();
    let connection = connect(&stand_in);
    let (handle, _) = first_request(&connection, "name", X, 0).unwrap();
    // The timeout must be long enough for the first bytes of the reply to arrive.
    connection.set_call_timeout(Some(Duration::from_secs(3))).unwrap();
    stand_in.inject(Reply::Execute, Fault::Stall(11));
    drop(release(&connection, &handle));
}
