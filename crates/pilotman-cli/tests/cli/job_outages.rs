//! Takes a real server away from a job on three machines. The command keeps its default settings, because the question
//! is whether those outlast a real restart.

use std::process::Command;
use std::time::SystemTime;

use pilotman_testkit::outage::{DurableServer, ForgetfulRedis, HangingRedis};
use pilotman_testkit::wait::{LIMIT, eventually};
use pilotman_testkit::{Process, unique};

use crate::common::*;

const WORK: &str = "echo ran >>runs; until [ -e end ]; do sleep 0.1; done";
const WAITING_FOR_BACKEND: &str = "waiting for the backend";

#[test]
fn success_is_recorded_after_a_restart_of_redis_in_real_time() {
    check_outage_as_the_work_ends(DurableServer::redis());
}

#[cfg(feature = "postgres")]
#[test]
#[ignore = "long: the server is away for 8 s"]
fn success_is_recorded_after_a_restart_of_the_table_in_real_time() {
    check_outage_as_the_work_ends(DurableServer::table());
}

#[cfg(feature = "mongodb")]
#[test]
#[ignore = "long: waits for two elections"]
fn success_is_recorded_after_an_election_of_mongodb_in_real_time() {
    check_outage_as_the_work_ends(DurableServer::mongodb());
}

fn check_outage_as_the_work_ends(mut server: DurableServer) {
    let job = DailyJob::new(server.url());
    let winner = job.start(&["--retry-failed"]);
    eventually("the work begins", || job.runs() > 0);
    let waiters = [(); 2].map(|()| job.start(&["--retry-failed", "--json"]));
    eventually("the others wait", || waiters.iter().all(|waiter| log_of(waiter).contains(r#""event":"waiting""#)));
    server.interrupt(|| job.end_work());

    let log = expect_exit(winner, &[0]);
    for waiter in waiters {
        // An outage this long may end a wait.
        expect_exit(waiter, &[0, 69]);
    }
    expect_exit(job.start(&["--retry-failed"]), &[0]);
    assert_eq!(job.runs(), 1, "work that had succeeded ran again: {log}");
    job.expect_recorded_success();
    assert!(log.contains(WAITING_FOR_BACKEND), "{log}");
}

#[test]
#[ignore = "long: the server hangs for 20 s"]
fn tick_runs_once_if_redis_hangs_after_storing_the_start_in_real_time() {
    let server = HangingRedis::start();
    let job = DailyJob::new(server.url());
    job.end_work();
    let winner = job.start(&["--skip-if-held"]);
    eventually("the server has hung and recovered", || server.has_recovered());
    for later in [(); 2].map(|()| job.start(&["--skip-if-held"])) {
        expect_exit(later, &[0]);
    }

    let log = expect_exit(winner, &[0]);
    assert_eq!(job.runs(), 1, "{log}");
    job.expect_recorded_success();
    assert!(log.contains(WAITING_FOR_BACKEND), "{log}");
}

#[test]
fn waiters_do_not_repeat_a_run_that_redis_has_forgotten_in_real_time() {
    let mut server = ForgetfulRedis::start();
    let job = DailyJob::new(server.url());
    let winner = job.start(&[]);
    eventually("the work begins", || job.runs() > 0);
    let mut waiters = [(); 2].map(|()| job.start(&[]));
    server.restart_once_watched_by(waiters.len());

    eventually("the waiters exit", || {
        assert_eq!(job.runs(), 1, "a waiter has started the run again");
        waiters.iter_mut().all(|waiter| waiter.exit_status().unwrap().is_some())
    });
    for waiter in waiters {
        let log = expect_exit(waiter, &[75]);
        assert!(log.contains("has crashed"), "{log}");
    }
    job.end_work();
    expect_exit(winner, &[76]);
}

/// The lock is lost only after the work has ended.
#[cfg(any(feature = "etcd", feature = "mysql", feature = "postgres"))]
mod late_loss {
    use pilotman_testkit::outage::LateLoss;
    use pilotman_testkit::servers::is_skipped;

    use super::*;

    #[cfg(feature = "etcd")]
    #[test]
    #[ignore = "long: the server is away for 15 s"]
    fn success_outlasts_its_lease_on_etcd_in_real_time() {
        if !is_skipped("etcd") {
            check_loss_after_the_work(LateLoss::etcd());
        }
    }

    #[cfg(feature = "postgres")]
    #[test]
    fn success_outlasts_an_unanswered_unlock_on_postgres() {
        if !is_skipped("postgres") {
            check_loss_after_the_work(LateLoss::postgres());
        }
    }

    #[cfg(feature = "mysql")]
    #[test]
    fn success_outlasts_an_unanswered_unlock_on_mysql() {
        if !is_skipped("mariadb") {
            check_loss_after_the_work(LateLoss::mariadb());
        }
    }

    fn check_loss_after_the_work(mut server: LateLoss) {
        let job = DailyJob::new(server.url());
        let winner = job.start(&["--retry-failed", "--json"]);
        eventually("the work begins", || job.runs() > 0);
        server.lose_lock_after(|| job.end_work());

        let log = expect_exit(winner, &[0]);
        let events = events(&log);
        assert!(!kinds(&events).contains(&"lost"), "{log}");
        assert!(kinds(&events).contains(&"warning"), "{log}");
        job.expect_recorded_success();

        expect_exit(job.start(&["--retry-failed"]), &[0]);
        assert_eq!(job.runs(), 1, "work that had succeeded ran again: {log}");
    }

    #[cfg(feature = "postgres")]
    #[test]
    fn plain_lock_is_lost_by_an_unanswered_unlock_on_postgres() {
        if !is_skipped("postgres") {
            check_loss_without_a_record(LateLoss::postgres());
        }
    }

    #[cfg(feature = "mysql")]
    #[test]
    fn plain_lock_is_lost_by_an_unanswered_unlock_on_mysql() {
        if !is_skipped("mariadb") {
            check_loss_without_a_record(LateLoss::mariadb());
        }
    }

    /// Without a record, nothing proves that the session lasted as long as the work.
    #[cfg(any(feature = "mysql", feature = "postgres"))]
    fn check_loss_without_a_record(mut server: LateLoss) {
        let job = DailyJob::new(server.url());
        let holder = job.start_without_schedule(&["--json"]);
        eventually("the work begins", || job.runs() > 0);
        server.lose_lock_after(|| job.end_work());

        let log = expect_exit(holder, &[76]);
        assert!(kinds(&events(&log)).contains(&"lost"), "{log}");
    }
}

/// A job whose work lasts until [`Self::end_work`].
struct DailyJob {
    scratch: Scratch,
    url: String,
    schedule: String,
}

impl DailyJob {
    fn new(url: String) -> Self {
        let hour = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() / 3600;
        // The due times are half a day away, so all calls have the same tick.
        Self { scratch: Scratch::new(), url, schedule: format!("0 {} * * * UTC", (hour + 12) % 24) }
    }

    fn pilotman(&self, arguments: &[&str]) -> Command {
        let mut command = self.scratch.pilotman(arguments);
        command.env("PILOTMAN_BACKEND", &self.url);
        command
    }

    fn start(&self, options: &[&str]) -> Process {
        self.start_without_schedule(&[&["--schedule", &self.schedule], options].concat())
    }

    fn start_without_schedule(&self, options: &[&str]) -> Process {
        let mut command = self.pilotman(&["run"]);
        command.args(options).args(["report", "--", "sh", "-c", WORK]);
        Process::spawn("pilotman", command, &self.scratch.path(&unique())).unwrap()
    }

    fn end_work(&self) {
        self.scratch.write("end", "");
    }

    fn runs(&self) -> usize {
        self.scratch.read("runs").lines().count()
    }

    #[track_caller]
    fn expect_recorded_success(&self) {
        let output = self.pilotman(&["status", "--json", "report"]).output().unwrap();
        let status: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!(status["last_run"]["succeeded"], true, "{output:?}");
        let alert = self.pilotman(&["jobs", "--check", "report"]).output().unwrap();
        assert_eq!(code(&alert), 0, "{alert:?}");
    }
}

/// Waits for an exit with one of these statuses, and returns what the command has printed.
#[track_caller]
fn expect_exit(mut command: Process, statuses: &[i32]) -> String {
    let status = command.wait_exit(LIMIT).unwrap();
    let log = log_of(&command);
    assert!(status.code().is_some_and(|code| statuses.contains(&code)), "{status}: {log}");
    log
}

fn log_of(command: &Process) -> String {
    std::fs::read_to_string(command.log()).unwrap()
}
