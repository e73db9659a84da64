//! The round trips to PostgreSQL and MariaDB. The URLs prefer TLS, which these servers don't have.

use pilotman_testkit::servers::shared;

use super::{Bounds, Servers};

/// `run`: the request for TLS, three for the SCRAM login, the setup, the lock, the check of the other kind of lock, and
/// the release. A job also raises the token sequence to the server's clock, reads its record, and writes it twice.
/// `--all` sends the other names in one or two batches.
#[test]
fn postgres_in_real_time() {
    let bounds = Bounds { run: 8, job: 12, all: 11 };
    Servers::at(shared("postgres").unwrap().url()).assert_round_trips(bounds, bounds);
}

#[test]
fn postgres_with_one_lock_for_both_kinds_in_real_time() {
    let bounds = Bounds { run: 7, job: 11, all: 10 };
    let url = crate::common::with_option(shared("postgres").unwrap().url(), "rw=dotnet");
    Servers::at(&url).assert_round_trips(bounds, bounds);
}

/// `run`: a greeting that offers no TLS, the greeting of a second connection, the login, the setup, the lock and the
/// release. A job also creates its token, reads its record, and writes it twice.
#[test]
fn mariadb_in_real_time() {
    let bounds = Bounds { run: 6, job: 10, all: 9 };
    Servers::at(shared("mariadb").unwrap().url()).assert_round_trips(bounds, bounds);
}
