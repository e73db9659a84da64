//! Runs the conformance suite on a fake database. The full test tier also runs the suite with the thin driver over a
//! socket, on a stand-in that speaks Oracle's protocol. If `PILOTMAN_TEST_ORACLE_URL` is set, the suite runs on the
//! real database at that URL instead.

mod fake;
mod real;
#[cfg(feature = "thin")]
mod stand_in;

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use pilotman_conformance::{LoseHold, UnderTest};
use pilotman_oracle::{Oracle, OracleBackend, SessionOptions};

use fake::{Database, FakeDriver};

/// The database of each running case, keyed by the case's namespace (`place`), such as `p4711` for port 4711. Empty in
/// the suite's child processes.
static DATABASES: Mutex<BTreeMap<String, Weak<Database>>> = Mutex::new(BTreeMap::new());

fn main() -> std::process::ExitCode {
    if real::url().is_some() {
        return pilotman_conformance::main(real::under_test());
    }
    let fake = UnderTest::new("oracle", connect)
        .each_case(|| {
            let running = Database::start();
            let place = format!("p{}", running.port);
            DATABASES.lock().unwrap().insert(place.clone(), Arc::downgrade(&running));
            (place, Box::new(running) as Box<dyn Any>)
        })
        // The number of locks that the load test holds at once.
        .names(1000)
        // Starting a thread for each session takes a while on a busy machine.
        .settle(Duration::from_millis(300))
        .lose(kill_holder)
        .leak_check(check_leftovers);
    #[cfg(feature = "thin")]
    return pilotman_conformance::main_all([fake, stand_in::under_test()]);
    #[cfg(not(feature = "thin"))]
    pilotman_conformance::main_all([fake])
}

fn connect(place: &str) -> OracleBackend {
    // Before the database starts, `place` has no port. The suite then only reads the capabilities, so any port will do.
    let port = place.trim_start_matches('p').parse().unwrap_or(1);
    let oracle = Oracle::new("localhost/TESTS").expect("a valid connect string").user("APP").password("app");
    // Each upgradeable read needs its own session, and one case holds many such reads at once.
    let mut sessions = SessionOptions::default();
    sessions.max_sessions = 256;
    OracleBackend::with_driver(oracle.sessions(sessions), Arc::new(FakeDriver::new(port))).expect("valid options")
}

fn database(place: &str) -> Arc<Database> {
    DATABASES.lock().unwrap().get(place).and_then(Weak::upgrade).expect("the case is running")
}

/// Ends the session of the holder, as an administrator would.
fn kill_holder(hold: &LoseHold<'_>) -> bool {
    let database = database(hold.place);
    let holders = database.holders(hold.physical);
    let [session] = holders[..] else { return false };
    database.kill(session);
    true
}

/// Checks that no session has a lock or waits for one.
fn check_leftovers(place: &str) {
    database(place).until("nothing is held", |database| database.locks.in_use() == 0);
}
