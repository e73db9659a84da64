//! The round trips to PostgreSQL and MariaDB. The URLs prefer TLS, which these servers don't have.

use pilotman_testkit::servers::mysql::{Flavour, MySql};
use pilotman_testkit::servers::postgres::Postgres;

use super::{Bounds, Servers};
use crate::common::{pilotman_command, with_option};

/// Checks a server of its own, before and after it gets a lock table. The first grant then reads one row of that.
fn assert_round_trips(url: &str, bounds: Bounds) {
    Servers::at(url).assert_round_trips(bounds, bounds);
    let mut on_table = pilotman_command(&["run", "x", "--", "true"]);
    assert!(on_table.env("PILOTMAN_BACKEND", with_option(url, "scope=lease")).status().unwrap().success());
    let bounds = Bounds { run: bounds.run + 1, job: bounds.job + 1, all: bounds.all + 1 };
    Servers::at(url).assert_round_trips(bounds, bounds);
}

/// `run`: the request for TLS, three for the SCRAM login, the setup, the lock, the check of the other kind of lock, and
/// the release. A job also raises the token sequence to the server's clock, reads its record, and writes it twice.
/// `--all` sends the other names in one or two batches.
#[test]
fn postgres_in_real_time() {
    let bounds = Bounds { run: 8, job: 12, all: 11 };
    let server = Postgres::start(&[]).unwrap();
    assert_round_trips(&server.url(), bounds);
}

#[test]
fn postgres_with_one_lock_for_both_kinds_in_real_time() {
    let bounds = Bounds { run: 7, job: 11, all: 10 };
    let server = Postgres::start(&[]).unwrap();
    let url = with_option(&server.url(), "rw=dotnet");
    Servers::at(&url).assert_round_trips(bounds, bounds);
}

/// `run`: a greeting that offers no TLS, the greeting of a second connection, the login, the setup, the lock and the
/// release. A job also creates its token, reads its record, and writes it twice.
#[test]
fn mariadb_in_real_time() {
    let bounds = Bounds { run: 6, job: 10, all: 9 };
    let server = MySql::start(Flavour::MariaDb, &[]).unwrap();
    assert_round_trips(&server.url(), bounds);
}
