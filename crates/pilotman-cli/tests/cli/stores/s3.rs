//! Tests the probe of S3, and what works without it.

use std::process::{Command, Stdio};

use super::gateway::{Fault, Server};
use crate::common::*;

fn pilotman(url: &str, arguments: &str) -> Command {
    let mut command = pilotman_command(&Vec::from_iter(arguments.split(' ')));
    command.env("PILOTMAN_BACKEND", with_option(url, "operation-timeout=10s")).env_remove("AWS_PROFILE");
    command
}

#[test]
fn looking_writes_nothing() {
    let Some(server) = Server::minio() else { return };
    assert!(pilotman(&server.url(), "run --at-least 1h nightly true").status().unwrap().success());
    let gateway = server.gateway(|_, head| (!head.starts_with("GET")).then_some(Fault::Refuse(403, 0)));
    for (arguments, expected) in [
        ("status nightly", "succeeded"),
        ("list", "nightly"),
        ("top --once", ""),
        ("wait nightly", ""),
        ("jobs", "nightly"),
    ] {
        let output = pilotman(&gateway.url, arguments).output().unwrap();
        assert!(code(&output) == 0 && out(&output).contains(expected), "{arguments}: {output:?}");
    }
    let requests = gateway.requests.lock().unwrap();
    assert!(requests.iter().all(|(line, _)| line.starts_with("GET")), "{requests:?}");
}

#[test]
fn server_that_refuses_quoted_etags_is_refused_before_the_job() {
    let Some(server) = Server::minio() else { return };
    let gateway = server.gateway(|_, head| head.contains("if-match: \"").then_some(Fault::Refuse(412, 0)));
    // The second time, another endpoint has just passed the probe.
    for _ in 0..2 {
        let output = pilotman(&gateway.url, "run -n job echo ran").output().unwrap();
        assert!(code(&output) == 78 && out(&output).is_empty() && err(&output).contains("ETag"), "{output:?}");
        assert!(pilotman(&server.url(), "run -n job true").status().unwrap().success());
    }
}

#[test]
fn sixty_simultaneous_starts_pass_the_probe_in_real_time() {
    let Some(server) = Server::minio() else { return };
    // The delay lets many processes read the same version.
    let delay = Fault::Delay(std::time::Duration::from_millis(500));
    let gateway =
        server.gateway(move |_, head| (head.contains("/probe ") && head.contains("if-match:")).then_some(delay));
    let start =
        |index| pilotman(&gateway.url, &format!("run -n job-{index} true")).stderr(Stdio::piped()).spawn().unwrap();
    for job in Vec::from_iter((0..60).map(start)) {
        let output = job.wait_with_output().unwrap();
        assert_eq!(code(&output), 0, "{output:?}");
    }
}

#[test]
fn ignored_profile_gets_one_warning() {
    let Some(server) = Server::minio() else { return };
    for arguments in ["run job true", "list"] {
        let output = pilotman(&server.url(), arguments).env("AWS_PROFILE", "production").output().unwrap();
        assert!(code(&output) == 0 && err(&output).matches("AWS_PROFILE is ignored").count() == 1, "{output:?}");
        assert_eq!(err(&pilotman(&server.url(), arguments).output().unwrap()), "");
    }
}
