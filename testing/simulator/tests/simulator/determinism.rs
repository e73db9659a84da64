//! The same seed gives the same history.

use std::collections::BTreeSet;
use std::process::{Command, Output};

use pilotman_simulator::history::{Event, History};
use pilotman_simulator::{DEFAULT_SEEDS, Defect, Run};

fn traced(seed: u64) -> History {
    Run { is_traced: true, ..Run::new(seed) }.simulate().history
}

fn simulate(arguments: &[&str]) -> (Option<i32>, String) {
    let Output { status, stdout, stderr } =
        Command::new(env!("CARGO_BIN_EXE_simulate")).args(arguments).output().unwrap();
    (status.code(), String::from_utf8([stdout, stderr].concat()).unwrap())
}

/// Each hash map has its own random order, so this also finds orders that leak into a run.
#[test]
#[ignore = "long: runs its seeds twice"]
fn seed_repeats_its_history() {
    let mut lengths = BTreeSet::new();
    for seed in 0..100 {
        let (first, second) = (traced(seed), traced(seed));
        let difference = first.entries.iter().zip(&second.entries).find(|(first, second)| first != second);
        assert_eq!(difference, None, "seed {seed}");
        lengths.insert(first.entries.len());
    }
    assert!(lengths.len() > 50, "different seeds must give different histories");
}

#[test]
#[ignore = "long: runs its seeds twice"]
fn seed_repeats_its_history_in_another_process() {
    for seed in 0..20 {
        let (_, output) = simulate(&["--seed", &seed.to_string()]);
        assert!(output.starts_with(&traced(seed).to_string()), "seed {seed}");
    }
}

#[test]
#[ignore = "long: runs its seeds twice"]
fn notes_do_not_change_a_run() {
    let without_notes = |mut history: History| {
        history.entries.retain(|entry| !matches!(entry.event, Event::Note(_)));
        history
    };
    for seed in 0..20 {
        assert!(without_notes(traced(seed)) == without_notes(Run::new(seed).simulate().history), "seed {seed}");
    }
}

#[test]
fn failure_prints_a_command_that_repeats_it() {
    let mut reports =
        (0..DEFAULT_SEEDS).map(|seed| Run { defect: Some(Defect::NoRelease), ..Run::new(seed) }.simulate());
    let failure = reports.find(|report| !report.is_clean()).unwrap().to_string();
    let (_, arguments) = failure.split_once("cargo xtask simulate ").unwrap();
    let (status, output) = simulate(&arguments.split(' ').collect::<Vec<_>>());
    assert_eq!(status, Some(1));
    assert!(output.trim_end().ends_with(&failure), "{failure}");
}

#[test]
fn bad_options_are_refused() {
    for arguments in [&["--seed"][..], &["--seeds", "many"], &["--defect", "Typo"], &["--hours", "1"]] {
        let (status, output) = simulate(arguments);
        assert_eq!(status, Some(2), "{output}");
        assert!(output.contains("Usage: cargo xtask simulate"), "{output}");
    }
}
