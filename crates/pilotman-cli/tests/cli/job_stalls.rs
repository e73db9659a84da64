//! Stalls the network of one machine at its first read of a job's record, on PostgreSQL with default settings.

use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use pilotman_testkit::proxy::{Proxy, Traffic, unframed};
use pilotman_testkit::servers::shared;
use pilotman_testkit::unique;
use pilotman_testkit::wait::eventually;

use crate::common::*;

fn job(url: &str, name: &str, options: &[&str]) -> Command {
    let mut command = pilotman_command(&[&["run", "--skip-if-held"], options, &[name, "--", "echo", "ran"]].concat());
    command.env("PILOTMAN_BACKEND", url).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

#[track_caller]
fn has_run(machine: Child) -> bool {
    let output = machine.wait_with_output().unwrap();
    assert_eq!(code(&output), 0, "{output:?}");
    out(&output) == "ran\n"
}

/// Starts a job, and calls `meanwhile` once its network hangs. Returns whether that job has run in the end.
fn stall(url: &str, name: &str, options: &[&str], meanwhile: impl FnOnce()) -> bool {
    let [has_stalled, is_over] = [(); 2].map(|()| Arc::new(AtomicBool::new(false)));
    let flags = (has_stalled.clone(), is_over.clone());
    let port = url.rsplit_once(':').unwrap().1.split('/').next().unwrap();
    let proxy = Proxy::rewriting(port.parse().unwrap(), unframed, move || {
        let (has_stalled, is_over) = flags.clone();
        move |traffic, _| {
            if matches!(traffic, Traffic::Request(sql) if String::from_utf8_lossy(sql).contains("select token,rev")) {
                has_stalled.store(true, Ordering::SeqCst);
            }
            if has_stalled.load(Ordering::SeqCst) {
                eventually("the stall ends", || is_over.load(Ordering::SeqCst));
            }
        }
    })
    .unwrap();

    let url = url.replace(&format!(":{port}/"), &format!(":{}/", proxy.port()));
    let machine = job(&url, name, options).spawn().unwrap();
    eventually("the job reads its record", || has_stalled.load(Ordering::SeqCst));
    meanwhile();
    is_over.store(true, Ordering::SeqCst);
    has_run(machine)
}

#[test]
fn machine_that_skips_keeps_no_other_from_running() {
    let server = shared("postgres").unwrap();
    let name = unique();
    // A short interval stands for an arrival just after the end of the long one.
    let arrive_later = || assert!(has_run(job(server.url(), &name, &["--at-least", "1ms"]).spawn().unwrap()));
    arrive_later();
    assert!(!stall(server.url(), &name, &["--at-least", "1h"], arrive_later));
}

#[test]
fn winner_whose_network_hangs_for_eight_seconds_causes_no_miss_in_real_time() {
    let server = shared("postgres").unwrap();
    let name = unique();
    let mut other = None;
    let has_winner_run = stall(server.url(), &name, &["--tick", "a"], || {
        other = Some(job(server.url(), &name, &["--tick", "a"]).spawn().unwrap());
        std::thread::sleep(Duration::from_secs(8));
    });
    assert_ne!(has_run(other.unwrap()), has_winner_run, "the tick runs once");
}
