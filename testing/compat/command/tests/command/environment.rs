//! What the job finds: variables, arguments, input, output, and the lock itself. And what the command reads.

use std::fs;
use std::process::Command;

use crate::command::{Scratch, until, variables};

#[test]
fn the_job_finds_its_lock_in_the_environment() {
    let scratch = Scratch::new();
    let found = variables(&scratch.run(&["run", "--token", "nightly", "--", "env"]).expect(0));
    assert_eq!((found["PILOTMAN_NAME"].as_str(), found["PILOTMAN_BACKEND_KIND"].as_str()), ("nightly", "file"));
    assert!(!found["PILOTMAN_OWNER"].is_empty());
    let token: u64 = found["PILOTMAN_TOKEN"].parse().unwrap();
    let next = variables(&scratch.run(&["run", "--token", "nightly", "--", "env"]).expect(0));
    assert!(next["PILOTMAN_TOKEN"].parse::<u64>().unwrap() > token);

    let several = variables(&scratch.run(&["run", "--all", "b,a", "--", "env"]).expect(0));
    let mut names: Vec<_> = several["PILOTMAN_NAME"].split(',').collect();
    names.sort_unstable();
    assert_eq!(names, ["a", "b"]);
    assert_eq!(several["PILOTMAN_OWNER"].split(',').count(), 2);
}

#[test]
fn a_nested_job_finds_its_own_lock_on_the_same_backend() {
    let scratch = Scratch::new();
    let nested =
        "$PILOTMAN run -n outer -- true; echo $?; exec $PILOTMAN run inner -- env PILOTMAN_OUTER=$PILOTMAN_TOKEN";
    let mut command = scratch.command(&["run", "--token", "outer", "--", "sh", "-c", nested]);
    command.env("PILOTMAN", crate::command::program());
    let printed = scratch.finish(command).expect(0);
    assert!(printed.starts_with("75\n"), "the outer lock is on another backend: {printed}");
    let found = variables(&printed);
    assert_eq!(found["PILOTMAN_NAME"], "inner");
    assert_ne!(found.get("PILOTMAN_TOKEN"), Some(&found["PILOTMAN_OUTER"]), "it is the token of the outer lock");
}

#[test]
fn arguments_input_and_output_pass_through() {
    let scratch = Scratch::new();
    let arguments = ["--", "-n", "--json", "", "a b", "*", "$HOME", "--help"];
    let show = ["run", "x", "--", "sh", "-c", "for a; do printf '[%s]' \"$a\"; done", "sh"];
    let printed = scratch.run(&[&show[..], &arguments].concat()).expect(0);
    assert_eq!(printed, arguments.map(|argument| format!("[{argument}]")).concat());

    let ended = scratch.finish(scratch.script("echo in | $PILOTMAN run x -- sh -c 'cat; echo err >&2'"));
    assert_eq!((ended.stdout.as_str(), ended.stderr.as_str(), ended.status), ("in\n", "err\n", 0));
}

#[test]
fn the_lock_stays_with_what_the_job_leaves_behind_unless_closed() {
    let scratch = Scratch::new();
    let attempt = || scratch.run(&["run", "-n", "x", "--", "true"]).status;
    for (options, held) in [(&[][..], 75), (&["--close"], 0)] {
        // It also ends when a failure has removed the directory.
        let leave =
            "(while [ -e locks ] && ! [ -e end ]; do sleep 0.01; done; echo >ended) >/dev/null 2>&1 </dev/null &";
        scratch.run(&[&["run"], options, &["x", "--", "sh", "-c", leave]].concat()).expect(0);
        assert_eq!(attempt(), held, "{options:?}");
        fs::write(scratch.path("end"), "").unwrap();
        until("the end of what was left behind", || scratch.path("ended").exists());
        scratch.run(&["run", "x", "--", "rm", "end", "ended"]).expect(0);
    }
}

#[test]
fn the_default_backend_is_a_directory_of_the_user() {
    let scratch = Scratch::new();
    let name = |value: Option<&str>, home: &str| {
        let mut command = scratch.command(&["name", "x"]);
        command.env("HOME", home).env("XDG_STATE_HOME", home).env_remove("PILOTMAN_BACKEND");
        command.envs(value.map(|value| ("PILOTMAN_BACKEND", value)));
        scratch.finish(command).expect(0)
    };
    let found = name(None, "/nonexistent");
    assert_eq!(found, name(None, "/"), "jobs of cron and of a shell have different environments");
    assert_eq!(found, name(Some(""), "/"), "an empty variable names no backend for a call that takes no lock");

    let shell = |script: &str| {
        let output = Command::new("sh").args(["-c", script]).output().unwrap();
        String::from_utf8(output.stdout).unwrap().trim_end().to_owned()
    };
    // The home directory of the user database, and what stands in for it.
    let home = shell("eval echo ~$(id -un)");
    let directories =
        [format!("{home}/.local/state/pilotman/locks/"), format!("/var/tmp/pilotman-{}/", shell("id -u"))];
    assert!(directories.iter().any(|directory| found.starts_with(directory)), "{found} is not in {directories:?}");
}
