//! Tests that slow writes, throttling and transient errors cost no job and leave no lock.

use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use pilotman_testkit::unique;

use super::gateway::{Fault, Gateway, Server};
use crate::common::*;

fn pilotman(url: &str, arguments: &[&str]) -> Command {
    let mut command = pilotman_command(arguments);
    command.env("PILOTMAN_BACKEND", url);
    command
}

/// Asserts that a job runs once, that its success is recorded, and that its lock is free afterwards.
fn assert_job_runs(server: &Server, gateway: &Gateway, options: &[&str], case: &str) {
    let name = format!("job-{}", unique());
    let run = |url: &str, options: &[&str]| {
        pilotman(url, &["run", "--skip-if-held"]).args(options).args([&name, "--", "echo", "ran"]).output().unwrap()
    };
    let first = run(&gateway.url, &[&["--at-least", "1m"], options].concat());
    assert_eq!((code(&first), &*out(&first)), (0, "ran\n"), "{case}: {first:?}");
    let status = pilotman(&server.url(), &["status", &name]).output().unwrap();
    assert!(out(&status).contains("succeeded"), "{case}: the success isn't recorded: {first:?} {status:?}");
    assert_eq!(out(&run(&server.url(), &[])), "ran\n", "{case}: the lock isn't free: {first:?}");
}

/// Runs a job once for each of its requests and each fault.
fn break_each_request(server: &Server, faults: &[Fault]) {
    // The first use of a prefix takes more requests.
    assert!(pilotman(&server.url(), &["run", "first", "--", "true"]).output().unwrap().status.success());
    let healthy = server.gateway(|_, _| None);
    assert_job_runs(server, &healthy, &[], "no fault");
    let requests = healthy.requests.lock().unwrap().clone();
    for (broken, (line, _)) in requests.iter().enumerate() {
        for &fault in faults {
            let gateway = server.gateway(move |index, _| (index == broken).then_some(fault));
            assert_job_runs(server, &gateway, &[], &format!("{fault:?} at request {broken}, {line}"));
        }
    }
}

#[test]
fn one_bad_reply_costs_no_job_on_kubernetes_in_real_time() {
    let Some(server) = Server::kubernetes() else { return };
    break_each_request(&server, &[Fault::Refuse(429, 1), Fault::Replace(504), Fault::Close]);
}

#[test]
fn one_bad_reply_costs_no_job_on_s3_in_real_time() {
    let Some(server) = Server::minio() else { return };
    break_each_request(&server, &[Fault::Refuse(503, 0), Fault::Replace(503), Fault::Close]);
}

#[test]
fn slow_writes_cost_no_job_on_kubernetes_in_real_time() {
    let Some(server) = Server::kubernetes() else { return };
    let run = |seconds: u64, options: &[&str]| {
        let delay = Fault::Delay(Duration::from_secs(seconds));
        let gateway = server.gateway(move |_, line| (!line.starts_with("GET")).then_some(delay));
        assert_job_runs(&server, &gateway, options, &format!("writes of {seconds} s"));
    };
    std::thread::scope(|scope| {
        scope.spawn(|| run(3, &["--retry-unreachable"]));
        run(4, &[]);
    });
}

/// Unlike a job, these commands have no retries of their own.
#[test]
fn probes_and_reads_are_repeated_after_each_transient_status() {
    let commands: [&[&str]; 3] = [&["run", "-n", "x", "--", "true"], &["list"], &["wait", "x"]];
    for server in [Server::kubernetes(), Server::minio()].into_iter().flatten() {
        for status in [429, 500, 502, 503, 504] {
            for arguments in commands {
                // The first two tries fail: of the probe's read, of its write, and of the lock's read.
                let tries: &[AtomicUsize; 3] = Box::leak(Box::default());
                let gateway = server.gateway(move |_, head| {
                    let kind = if head.contains("/probe ") { usize::from(head.starts_with("PUT")) } else { 2 };
                    (tries[kind].fetch_add(1, Ordering::Relaxed) < 2).then_some(Fault::Refuse(status, 0))
                });
                let output = pilotman(&with_option(&gateway.url, "operation-timeout=10s"), arguments).output().unwrap();
                assert_eq!(code(&output), 0, "{status}, {arguments:?}: {output:?}");
            }
        }
    }
}

#[test]
fn retry_after_delays_the_retry_or_ends_the_call() {
    for server in [Server::kubernetes(), Server::minio()].into_iter().flatten() {
        let run = |seconds: u64| {
            let gateway = server.gateway(move |index, _| (index == 0).then_some(Fault::Refuse(429, seconds)));
            let url = with_option(&gateway.url, "operation-timeout=10s");
            let output = pilotman(&url, &["run", "-n", "x", "--", "true"]).output().unwrap();
            (output, gateway.requests.lock().unwrap().clone())
        };
        let (output, requests) = run(1);
        assert_eq!(code(&output), 0, "{output:?}");
        assert!(requests[1].1 - requests[0].1 >= Duration::from_secs(1), "{requests:?}");
        let (output, requests) = run(u64::MAX);
        assert!(code(&output) == 69 && err(&output).contains("429") && requests.len() == 1, "{output:?} {requests:?}");
    }
}

#[test]
fn waiter_polls_if_every_watch_is_refused_or_unanswered() {
    let Some(server) = Server::kubernetes() else { return };
    for (name, fault) in [("refused", Fault::Refuse(429, 1)), ("unanswered", Fault::Delay(Duration::MAX))] {
        let run = |url: &str, script: &str| {
            let arguments = ["run", "--skip-if-held", "-w", "20s", name, "--", "sh", "-c", script];
            pilotman(&with_option(url, "lease=10m"), &arguments)
        };
        let _holder = Running::start(run(&server.url(), "echo held; exec sleep 600"), "held");
        let gateway = server.gateway(move |_, line| line.contains("watch=").then_some(fault));
        let waiter = run(&gateway.url, "echo ran").stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        until("a watch", || gateway.requests.lock().unwrap().iter().any(|(line, _)| line.contains("watch=")));
        assert!(pilotman(&server.url(), &["release", "--force", "--yes", name]).output().unwrap().status.success());
        let output = waiter.wait_with_output().unwrap();
        assert_eq!(out(&output), "ran\n", "{name}: {output:?}");
    }
}
