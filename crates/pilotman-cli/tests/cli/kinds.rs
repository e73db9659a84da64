//! Tests that an operator finds a lock by its name alone, whatever its kind.

use std::process::{Command, Output};

use pilotman_testkit::servers::redis::Node;
use pilotman_testkit::servers::shared;
use pilotman_testkit::unique;
use serde_json::{Value, json};

use crate::common::*;

/// One name on one backend.
struct Name {
    url: String,
    name: String,
}

impl Name {
    fn on(url: impl Into<String>) -> Self {
        Self { url: url.into(), name: unique() }
    }

    fn command(&self, line: &str) -> Command {
        let mut command = pilotman_command(&Vec::from_iter(line.split_whitespace()));
        command.arg(&self.name).env("PILOTMAN_BACKEND", &self.url);
        command
    }

    fn run(&self, line: &str) -> Output {
        self.command(line).output().unwrap()
    }

    fn hold(&self, kind: &str) -> Running {
        let mut command = self.command(&format!("run {kind}"));
        command.args(["--", "sh", "-c", "echo held $PILOTMAN_OWNER; exec sleep 600"]);
        Running::start(command, "held ")
    }

    fn status(&self, kind: &str) -> Value {
        let output = self.run(&format!("status --json {kind}"));
        assert_eq!(code(&output), 0, "{output:?}");
        serde_json::from_slice(&output.stdout).unwrap()
    }

    /// Returns the holders of all kinds.
    fn holders(&self) -> Vec<Value> {
        let status = self.status("");
        assert_eq!(status.get("other_kinds_error"), None, "{}", self.url);
        let locks = [&status].into_iter().chain(status["other_kinds"].as_array().unwrap());
        locks.flat_map(|lock| lock["holders"].as_array().unwrap().clone()).collect()
    }

    #[track_caller]
    fn assert_shows(&self, primitives: &[&str]) {
        let mut shown = Vec::from_iter(self.holders().iter().map(|holder| holder["primitive"].clone()));
        // Backends list the kinds in different orders.
        shown.sort_by_key(|primitive| primitive == "permit");
        assert_eq!(shown, primitives, "{}", self.url);

        let text = out(&self.run("status"));
        let rows = text.lines().filter(|line| line.starts_with(&self.name));
        assert_eq!((rows.count(), text.contains("nobody")), (primitives.len().max(1), primitives.is_empty()), "{text}");
    }
}

fn on_default_backends(check: fn(&str)) {
    let (scratch, postgres) = (Scratch::new(), shared("postgres").unwrap());
    let nodes = [(); 3].map(|()| Node::start(&[]).unwrap());
    let hosts = nodes.each_ref().map(|node| node.url().replace("redis://", "")).join(",");
    std::fs::create_dir(scratch.path("table")).unwrap();
    for url in [
        scratch.url(),
        format!("os://?directory={}", scratch.path("table").display()),
        nodes[0].url(),
        with_option(&nodes[0].url(), "rw=dotnet"),
        format!("redlock://{hosts}?semaphores=true"),
        postgres.url().to_owned(),
        // A holder on the table learns of its loss only at its next renewal.
        with_option(postgres.url(), "scope=lease&lease=9s"),
    ] {
        check(&url);
    }
}

#[test]
fn status_shows_each_kind_in_use_once() {
    on_default_backends(check_status);
}

fn check_status(url: &str) {
    let name = Name::on(url);
    name.assert_shows(&[]);
    let _permits = [(); 2].map(|()| name.hold("--permits 3"));
    name.assert_shows(&["permit", "permit"]);

    for (kind, primitive) in [("", "mutex"), ("-x", "write"), ("-s", "read")] {
        let holder = name.hold(kind);
        name.assert_shows(&[primitive, "permit", "permit"]);
        signal(holder.wrapper_pid(), nix::sys::signal::Signal::SIGTERM);
        holder.finish();
    }
}

#[test]
fn other_kinds_change_no_field_of_the_mutex() {
    let redis = Node::start(&[]).unwrap();
    let name = Name::on(redis.url());
    let free = name.status("");
    let _holders = [name.hold("-x"), name.hold("--permits 2")];

    let mut status = name.status("");
    assert_eq!(status["other_kinds"].as_array().unwrap().len(), 2);
    status["other_kinds"] = json!([]);
    assert_eq!(status, free);
    for option in ["-x", "--permits 2", "--physical"] {
        assert_eq!(name.status(option)["other_kinds"], json!([]), "{option}");
    }
}

#[test]
fn kinds_that_share_a_key_cause_no_error() {
    let redis = Node::start(&[]).unwrap();
    for (kind, primitive) in [("", "mutex"), ("--permits 2", "permit")] {
        let name = Name::on(with_option(&redis.url(), "semaphore=dotnet"));
        let _holder = name.hold(kind);
        name.assert_shows(&[primitive]);
    }

    let name = Name::on(with_option(&redis.url(), "semaphore=dotnet"));
    redis.cli(&["HSET", &name.name, "some", "data"]).unwrap();
    assert_eq!(code(&name.run("status")), 78);
}

#[test]
fn kind_that_the_user_may_not_read_does_not_hide_the_mutex() {
    let redis = Node::start(&[]).unwrap();
    let name = Name::on(redis.url());
    let _holder = name.hold("");
    let own_key = format!("~{}", name.name);
    let keys = [&own_key, "~pilotman:*mutex*", "~pilotman:[^rs]*", "~pilotman:record:*"];
    redis.cli(&[&["ACL", "SETUSER", "few", "on", ">secret", "+@all", "&*"][..], &keys].concat()).unwrap();

    let name = Name { url: redis.url().replace("redis://", "redis://few:secret@"), ..name };
    let status = name.status("");
    assert_eq!(status["held"], true);
    assert!(status["other_kinds_error"].as_str().unwrap().contains("semaphore unknown: "), "{status}");
    assert!(out(&name.run("status")).contains("\nreader-writer lock unknown: "));
}

#[test]
#[cfg(feature = "mysql")]
fn kinds_that_the_backend_lacks_cause_no_error() {
    let server = shared("mariadb").unwrap();
    let name = Name::on(server.url());
    name.assert_shows(&[]);
    let _holder = name.hold("");
    name.assert_shows(&["mutex"]);
}
