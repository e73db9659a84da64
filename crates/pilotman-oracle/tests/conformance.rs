//! Runs the conformance suite with the thin driver, on a stand-in that speaks Oracle's protocol. If
//! `PILOTMAN_TEST_ORACLE_URL` is set, the suite runs on the real database at that URL instead.

mod real;

use std::any::Any;
use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use pilotman_conformance::{LoseHold, UnderTest};
use pilotman_core::Primitive;
use pilotman_oracle::{Oracle, OracleBackend, SessionOptions};
use pilotman_testkit_oracle::StandIn;

/// The stand-in of each running case, keyed by the case's namespace (`place`), such as `p4711` for port 4711. Empty in
/// the suite's child processes.
static STAND_INS: Mutex<BTreeMap<String, Weak<StandIn>>> = Mutex::new(BTreeMap::new());

pub(crate) fn main() -> ExitCode {
    if let Some(real) = real::under_test() {
        return pilotman_conformance::main(real);
    }
    if cfg!(not(feature = "thin")) {
        println!("skipped: the stand-in needs the feature 'thin'");
        return ExitCode::SUCCESS;
    }
    let under_test = UnderTest::new("oracle", connect)
        .each_case(|| {
            let stand_in = Arc::new(StandIn::start().expect("a port"));
            let place = format!("p{}", stand_in.address().port());
            STAND_INS.lock().unwrap().insert(place.clone(), Arc::downgrade(&stand_in));
            (place, Box::new(stand_in) as Box<dyn Any>)
        })
        // The number of locks that the load test holds at once.
        .names(1000)
        // A new waiter is slow to join the queue: its login takes several messages and many hashes.
        .settle(Duration::from_millis(700))
        .lose(kill_holder)
        .leak_check(check_leftovers);
    pilotman_conformance::main(under_test)
}

fn connect(place: &str) -> OracleBackend {
    // Before the stand-in starts, `place` has no port. The suite then only reads the capabilities, so any port will do.
    let port = place.trim_start_matches('p').parse().unwrap_or(1u16);
    let oracle = Oracle::new(format!("127.0.0.1:{port}/STANDIN")).expect("a valid connect string");
    let oracle = oracle.user("pilotman").password("a-password").connect_timeout(Duration::from_secs(20));
    // Each upgradeable read needs its own session, and one case holds many such reads at once.
    let mut sessions = SessionOptions::default();
    sessions.max_sessions = 256;
    OracleBackend::new(oracle.sessions(sessions)).expect("valid options")
}

fn stand_in(place: &str) -> Arc<StandIn> {
    STAND_INS.lock().unwrap().get(place).and_then(Weak::upgrade).expect("the case is running")
}

/// Ends the session of the holder, as an administrator would.
fn kill_holder(hold: &LoseHold<'_>) -> bool {
    let stand_in = stand_in(hold.place);
    let locks = stand_in.locks();
    let is_wanted = |name: &str| match hold.primitive {
        Primitive::Permit(_) => name.starts_with(hold.physical) && !name.ends_with(".gate"),
        _ => name == hold.physical,
    };
    let holders: Vec<_> =
        locks.iter().filter(|entry| entry.name.as_deref().is_some_and(is_wanted) && entry.held.is_some()).collect();
    let [holder] = holders[..] else { return false };
    stand_in.kill(holder.sid)
}

/// Checks that no session has a lock or waits for one.
fn check_leftovers(place: &str) {
    let (stand_in, start) = (stand_in(place), Instant::now());
    loop {
        let locks = stand_in.locks();
        if locks.is_empty() {
            return;
        }
        assert!(start.elapsed() < Duration::from_secs(30), "left behind: {locks:?}");
        std::thread::sleep(Duration::from_millis(20));
    }
}
