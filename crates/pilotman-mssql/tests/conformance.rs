//! Runs the conformance suite on the stand-in for SQL Server, with encryption. If `PILOTMAN_TEST_MSSQL_URL` is set,
//! the suite runs on the real server at that URL instead.

mod real;

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use pilotman_conformance::{LoseHold, UnderTest};
use pilotman_core::{NameRule, Primitive};
use pilotman_mssql::{MsSql, MsSqlBackend, SessionOptions, TlsMode};
use pilotman_testkit_mssql::StandIn;

/// The time limit for a release on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The servers of running cases. The key is the port, which is also the namespace of a case. A case's child processes
/// connect to that port, and start no server.
static SERVERS: Mutex<BTreeMap<u16, Weak<StandIn>>> = Mutex::new(BTreeMap::new());

pub(crate) fn main() -> std::process::ExitCode {
    if let Some(real) = real::under_test() {
        return pilotman_conformance::main_all([real]);
    }
    let stand_in = UnderTest::new("mssql", connect)
        .each_case(|| {
            let server = Arc::new(StandIn::start().expect("can't start the server"));
            let port = server.address().port();
            SERVERS.lock().unwrap().insert(port, Arc::downgrade(&server));
            (port.to_string(), Box::new(server) as Box<dyn Any>)
        })
        .names(2000)
        .settle(Duration::from_millis(400))
        .lose(lose)
        .leak_check(assert_no_locks);
    pilotman_conformance::main_all([stand_in])
}

fn connect(namespace: &str) -> MsSqlBackend {
    // Before a server runs, the namespace is not a port. The suite then only reads the capabilities, so any port works.
    let port: u16 = namespace.parse().unwrap_or(1);
    let mssql = MsSql::host(format!("127.0.0.1:{port}")).expect("the host is invalid").login("pilotman", "Pilotman-1");
    // Each read and upgradeable read needs its own session, and some cases hold many.
    let mut sessions = SessionOptions::default();
    sessions.max_sessions = 256;
    // The server's views truncate long resource names, so with `names=dotnet` the suite couldn't force-release the
    // right lock.
    let mssql = mssql.names(NameRule::Strict).sessions(sessions);
    MsSqlBackend::new(mssql.database("locks").tls(TlsMode::Require)).expect("the options are invalid")
}

fn server(namespace: &str) -> Arc<StandIn> {
    let port: u16 = namespace.parse().expect("the namespace is not a port");
    SERVERS.lock().unwrap().get(&port).and_then(Weak::upgrade).expect("the case has no server")
}

/// Ends the holder's session, as an administrator would. Returns whether a session was ended.
fn lose(hold: &LoseHold<'_>) -> bool {
    let server = server(hold.place);
    let rows = server.locks().into_iter();
    let matches_hold = |resource: &str| match hold.primitive {
        Primitive::Permit(_) => resource.starts_with(hold.physical),
        _ => resource == hold.physical,
    };
    let sessions: Vec<_> =
        rows.filter(|row| row.granted && matches_hold(&row.resource)).map(|row| row.session).collect();
    // With several holders, it is unknown which session belongs to the guard, so kill none.
    match sessions[..] {
        [session] => server.kill(session),
        _ => false,
    }
}

/// Checks that the server has no locks left.
fn assert_no_locks(namespace: &str) {
    let server = server(namespace);
    let is_free = server.wait_until(TIMEOUT, |server| server.locks().is_empty());
    assert!(is_free, "locks are left: {:?}", server.locks());
    assert_eq!(server.unknown_statements(), [""; 0], "the stand-in got unknown statements");
}
