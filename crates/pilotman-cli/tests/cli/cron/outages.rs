//! Takes real servers away from one instance, which keeps its default settings.

use std::thread::sleep;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use pilotman_testkit::outage::{DurableServer, LateLoss};
use pilotman_testkit::servers::is_skipped;
use pilotman_testkit::servers::redis::Node;
use pilotman_testkit::wait::eventually;
use serde_json::Value;

use super::due_times::{NOTE_TICK, expect_exact_gaps, says};
use super::{Instance, UNTIL_END, with_crontab, with_job, with_rare_job, written_pid};
use crate::common::*;

/// The seconds between two due times, in which a test has time to stop a server.
const PERIOD: usize = 2;
/// Far less than a lease or a quarantine.
const PROMPTLY: Duration = Duration::from_secs(8);

#[cfg(feature = "etcd")]
#[test]
#[ignore = "long: the server is away for 15 s"]
fn success_outlasts_its_lease_on_etcd_in_real_time() {
    if !is_skipped("etcd") {
        check_loss_after_the_work(LateLoss::etcd());
    }
}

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
    let scratch = with_rare_job("--retry-failed", UNTIL_END);
    let mut instance = Instance::start(&scratch, &server.url());
    written_pid(&scratch);
    server.lose_lock_after(|| end_work(&scratch));
    assert_eq!(instance.wait_for("ended")["code"], 0, "{}", instance.log());
    // That is longer than the pause before a second attempt.
    sleep(Duration::from_secs(2));
    instance.stop();

    let log = instance.log();
    assert_eq!(scratch.read("pid").lines().count(), 1, "work that had succeeded ran again: {log}");
    assert_eq!(recorded_state(&scratch, &server.url()), "succeeded", "{log}");
    assert!(instance.events("lost").is_empty(), "{log}");
    assert!(!instance.events("warning").is_empty(), "{log}");
}

#[test]
#[ignore = "long: the server is away for 8 s"]
fn stopping_instance_records_a_success_after_a_restart_of_redis_in_real_time() {
    let mut server = DurableServer::redis();
    let (scratch, mut instance) = stopping_during_a_run(&server.url());
    server.interrupt(|| end_work(&scratch));
    instance.expect_exit(0);

    assert_eq!(instance.wait_for("ended")["code"], 0, "{}", instance.log());
    assert_eq!(recorded_state(&scratch, &server.url()), "succeeded", "{}", instance.log());
}

#[test]
fn only_a_second_signal_ends_the_attempts_to_record_an_end_in_real_time() {
    let mut server = Node::start(&[]).unwrap();
    let (scratch, mut instance) = stopping_during_a_run(&server.url());
    server.kill().unwrap();
    end_work(&scratch);
    // The library's shutdown gives up after 4 s.
    sleep(Duration::from_secs(6));
    assert!(instance.events("ended").is_empty(), "{}", instance.log());

    let signalled = Instant::now();
    instance.stop();
    assert!(signalled.elapsed() < PROMPTLY, "{}", instance.log());
}

#[test]
#[ignore = "long: the server is away for 8 s"]
fn all_due_times_of_an_outage_are_missed_in_real_time() {
    let mut server = DurableServer::redis();
    let (scratch, mut instance) = between_two_runs(&server.url());
    server.interrupt(|| ());
    stop_after_two_more_runs(&mut instance);

    let gap = expect_exact_gaps(&instance, &scratch, PERIOD);
    assert!(gap["count"].as_u64() >= Some(2), "{}", instance.log());
    assert!(says(&gap, "the backend"), "{gap}");
    assert!(!instance.log().contains("took too long"), "{}", instance.log());
}

#[test]
fn quarantine_is_logged_in_real_time() {
    let (mut nodes, url) = quorum();
    let (_scratch, mut instance) = between_two_runs(&url);
    restart(&mut nodes[..2]);
    expect_warning_of_quarantine(&instance);
    instance.stop();
}

#[test]
fn quarantine_is_logged_even_after_a_warning_of_the_outage_in_real_time() {
    let (mut nodes, url) = quorum();
    let (_scratch, mut instance) = between_two_runs(&url);
    for node in &mut nodes[..2] {
        node.kill().unwrap();
    }
    let outage = instance.wait_for("warning");
    assert!(!says(&outage, "quarantine"), "{outage}");

    restart(&mut nodes[..2]);
    expect_warning_of_quarantine(&instance);
    instance.stop();
}

#[test]
#[ignore = "long: the quarantine lasts over a minute"]
fn due_times_of_a_quarantine_are_missed_for_that_reason_in_real_time() {
    let (mut nodes, url) = quorum();
    let (scratch, mut instance) = between_two_runs(&url);
    restart(&mut nodes[..2]);
    // The whole quarantine is longer than a wait may take.
    sleep(Duration::from_secs(45));
    stop_after_two_more_runs(&mut instance);

    assert!(!instance.log().contains("took too long"), "{}", instance.log());
    let gap = expect_exact_gaps(&instance, &scratch, PERIOD);
    assert!(says(&gap, "quarantine"), "{gap}");
}

/// Returns an instance that has got one signal, and whose job lasts until [`end_work`].
fn stopping_during_a_run(url: &str) -> (Scratch, Instance) {
    let scratch = with_job("", UNTIL_END);
    let instance = Instance::start(&scratch, url);
    written_pid(&scratch);
    instance.signal(Signal::SIGTERM);
    instance.wait_for("stopping");
    (scratch, instance)
}

fn end_work(scratch: &Scratch) {
    scratch.write("end", "");
}

pub(super) fn recorded_state(scratch: &Scratch, url: &str) -> Value {
    let output = scratch.pilotman(&["status", "--json", "job"]).env("PILOTMAN_BACKEND", url).output().unwrap();
    let mut status: Value = serde_json::from_slice(&output.stdout).unwrap();
    status["last_run"]["state"].take()
}

/// Returns an instance that has just ended a run, and whose job is due once in a [`PERIOD`].
fn between_two_runs(url: &str) -> (Scratch, Instance) {
    let scratch = with_crontab(&format!("CRON_TZ=UTC\n# pilotman: job\n*/{PERIOD} * * * * * * {NOTE_TICK}\n"));
    let instance = Instance::start(&scratch, url);
    instance.wait_for("ended");
    (scratch, instance)
}

/// The first may still belong to a due time from before a gap.
fn stop_after_two_more_runs(instance: &mut Instance) {
    let before = instance.events("ended").len();
    eventually("two more runs end", || instance.events("ended").len() >= before + 2);
    instance.stop();
}

/// Returns three nodes and their URL.
fn quorum() -> ([Node; 3], String) {
    let nodes = [(); 3].map(|()| Node::start(&[]).unwrap());
    let hosts = nodes.each_ref().map(|node| format!("127.0.0.1:{}", node.port()));
    (nodes, format!("redlock://{}", hosts.join(",")))
}

fn restart(nodes: &mut [Node]) {
    for node in nodes {
        node.restart().unwrap();
    }
}

#[track_caller]
fn expect_warning_of_quarantine(instance: &Instance) {
    let start = Instant::now();
    eventually("a warning of the quarantine", || {
        assert!(start.elapsed() < PROMPTLY, "no warning of the quarantine: {}", instance.log());
        instance.events("warning").iter().any(|warning| says(warning, "quarantine"))
    });
}
