//! Runs test programs, several at a time, and then the tests that assert a latency, one at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, File};
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::sync::mpsc::Receiver;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use pilotman_testkit::harness::parse_skip;
use pilotman_testkit::timing::REAL_TIME_SUFFIX;

use super::build::Program;
use super::interrupt::Interrupt;

/// How many tests run at once in each program.
const THREADS_PER_PROGRAM: usize = 4;

/// A program that runs longer than this is considered hung.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// The results of a run.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(super) struct Summary {
    pub(super) passed: usize,
    pub(super) failed: usize,
    /// The tests that the harness ignored, and those that reported a skip.
    pub(super) ignored: usize,
    /// The total number of tests, including those that only `--full` runs.
    pub(super) all: usize,
    /// The programs that failed.
    pub(super) failed_programs: Vec<String>,
}

/// The prefix of a test harness's summary line.
const SUMMARY_PREFIX: &str = "test result: ";

/// How the programs are run.
pub(super) struct Settings<'a> {
    /// How many programs run at once.
    pub(super) concurrency: usize,
    /// Returns the arguments for the program with this name, or `None` to leave it out.
    pub(super) arguments: &'a (dyn Fn(&str) -> Option<&'static [&'static str]> + Sync),
    pub(super) environment: &'a [(String, OsString)],
    pub(super) interrupt: &'a Interrupt,
}

/// Runs each program as soon as it is built, and reports each result when the program exits.
///
/// # Errors
///
/// Fails if a program can't be started, or a signal arrives.
pub(super) fn run(programs: Receiver<Program>, settings: &Settings<'_>) -> Result<Summary> {
    let (programs, summary) = (Mutex::new(programs), Mutex::new(Summary::default()));
    let postponed = Mutex::new(Vec::new());
    thread::scope(|scope| {
        let work = || -> Result<()> {
            loop {
                let next = programs.lock().expect("a worker thread panicked").recv();
                let Ok(program) = next else { return Ok(()) };
                settings.interrupt.check()?;
                let Some(arguments) = (settings.arguments)(&program.name) else { continue };
                let tests = list_tests(&program).with_context(|| format!("cannot run {}", program.name))?;
                // The conformance suite takes only one filter, so a run that has one already isn't split.
                let is_split = arguments.iter().all(|argument| argument.starts_with("--"))
                    && tests.iter().any(|test| test.contains(REAL_TIME_SUFFIX));
                let selection: &[&str] = if is_split { &["--skip", REAL_TIME_SUFFIX] } else { &[] };
                let result = run_one(&program, &[arguments, selection].concat(), &tests, settings)?;
                summary.lock().expect("a worker thread panicked").add(Summary { all: tests.len(), ..result });
                if is_split {
                    postponed.lock().expect("a worker thread panicked").push((program, arguments, tests));
                }
            }
        };
        let workers: Vec<_> = (0..settings.concurrency).map(|_| scope.spawn(work)).collect();
        workers.into_iter().try_for_each(|worker| worker.join().expect("a worker thread panicked"))
    })?;
    let mut summary = summary.into_inner().expect("a worker thread panicked");
    for (program, arguments, tests) in postponed.into_inner().expect("a worker thread panicked") {
        settings.interrupt.check()?;
        let program = Program { name: format!("{} in real time", program.name), ..program };
        let arguments = [arguments, &[REAL_TIME_SUFFIX, "--test-threads=1"]].concat();
        summary.add(run_one(&program, &arguments, &tests, settings)?);
    }
    Ok(summary)
}

fn run_one(
    program: &Program,
    arguments: &[&str],
    tests: &BTreeSet<String>,
    settings: &Settings<'_>,
) -> Result<Summary> {
    let context = || format!("cannot run {}", program.name);
    let log = program.path.with_extension("log");
    let output = File::create(&log).with_context(context)?;
    let start = Instant::now();
    let mut child = Command::new(&program.path)
        .args(arguments)
        .current_dir(&program.directory)
        .env("RUST_TEST_THREADS", THREADS_PER_PROGRAM.to_string())
        .envs(settings.environment.iter().cloned())
        .stdin(Stdio::null())
        .stdout(output.try_clone().with_context(context)?)
        .stderr(output)
        .spawn()
        .with_context(context)?;
    let status = settings.interrupt.wait(&mut child, Some(PROGRAM_TIMEOUT)).with_context(context)?;
    let text = String::from_utf8_lossy(&fs::read(&log).with_context(context)?).into_owned();
    // Use only the last summary line. Some tests re-run their own binary, which prints another such line.
    let summary_line = text.lines().rfind(|line| line.starts_with(SUMMARY_PREFIX)).unwrap_or_default();
    let mut summary = Summary::from_output(summary_line);
    // The harness counted these tests as passed.
    let skips: BTreeMap<_, _> = text.lines().filter_map(parse_skip).filter(|(test, _)| tests.contains(*test)).collect();
    summary.passed = summary.passed.saturating_sub(skips.len());
    summary.ignored += skips.len();
    if !status.success() {
        summary.failed_programs.push(program.name.clone());
        // A program that was killed, or failed before its first test, reports no counts.
        summary.failed = summary.failed.max(1);
    }
    let seconds = start.elapsed().as_secs();
    // Print in one write so that the output of concurrent programs doesn't interleave.
    if !status.success() {
        let name = &program.name;
        print!("\n--- {name}: FAILED in {seconds} s\n{text}\n--- end of {name}\n\n");
    } else if !tests.is_empty() {
        let skips: Vec<_> = skips.iter().map(|(test, reason)| format!("\n  skipped {test}: {reason}")).collect();
        println!("{}: ok, {} ran in {seconds} s{}", program.name, summary.passed, skips.concat());
    }
    Ok(summary)
}

/// Returns the names of a program's tests, including those that only `--full` runs.
fn list_tests(program: &Program) -> Result<BTreeSet<String>> {
    let list = Command::new(&program.path).arg("--list").current_dir(&program.directory).output()?;
    Ok(String::from_utf8_lossy(&list.stdout)
        .lines()
        .filter_map(|line| line.strip_suffix(": test"))
        .map(str::to_owned)
        .collect())
}

impl Summary {
    /// Adds up the summary lines of test harnesses: `test result: ok. 3 passed; 0 failed; 1 ignored; …`.
    fn from_output(text: &str) -> Self {
        let mut summary = Self::default();
        for line in text.lines().filter(|line| line.starts_with(SUMMARY_PREFIX)) {
            let count = |label: &str| -> usize {
                let number = |part: &str| part.trim().strip_suffix(label)?.rsplit(' ').nth(1)?.parse().ok();
                line.split(';').find_map(number).unwrap_or(0)
            };
            summary.passed += count("passed");
            summary.failed += count("failed");
            summary.ignored += count("ignored");
        }
        summary
    }

    pub(super) fn add(&mut self, other: Self) {
        self.passed += other.passed;
        self.failed += other.failed;
        self.ignored += other.ignored;
        self.all += other.all;
        self.failed_programs.extend(other.failed_programs);
    }
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn summary_lines_are_added_up() {
        let text = "test a ... ok\n\
                    test result: ok. 3 passed; 0 failed; 1 ignored; 0 measured; 0 filtered out; finished in 0.00s\n\
                    test result: FAILED. 10 passed; 2 failed; 0 ignored; 0 measured; 5 filtered out\n";
        let summary = Summary::from_output(text);
        assert_eq!((summary.passed, summary.failed, summary.ignored), (13, 2, 1));
    }

    /// Runs shell scripts as test programs. Returns the summary, and what the scripts wrote to the file `calls`.
    fn run_scripts(scripts: &[(&str, &str)], arguments: &'static [&'static str]) -> (Summary, String) {
        // A script can't be run while a process that another test has forked still has it open for writing.
        static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
        let _guard = ONE_AT_A_TIME.lock();
        let directory = tempfile::tempdir().unwrap();
        let (sender, programs) = std::sync::mpsc::channel();
        for (name, script) in scripts {
            let path = directory.path().join(name);
            fs::write(&path, format!("#!/bin/sh\n{script}\n")).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
            sender.send(Program { name: (*name).to_owned(), path, directory: directory.path().to_owned() }).unwrap();
        }
        drop(sender);
        let interrupt = Interrupt::default();
        let settings =
            Settings { concurrency: 2, arguments: &|_| Some(arguments), environment: &[], interrupt: &interrupt };
        let summary = run(programs, &settings).unwrap();
        (summary, fs::read_to_string(directory.path().join("calls")).unwrap_or_default())
    }

    #[test]
    fn reported_skip_does_not_count_as_passed() {
        let script = "[ $1 = --list ] && printf 'm::a: test\\nm::b: test\\n' && exit\n\
                      printf 'test m::b ... SKIPPED m::a: needs root\\nSKIPPED m::a: needs root\\n' >&2\n\
                      echo 'test result: ok. 2 passed; 0 failed; 0 ignored'";
        let (summary, _) = run_scripts(&[("skips", script)], &["--quiet"]);
        assert_eq!((summary.passed, summary.ignored), (1, 1));
    }

    #[test]
    fn latency_tests_run_alone_after_all_others() {
        let script = "[ $1 = --list ] && printf 'a: test\\nb_in_real_time: test\\n' && exit\n\
                      echo \"$*\" >> calls; echo 'test result: ok. 1 passed; 0 failed; 0 ignored'";
        let (summary, calls) = run_scripts(&[("one", script), ("two", script), ("three", script)], &["--quiet"]);
        let (first, last) = ("--quiet --skip _in_real_time\n", "--quiet _in_real_time --test-threads=1\n");
        assert_eq!(calls, first.repeat(3) + &last.repeat(3));
        assert_eq!((summary.passed, summary.all), (6, 6));
    }

    #[test]
    fn failing_binary_is_reported_and_counted() {
        let good = "[ $1 = --list ] && echo a: test && exit\n\
                    echo \"test result: ok. 1 passed; 0 failed; 0 ignored\"\n\
                    echo \"test result: ok. $1 passed; 0 failed; 0 ignored\"";
        let (summary, _) = run_scripts(&[("good", good), ("killed", "kill -9 $$")], &["7"]);
        assert_eq!((summary.passed, summary.failed, summary.all), (7, 1, 1));
        assert_eq!(summary.failed_programs, ["killed"]);
    }
}
