//! Every subcommand takes its options, in their long and short forms.

use crate::command::Scratch;

/// The options that choose one of the locks that a name has.
const KIND: &[&str] = &["-s", "--shared", "-x", "--exclusive", "--permits 3", "--permits=3"];

/// The options that limit a wait.
const WAIT: &[&str] = &[
    "-n",
    "--no-wait",
    "-w 10",
    "-w10s",
    "-w 1.5s",
    "-w 500ms",
    "-w 2m",
    "--wait 1h",
    "--wait=10",
    "--timeout 10",
    "-E 3",
    "-E3",
    "--conflict-exit-code 3",
    "--conflict-exit-code=3",
];

/// The options that say how much is reported.
const VERBOSITY: &[&str] = &["-q", "--quiet", "-v", "--verbose", "--json"];

const RUN: &[&str] = &[
    "--hold-at-least 1ms",
    "--hold-at-most 1h",
    "--on-lost kill",
    "--on-lost=ignore",
    "--on-lost signal:HUP",
    "--on-lost signal:SIGHUP",
    "--on-lost signal:1",
    "--grace 1s",
    "--token",
    "--close",
    "--status-fd 2",
    "-nq",
    "-xnE3",
];

/// Runs `pilotman SUBCOMMAND OPTION REST` and `pilotman SUBCOMMAND REST` with the option behind the name.
fn assert_taken(subcommand: &str, options: &[&[&str]], name: &[&str], rest: &[&str]) {
    let scratch = Scratch::new();
    let mut refused = Vec::new();
    for option in options.iter().copied().flatten() {
        let option: Vec<&str> = option.split(' ').collect();
        for arguments in [[&option, name].concat(), [name, &option].concat()] {
            let all = [&[subcommand], &arguments[..], rest].concat();
            let ended = scratch.run(&all);
            if ended.status != 0 {
                refused.push(format!("{all:?}: {ended:?}"));
            }
        }
    }
    assert!(refused.is_empty(), "{}", refused.join("\n"));
}

#[test]
fn run_takes_its_options() {
    assert_taken("run", &[KIND, WAIT, VERBOSITY, RUN], &["x"], &["--", "true"]);
    assert_taken("run", &[&["--all a,b", "--all=a,b"]], &[], &["--", "true"]);
}

#[test]
fn run_takes_a_lease_where_holds_are_leases() {
    let scratch = Scratch::new();
    for lease in [&["--lease", "30s"][..], &["--lease=1m"]] {
        let arguments = [&["--backend", "memory://", "run"], lease, &["x", "--", "true"]].concat();
        scratch.run(&arguments).expect(0);
    }
}

#[test]
fn wait_takes_its_options() {
    assert_taken("wait", &[KIND, WAIT, VERBOSITY], &["x"], &[]);
}

#[test]
fn status_and_name_take_their_options() {
    assert_taken("status", &[KIND, &["--json"]], &["x"], &[]);
    assert_taken("name", &[KIND], &["x"], &[]);
}

#[test]
fn release_takes_its_options() {
    assert_taken("release", &[KIND, &["-y", "--yes"]], &["x"], &["--force"]);
}

#[test]
fn list_doctor_and_backends_take_their_options() {
    assert_taken("list", &[&["--held", "--json"]], &[], &[]);
    assert_taken("doctor", &[&["-q", "--quiet", "--json"]], &[], &[]);
    assert_taken("backends", &[&["--json"]], &[], &[]);
}

#[test]
fn a_name_may_stand_behind_dashes() {
    let scratch = Scratch::new();
    for subcommand in ["status", "name", "wait"] {
        assert_eq!(scratch.run(&[subcommand, "--", "x"]).expect(0), scratch.run(&[subcommand, "x"]).expect(0));
        scratch.run(&[subcommand, "--", "-x"]).expect(0);
    }
    scratch.run(&["release", "--force", "--", "-x"]).expect(0);
}

#[test]
fn the_backend_stands_before_or_behind_the_subcommand() {
    let scratch = Scratch::new();
    let url = format!("file://{}", scratch.path("other").display());
    let expected = scratch.run(&["--backend", &url, "name", "x"]).expect(0);
    assert!(expected.starts_with(scratch.path("other").to_str().unwrap()), "{expected}");
    for arguments in [["name", "--backend", &url, "x"], ["name", "x", "--backend", &url]] {
        assert_eq!(scratch.run(&arguments).expect(0), expected);
    }
    scratch.run(&["run", &format!("--backend={url}"), "x", "--", "true"]).expect(0);
    assert!(scratch.path("other").exists() && !scratch.path("locks").exists(), "the option beats PILOTMAN_BACKEND");
}
