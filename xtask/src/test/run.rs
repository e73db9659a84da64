//! Runs test programs, several at a time.

use std::ffi::OsString;
use std::fs::{self, File};
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::sync::mpsc::Receiver;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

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
    thread::scope(|scope| {
        let work = || -> Result<()> {
            loop {
                let next = programs.lock().expect("a worker thread panicked").recv();
                let Ok(program) = next else { return Ok(()) };
                settings.interrupt.check()?;
                let result = run_one(&program, settings)?;
                summary.lock().expect("a worker thread panicked").add(result);
            }
        };
        let workers: Vec<_> = (0..settings.concurrency).map(|_| scope.spawn(work)).collect();
        workers.into_iter().try_for_each(|worker| worker.join().expect("a worker thread panicked"))
    })?;
    Ok(summary.into_inner().expect("a worker thread panicked"))
}

fn run_one(program: &Program, settings: &Settings<'_>) -> Result<Summary> {
    let Some(arguments) = (settings.arguments)(&program.name) else { return Ok(Summary::default()) };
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
    let mut summary =
        Summary { all: count_tests(program).with_context(context)?, ..Summary::from_output(summary_line) };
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
    } else if summary.all > 0 {
        println!("{}: ok, {} ran in {seconds} s", program.name, summary.passed);
    }
    Ok(summary)
}

/// Counts a program's tests, including those that only `--full` runs.
fn count_tests(program: &Program) -> Result<usize> {
    let list = Command::new(&program.path).arg("--list").current_dir(&program.directory).output()?;
    Ok(String::from_utf8_lossy(&list.stdout).lines().filter(|line| line.ends_with(": test")).count())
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

    #[test]
    fn failing_binary_is_reported_and_counted() {
        let directory = tempfile::tempdir().unwrap();
        let program = |name: &str, script: &str| {
            let path = directory.path().join(name);
            fs::write(&path, format!("#!/bin/sh\n{script}\n")).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
            Program { name: name.to_owned(), path, directory: directory.path().to_owned() }
        };
        let (sender, programs) = std::sync::mpsc::channel();
        let good = "[ $1 = --list ] && echo a: test && exit\n\
                    echo \"test result: ok. 1 passed; 0 failed; 0 ignored\"\n\
                    echo \"test result: ok. $1 passed; 0 failed; 0 ignored\"";
        sender.send(program("good", good)).unwrap();
        sender.send(program("killed", "kill -9 $$")).unwrap();
        drop(sender);
        let interrupt = Interrupt::default();
        let settings =
            Settings { concurrency: 2, arguments: &|_| Some(&["7"]), environment: &[], interrupt: &interrupt };
        let summary = run(programs, &settings).unwrap();
        assert_eq!((summary.passed, summary.failed, summary.all), (7, 1, 1));
        assert_eq!(summary.failed_programs, ["killed"]);
    }
}
