//! Tests that an operator finds a lock by its name alone, whatever its kind, and can break one of its holds.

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

    fn ids(&self) -> Vec<String> {
        self.holders().iter().map(|holder| holder["id"].as_str().unwrap().to_owned()).collect()
    }

    fn break_hold(&self, id: &str) -> Output {
        self.run(&format!("release --force --yes --owner {id}"))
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

#[test]
fn owner_breaks_only_that_holder() {
    on_default_backends(check_owner);
}

#[test]
#[cfg(feature = "etcd")]
fn etcd_shows_each_kind_and_breaks_one_holder() {
    check_server("etcd");
}

#[test]
#[cfg(feature = "zookeeper")]
fn zookeeper_shows_each_kind_and_breaks_one_holder() {
    check_server("zookeeper");
}

#[cfg(any(feature = "etcd", feature = "zookeeper"))]
fn check_server(server: &str) {
    let Some(server) = pilotman_testkit::servers::shared_or_skip(server) else { return };
    check_status(server.url());
    check_owner(server.url());
}

fn check_owner(url: &str) {
    for (kind, other_kind) in [("--permits 3", "--permits 3"), ("-s", "-s"), ("", "--permits 1"), ("-x", "--permits 1")]
    {
        if kind == "-s" && url.starts_with("file:") {
            continue;
        }
        let name = Name::on(url);
        let mut spared = name.hold(other_kind);
        let spared_ids = name.ids();
        let broken = name.hold(kind);
        let id = name.ids().into_iter().find(|id| !spared_ids.contains(id)).unwrap();
        assert_eq!(out(&name.run("status")).matches(&format!(" ({id})")).count(), 1, "{}", name.url);

        let output = name.break_hold(&id);
        assert_eq!((code(&output), out(&output).lines().count()), (0, 1), "{} {kind}: {output:?}", name.url);
        assert_eq!(broken.finish().0.code(), Some(76), "{} {kind}", name.url);
        assert_eq!(name.ids(), spared_ids, "{} {kind}", name.url);
        assert_eq!(spared.wrapper.try_wait().unwrap(), None);

        let again = name.break_hold(&id);
        assert!(code(&again) == 75 && err(&again).contains(&spared_ids[0]), "{again:?}");
    }
}

#[test]
fn id_is_the_owner_id_where_the_backend_stores_that() {
    let (scratch, redis) = (Scratch::new(), Node::start(&[]).unwrap());
    for name in [scratch.url(), redis.url()].map(Name::on) {
        let holder = name.hold("--permits 2");
        assert_eq!(name.ids(), [&*holder.ready_text]);

        let release = |options: &str| code(&name.run(&format!("release {options} --owner {}", holder.ready_text)));
        assert_eq!([release("--yes"), release("--force"), release("--force --yes -x")], [64, 64, 75]);
        assert_eq!(release("--force --yes --permits 2"), 0);
    }
}

#[test]
fn owner_is_refused_for_a_reader_of_a_file() {
    let scratch = Scratch::new();
    let name = Name::on(scratch.url());
    // Readers in other containers may be hidden, so even the only one that shows is refused.
    let _reader = name.hold("-s");
    let ids = name.ids();
    let output = name.break_hold(&ids[0]);
    assert!(code(&output) == 78 && err(&output).contains("without the others"), "{output:?}");
    assert_eq!(name.ids(), ids);
}

#[test]
fn owner_says_that_the_whole_session_ends() {
    let server = shared("postgres").unwrap();
    let name = Name::on(server.url());
    let _holder = name.hold("");
    let output = name.break_hold(&name.ids()[0]);
    assert!(code(&output) == 0 && err(&output).contains("all other locks of that session"), "{output:?}");
}
