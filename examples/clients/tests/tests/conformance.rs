//! Runs the conformance suite on the lock table, through each adapter.

use std::any::Any;
use std::sync::atomic::{AtomicU32, Ordering};

use clients_tests::{POOLS, backend};
use pilotman_conformance::UnderTest;
use pilotman_testkit::servers::shared;

fn main() -> std::process::ExitCode {
    pilotman_conformance::main_all(
        POOLS.iter().flat_map(|(pool, servers)| servers.iter().map(|server| fixture(pool, server))),
    )
}

/// Gives each case a table of its own. The namespace is `URL#TABLE`.
fn fixture(pool: &'static str, server: &'static str) -> UnderTest {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    // To list the cases, the suite creates a backend that never connects.
    let scheme = if server.starts_with('m') { "mysql" } else { "postgres" };
    let fixture = UnderTest::new_shared(format!("{pool}-{server}"), move |namespace| match namespace.split_once('#') {
        // A child process prepares no case.
        Some((url, table)) => backend(pool, url, table, NEXT.load(Ordering::Relaxed) == 0),
        None => backend(pool, &format!("{scheme}://127.0.0.1:1/none"), "none", false),
    });
    let fixture = fixture.names(1000).each_case(move || {
        let table = format!("locks_{}_{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        (format!("{}#{table}", shared(server).expect(server).url()), Box::new(()) as Box<dyn Any>)
    });
    if (pool, server) == ("r2d2", "postgres") { fixture } else { fixture.async_only() }
}
