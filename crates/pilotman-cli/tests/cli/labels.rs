//! Tests `--label` and `--show-command`.

use std::process::Command;

use crate::common::*;
use pilotman_testkit::servers::shared_or_skip;

fn command_for(url: &str, arguments: &[&str]) -> Command {
    let mut command = pilotman_command(arguments);
    command.env("PILOTMAN_BACKEND", url);
    command
}

fn run(url: &str, arguments: &[&str]) -> std::process::Output {
    command_for(url, arguments).output().unwrap()
}

/// Holds the lock `name` with two labels. The second label contains `|` and `:`, which are separators in Redis values.
fn hold(url: &str, name: &str, options: &[&str]) -> Running {
    let label = ["run", "--label", "deploy=blue", "--label", "at=a:b|c"];
    let command = ["--", "sh", "-c", "echo held | cat; exec sleep 600"];
    Running::start(command_for(url, &[&label, options, &[name], &command].concat()), "held")
}

#[test]
fn labels_are_shown_beside_holder() {
    let scratch = Scratch::new();
    // Each backend has a comma-separated list of lock flags to test. An empty item selects the plain mutex.
    let mut urls = vec![(scratch.url(), ",-s,-x,--permits=2")];
    let servers = [("redis", ",-s,--permits=2"), ("redlock", ""), ("postgres", ",-s"), ("zookeeper", "")];
    let etcd = cfg!(feature = "etcd").then_some(("etcd", ",-s,--permits=2"));
    for (server, kinds) in servers.into_iter().chain(etcd) {
        urls.extend(shared_or_skip(server).map(|server| (server.url().to_owned(), kinds)));
    }
    if cfg!(all(target_os = "linux", not(pilotman_portable))) {
        urls.push(("os://".into(), ""));
    }
    let name = format!("cli-{}-labels", std::process::id());
    for (url, kinds) in urls {
        for kind in kinds.split(',') {
            let kind: Vec<&str> = kind.split_whitespace().collect();
            let holder = hold(&url, &name, &kind);
            for inspection in [vec!["status", &name], vec!["status", "--json", &name], vec!["list"]] {
                let inspection =
                    if inspection[0] == "status" { [inspection, kind.clone()].concat() } else { inspection };
                let mut shown = out(&run(&url, &inspection));
                if inspection == ["list"] {
                    // Other tests hold locks on the same server.
                    shown = shown.lines().filter(|row| row.contains(&name)).collect();
                }
                assert!(shown.contains("deploy=blue at=a:b|c"), "{url} {inspection:?}: {shown}");
                assert!(!shown.contains("sleep"), "the command stays secret: {url} {inspection:?}: {shown}");
                assert!(!shown.contains("perhaps"), "the holder is recognized as a pilotman client: {shown}");
            }
            if kind.is_empty() {
                // The query for the holders has a short timeout, which a busy machine can exceed.
                until("the labels in the conflict message", || {
                    err(&run(&url, &["run", "-n", &name, "--", "true"])).contains("deploy=blue")
                });
            }
            drop(holder);
            until("the lock is free", || {
                code(&run(&url, &[&["run", "-n", &name], &kind[..], &["true"]].concat())) == 0
            });
        }
    }
}

#[test]
fn hand_off_and_force_release_work_with_labels() {
    let server = pilotman_testkit::servers::shared("redis").unwrap();
    let (url, name) = (server.url(), format!("cli-{}-labelled", std::process::id()));
    let first = hold(url, &name, &[]);
    let second = {
        let (url, name) = (url.to_owned(), name.clone());
        std::thread::spawn(move || hold(&url, &name, &[]))
    };
    until("a waiter", || out(&run(url, &["status", "--json", &name])).contains("\"waiters\": 1"));
    signal(first.wrapper_pid(), nix::sys::signal::Signal::SIGTERM);
    let second = second.join().unwrap();
    let force_release = run(url, &["release", "--force", "--yes", &name]);
    assert!(out(&force_release).contains("deploy=blue"), "{force_release:?}");
    assert_eq!(second.finish().0.code(), Some(76), "the holder notices the loss");
}

#[test]
fn command_line_is_shown_on_request() {
    let scratch = Scratch::new();
    let arguments = ["run", "--show-command", "x", "--", "sh", "-c", "echo held; exec sleep 600 # \u{1b}[2J \u{e9}"];
    let _holder = Running::start(scratch.pilotman(&arguments), "held");
    let shown = out(&scratch.run(&["status", "x"]));
    assert!(shown.contains(r#"(sh) command="sh -c echo held; exec sleep 600 # ?[2J ?""#), "{shown}");
    let long = format!("echo held; exec sleep 600 # {}", "x".repeat(500));
    let _other = Running::start(scratch.pilotman(&["run", "--show-command", "y", "--", "sh", "-c", &long]), "held");
    assert!(out(&scratch.run(&["status", "y"])).contains("xxx...\""), "a long command line is truncated");
}

#[test]
fn bad_labels_are_refused_with_advice() {
    let scratch = Scratch::new();
    let long = format!("a={}", "x".repeat(100));
    for (labels, expected) in [
        (&["deploy"][..], "KEY=VALUE"),
        (&["=blue"], "KEY=VALUE"),
        (&["a b=c"], "letters, digits"),
        (&["a=\u{1b}[2J"], "printable ASCII"),
        (&[&long, &long], "fewer labels"),
    ] {
        let labels: Vec<&str> = labels.iter().flat_map(|label| ["--label", label]).collect();
        let refused = scratch.run(&[&["run"], &labels[..], &["x", "--", "true"]].concat());
        assert_eq!(code(&refused), 64, "{refused:?}");
        assert!(err(&refused).contains(expected) && !err(&refused).contains('\u{1b}'), "{refused:?}");
    }
}
