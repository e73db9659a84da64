//! Tests a scheduled job on a machine whose clock differs from that of its server.

use std::process::{Command, Output};

use pilotman_testkit::servers::shared;
use pilotman_testkit::unique;

use crate::common::*;

struct Fleet {
    url: String,
    name: String,
    schedule: &'static str,
}

impl Fleet {
    fn new(url: &str, schedule: &'static str) -> Self {
        Self { url: url.to_owned(), name: unique(), schedule }
    }

    /// Starts the job on a machine whose clock is off by this many days.
    fn start(&self, days: i32, options: &[&str]) -> Output {
        let mut command = Command::new("faketime");
        remove_surroundings(&mut command);
        command.args(["-m", "--exclude-monotonic", "-f", &format!("{days:+}d"), env!("CARGO_BIN_EXE_pilotman")]);
        command.args(["--backend", &self.url, "run", "--schedule", self.schedule]).args(options);
        command.args([&self.name, "echo", "ran"]).output().unwrap()
    }

    #[track_caller]
    fn expect_run(&self, days: i32, options: &[&str]) -> Output {
        let output = self.start(days, options);
        assert_eq!((code(&output), out(&output).as_str()), (0, "ran\n"), "{days} days: {output:?}");
        output
    }
}

fn assert_old_due_time_is_refused(url: &str) {
    let fleet = Fleet::new(url, "@daily UTC");
    fleet.expect_run(0, &[]);
    for options in [&[][..], &["--skip-if-held"]] {
        let refused = fleet.start(-30, options);
        assert_eq!((code(&refused), out(&refused).as_str()), (78, ""), "{refused:?}");
        assert!(err(&refused).contains("correct the clock"), "{refused:?}");
    }
    fleet.expect_run(-30, &["--force"]);
}

#[test]
fn clock_that_is_weeks_behind_runs_no_old_due_time_on_redis() {
    assert_old_due_time_is_refused(shared("redis").unwrap().url());
}

#[test]
fn clock_that_is_weeks_behind_runs_no_old_due_time_on_postgres() {
    let server = shared("postgres").unwrap();
    assert_old_due_time_is_refused(server.url());
    let separator = if server.url().contains('?') { '&' } else { '?' };
    assert_old_due_time_is_refused(&format!("{}{separator}scope=lease", server.url()));
}

#[test]
fn yearly_job_catches_up_and_a_clock_that_was_ahead_blocks_nothing() {
    let server = shared("redis").unwrap();
    let yearly = Fleet::new(server.url(), "@yearly UTC");
    yearly.expect_run(-800, &[]);
    yearly.expect_run(0, &[]);

    let daily = Fleet::new(server.url(), "@daily UTC");
    daily.expect_run(400, &[]);
    daily.expect_run(0, &[]);
}

/// To the machines, that is the same as a server whose clock is ahead.
#[test]
fn machines_whose_clocks_agree_run_whatever_the_server_shows() {
    let fleet = Fleet::new(shared("redis").unwrap().url(), "@daily UTC");
    fleet.expect_run(-30, &[]);
    fleet.expect_run(-28, &[]);
}

/// Without a server, a clock that has fallen behind looks like one that was ahead.
#[test]
fn run_after_a_step_back_on_files_gets_a_warning() {
    let scratch = Scratch::new();
    let fleet = Fleet::new(&format!("file://{}", scratch.path("locks").display()), "@daily UTC");
    fleet.expect_run(0, &[]);
    assert!(err(&fleet.expect_run(-30, &["-q"])).contains("dated in the future"));
}
