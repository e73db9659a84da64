//! A database that a user wrote a driver for, in the suite that proves its backend.

mod backend;
mod database;
mod driver;

use std::any::Any;
use std::process::ExitCode;

use backend::TableBackend;
use database::Database;
use pilotman_conformance::UnderTest;

fn main() -> ExitCode {
    let under_test = UnderTest::new("table", |place| TableBackend::new(Database::at(place)))
        .set_up(|| {
            let place = "table";
            (place.to_owned(), Box::new(Database::at(place)) as Box<dyn Any>)
        })
        .lose(|hold| Database::at(hold.place).end_holder(hold.physical))
        // Other cases may hold locks meanwhile; at the end nobody may.
        .leak_check(|place| assert_eq!(Database::at(place).orphans(), 0, "locks outlived their sessions"))
        .clean_up(|place| assert_eq!(Database::at(place).locked(), 0, "locks were left"))
        .names(1000)
        .waiters(200);
    pilotman_conformance::main(under_test)
}
