//! The round trips to PostgreSQL and MariaDB.

use pilotman_testkit::servers::shared;

use super::{Bounds, Servers};

#[test]
fn postgres() {
    let bounds = Bounds { run: 9, job: 24, all: 59 };
    Servers::at(shared("postgres").unwrap().url()).assert_round_trips(bounds, bounds);
}

#[test]
fn mariadb() {
    let bounds = Bounds { run: 7, job: 21, all: 57 };
    Servers::at(shared("mariadb").unwrap().url()).assert_round_trips(bounds, bounds);
}
