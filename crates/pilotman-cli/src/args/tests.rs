//! Tests the parsing of command lines.

mod manual;

use super::*;

#[test]
fn definition_is_valid() {
    Cli::command().debug_assert();
}

fn run(line: &[&str]) -> Result<Run, clap::Error> {
    let line = ["pilotman", "run"].iter().chain(line);
    match Cli::read(line)?.command {
        Command::Run(run) => Ok(*run),
        other => panic!("{other:?}"),
    }
}

#[test]
fn arguments_after_dashes_belong_to_job() {
    let run = run(&["-w", "2m", "x", "--", "prog", "-n", "--", "--json", ""]).unwrap();
    assert_eq!(run.command, ["prog", "-n", "--", "--json", ""]);
    assert_eq!(run.wait_options.wait, Some(Duration::from_secs(120)));
    assert!(!run.wait_options.no_wait && !run.verbosity.json);
}

#[test]
fn timeout_limits_the_wait_and_not_the_job() {
    let run = run(&["--timeout", "2m", "x", "prog"]).unwrap();
    assert_eq!((run.wait_options.wait, run.hold_at_most), (Some(Duration::from_secs(120)), None));
    for line in ["pilotman wait --timeout 5 x", "pilotman acquire --for 1h --timeout=5 x"] {
        assert!(Cli::read(line.split(' ')).is_ok(), "{line}");
    }
}

#[test]
fn flags_that_contradict_each_other_are_refused() {
    for line in [
        &["-n", "-w", "1", "x"][..],
        &["-s", "-x", "x"],
        &["-s", "--permits", "2", "x"],
        &["-x", "--permits", "2", "x"],
        &["--all", "a,b", "x"],
        &["--all", "a,b", "-s"],
        &["--all", "a,b", "--physical"],
        &["--all", "a,b", "--permits", "2"],
        &["-q", "-v", "x"],
        &["--permits", "0", "x"],
        &["--permits", "-1", "x"],
        &["--grace", "soon", "x"],
        &["--on-lost", "weep", "x"],
        &["-E", "256", "x"],
        &["--status-fd", "0", "x"],
        &["--skip-if-held", "-E", "3", "x"],
        &["--at-least", "5m", "-s", "x"],
        &["--retry-failed", "x"],
        &["--tick", "a b", "x"],
        &["--tick", "", "x"],
        &["--tick", "a", "-x", "x"],
        &["--tick", "a", "--once-per", "day", "x"],
        &["--once-per", "day", "--all", "a,b"],
        &[],
    ] {
        let line: Vec<_> = line.iter().copied().chain(["--", "true"]).collect();
        assert!(run(&line).is_err(), "{line:?} was accepted");
    }
    assert!(run(&["x", "--"]).is_err() && run(&["x"]).is_err(), "a command is needed");
}

#[test]
fn dashes_are_optional_after_a_name() {
    for line in [&["-n", "x", "prog", "-n", "--", "-v"][..], &["x", "-n", "prog", "-n", "--", "-v"]] {
        let run = run(line).unwrap();
        assert_eq!((run.name.unwrap(), run.wait_options.no_wait, run.verbosity.verbose), ("x".into(), true, false));
        assert_eq!(run.command, ["prog", "-n", "--", "-v"]);
    }
    let all = run(&["--all", "a,b", "-n", "--", "prog", "-v"]).unwrap();
    assert_eq!((all.name, all.command), (None, vec!["prog".into(), "-v".into()]));
    for line in [&["--all", "a,b", "prog"][..], &["--all", "a,b", "x", "--", "prog"], &["--all", "a,b"], &["x"]] {
        assert!(run(line).is_err(), "{line:?} was accepted");
    }
}
