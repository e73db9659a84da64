//! Tests the probe of S3, and what works without it.

use std::process::{Command, Stdio};

use pilotman_testkit::servers::minio;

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
    let url = server.url();
    let (without_key, _) = url.split_once("&access-key-id").unwrap();
    for arguments in ["run job true", "list", "doctor"] {
        for (url, profile, warnings) in [(without_key, "production", 1), (without_key, "", 0), (&url, "production", 0)]
        {
            let variables = [
                ("AWS_ACCESS_KEY_ID", minio::KEY_ID),
                ("AWS_SECRET_ACCESS_KEY", minio::SECRET),
                ("AWS_SESSION_TOKEN", ""),
                ("AWS_PROFILE", profile),
            ];
            let output = pilotman(url, arguments).envs(variables).output().unwrap();
            let text = out(&output) + &err(&output);
            assert_eq!((code(&output), text.matches("AWS_PROFILE is ignored").count()), (0, warnings), "{text}");
        }
    }
}
