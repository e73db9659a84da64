//! A backend that a user wrote for a lock server of their own, in the suite that proves it.

mod backend;
mod server;

use std::any::Any;
use std::process::ExitCode;
use std::time::Duration;

use backend::TcpBackend;
use pilotman_conformance::{LeaseCases, LoseHold, UnderTest};
use pilotman_core::Primitive;

fn main() -> ExitCode {
    let under_test = UnderTest::new("tcp", |place| TcpBackend::new(port(place)))
        .set_up(|| {
            let server = server::Server::start();
            (format!("p{}", server.port), Box::new(server) as Box<dyn Any>)
        })
        .lose(|hold: &LoseHold<'_>| {
            hold.primitive == Primitive::Mutex && server::ask(port(hold.place), "break", hold.physical) == "ok"
        })
        // Other cases may hold locks meanwhile; at the end nobody may.
        .leak_check(|place| assert_eq!(server::ask(port(place), "refused", ""), "0", "requests were refused"))
        .clean_up(|place| assert_eq!(server::ask(port(place), "held", ""), "0", "holds were left"))
        .lease_cases(LeaseCases::Async)
        .short_lease(Duration::from_millis(1500))
        .names(1000)
        .waiters(200);
    pilotman_conformance::main(under_test)
}

/// Where the server is; a backend that only tells its capabilities gets a place without one.
fn port(place: &str) -> u16 {
    place.strip_prefix('p').and_then(|port| port.parse().ok()).unwrap_or(0)
}
