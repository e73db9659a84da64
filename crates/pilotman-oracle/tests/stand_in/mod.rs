//! Runs the conformance suite with the thin driver over a socket, on a stand-in that speaks Oracle's protocol. The
//! stand-in has no system views, so the cases that inspect locks run only on the fake database.

mod without_views;

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use pilotman_conformance::{LoseHold, UnderTest};
use pilotman_oracle::{Oracle, OracleBackend, SessionOptions};
use pilotman_testkit_oracle::StandIn;
use without_views::BackendWithoutViews;

/// The stand-in of each running case, keyed by the case's `place` (its namespace), which is `p<port>`. Empty in the
/// suite's child processes.
static STAND_INS: Mutex<BTreeMap<String, Weak<StandIn>>> = Mutex::new(BTreeMap::new());

pub(crate) fn under_test() -> UnderTest {
    UnderTest::new("oracle-stand-in", connect)
        .each_case(|| {
            let stand_in = Arc::new(StandIn::start().expect("a port"));
            let place = format!("p{}", stand_in.address().port());
            STAND_INS.lock().unwrap().insert(place.clone(), Arc::downgrade(&stand_in));
            (place, Box::new(stand_in) as Box<dyn Any>)
        })
        .names(500)
        .waiters(300)
        // A new waiter is slow to join the queue: its login takes several messages and a few thousand hashes.
        .settle(Duration::from_millis(700))
        .lose(kill_holder)
        .leak_check(check_leftovers)
        .async_only()
        .full_tier_only()
}

fn connect(place: &str) -> BackendWithoutViews {
    // A place without a port is a placeholder, used only to read the capabilities, so any port will do.
    let port = place.trim_start_matches('p').parse().unwrap_or(1u16);
    let oracle = Oracle::new(format!("127.0.0.1:{port}/STANDIN")).expect("a valid connect string");
    let oracle = oracle.user("pilotman").password("a-password").connect_timeout(Duration::from_secs(20));
    // Each upgradeable read needs its own session, and one case holds many such reads.
    let mut sessions = SessionOptions::default();
    sessions.max_sessions = 256;
    BackendWithoutViews(OracleBackend::new(oracle.sessions(sessions)).expect("valid options"))
}

fn stand_in(place: &str) -> Arc<StandIn> {
    STAND_INS.lock().unwrap().get(place).and_then(Weak::upgrade).expect("the case is running")
}

/// Ends the session of the holder, as an administrator would.
fn kill_holder(hold: &LoseHold<'_>) -> bool {
    let stand_in = stand_in(hold.place);
    let locks = stand_in.locks();
    let holders: Vec<_> =
        locks.iter().filter(|entry| entry.name.as_deref() == Some(hold.physical) && entry.held.is_some()).collect();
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
