//! Divides a program's tests into calls, so that tests that make load can't disturb the others.

use std::collections::BTreeSet;
use std::path::PathBuf;

use pilotman_testkit::timing::{LOAD_MARK, REAL_TIME_SUFFIX};

use super::build::Program;
use super::run::Settings;

/// Conformance cases that log in a hundred times at once, within the default connect timeout. That is a latency under
/// their own load. Their names can't say so, because the same case is cheap on other backends.
const LOGIN_BURSTS: [&str; 2] =
    ["pgbouncer::async::queue::many_names_at_once", "postgres-transaction::async::queue::many_names_at_once"];

/// A part of a run. Each starts when the one before has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// Tests that assert no latency. They run beside the build.
    Main,
    /// Tests that assert a latency. They mostly wait, so a few run at once.
    RealTime,
    /// Tests that assert a latency under their own load, and the long run of the simulator. Each has the machine to
    /// itself.
    Alone,
}

impl Phase {
    /// Returns what the table of times calls this phase.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Main => "tests beside the build",
            Self::RealTime => "tests in real time",
            Self::Alone => "tests that run alone",
        }
    }
}

/// The tests of one call of a program.
pub(super) struct Batch {
    pub(super) program: Program,
    /// What the output calls this batch.
    pub(super) name: String,
    pub(super) tests: BTreeSet<String>,
    /// The arguments that select the tests.
    pub(super) arguments: Vec<String>,
    pub(super) phase: Phase,
    /// Whether the call has to start its own servers.
    pub(super) makes_load: bool,
    pub(super) log: PathBuf,
}

/// Returns the calls that run each of these tests once. A test is *marked* if it needs real time or makes load.
pub(super) fn divide(program: &Program, all: &BTreeSet<String>, settings: &Settings<'_>) -> Vec<Batch> {
    let (mut marked, ordinary): (Vec<_>, Vec<_>) =
        all.iter().cloned().partition(|test| test.contains(REAL_TIME_SUFFIX) || test.contains(LOAD_MARK));
    marked.retain(|test| !(settings.is_left_out)(test));
    let (login_bursts, ordinary): (Vec<_>, Vec<_>) =
        ordinary.into_iter().partition(|test| settings.runs_marked_tests && LOGIN_BURSTS.contains(&test.as_str()));

    // Every conformance suite has cases with many locks or callers.
    let is_suite = program.is_conformance_suite();
    // The simulator's long tests keep all processors busy, which slows the servers of other tests.
    let phase = if program.name == "simulator" && settings.runs_long_tests() { Phase::Alone } else { Phase::Main };
    let batch = |tests: &[String], arguments: Vec<&str>| Batch {
        program: program.clone(),
        name: program.name.clone(),
        tests: tests.iter().cloned().collect(),
        arguments: arguments.into_iter().map(str::to_owned).collect(),
        phase,
        makes_load: is_suite,
        log: program.path.with_extension("log"),
    };

    let mut batches = Vec::new();
    if settings.partial_programs.contains_key(&program.name) {
        for tests in ordinary.chunks(settings.tests_per_call) {
            batches.push(batch(tests, ["--exact"].into_iter().chain(tests.iter().map(String::as_str)).collect()));
        }
    } else if ordinary.len() <= settings.tests_per_call {
        // A program that lists no test still runs once, because it may have crashed.
        let others = [REAL_TIME_SUFFIX, LOAD_MARK].into_iter().chain(login_bursts.iter().map(String::as_str));
        batches.push(batch(&ordinary, skipping(others)));
    } else {
        for tests in ordinary.chunks(settings.tests_per_call) {
            // The conformance suite takes only one filter, but any number of skips.
            let others = all.iter().filter(|test| !tests.contains(test)).map(String::as_str);
            batches.push(batch(tests, [vec!["--exact"], skipping(others)].concat()));
        }
    }
    for test in login_bursts {
        batches.push(Batch { phase: Phase::Alone, makes_load: true, ..single(program, test) });
    }

    if !settings.runs_marked_tests {
        return batches;
    }
    if is_suite && !marked.is_empty() && !marked.iter().any(|test| test.contains(LOAD_MARK)) {
        // Each call of a suite sets up all its backends, so these tests share one.
        batches.push(Batch {
            name: format!("{} in real time", program.name),
            phase: Phase::RealTime,
            makes_load: false,
            ..batch(&marked, vec![REAL_TIME_SUFFIX, "--test-threads=1"])
        });
    } else {
        batches.extend(marked.into_iter().map(|test| single(program, test)));
    }
    batches
}

fn skipping<'a>(names: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    names.flat_map(|name| ["--skip", name]).collect()
}

/// Returns the call that runs one test in a process of its own.
fn single(program: &Program, test: String) -> Batch {
    let makes_load = test.contains(LOAD_MARK);
    let phase = match (test.contains(REAL_TIME_SUFFIX), makes_load) {
        (false, _) => Phase::Main,
        (true, false) => Phase::RealTime,
        (true, true) => Phase::Alone,
    };
    Batch {
        program: program.clone(),
        name: program.name_of(&test),
        arguments: vec!["--exact".to_owned(), test.clone()],
        log: program.path.with_extension(format!("{}.log", test.replace("::", "-"))),
        tests: [test].into(),
        phase,
        makes_load,
    }
}
