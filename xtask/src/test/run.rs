//! Runs test programs, several at a time, and then the tests that assert a latency, one at a time in each program.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, File};
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::sync::mpsc::Receiver;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use pilotman_testkit::harness::{parse_missing, parse_skip};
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
    /// The number of reported skips for each reason.
    pub(super) skips: BTreeMap<String, usize>,
    /// The programs that failed.
    pub(super) failed_programs: Vec<String>,
}

/// The prefix of a test harness's summary line.
const SUMMARY_PREFIX: &str = "test result: ";

/// How the programs are run.
pub(super) struct Settings<'a> {
    /// How many programs run at once.
    pub(super) concurrency: usize,
    /// How many tests that assert a latency run at once. They mostly wait.
    pub(super) real_time_concurrency: usize,
    /// A program with more tests runs in several calls, so that none takes as long as a hung one.
    pub(super) tests_per_call: usize,
    pub(super) arguments: &'a [&'a str],
    /// Returns whether to run the test `PROGRAM TEST`. A conformance suite must be included whole or not at all.
    pub(super) includes: &'a (dyn Fn(&str) -> bool + Sync),
    /// Returns whether a test that fails for lack of this server or program counts as skipped.
    pub(super) may_lack: &'a (dyn Fn(&str) -> bool + Sync),
    pub(super) environment: &'a [(String, OsString)],
    pub(super) interrupt: &'a Interrupt,
}

/// Runs each program as soon as it is built, and reports each result when the program exits.
///
/// # Errors
///
/// Fails if a program can't be started, or a signal arrives.
pub(super) fn run(programs: Receiver<Program>, settings: &Settings<'_>) -> Result<Summary> {
    let postponed = Mutex::new(Vec::new());
    let mut summary = in_parallel(programs.into_iter(), settings.concurrency, |program| {
        settings.interrupt.check()?;
        let all = list_tests(&program, settings).with_context(|| format!("cannot run {}", program.name))?;
        let included = all.iter().filter(|test| (settings.includes)(&format!("{} {test}", program.name)));
        let (timed, tests): (BTreeSet<_>, BTreeSet<_>) =
            included.cloned().partition(|test| test.contains(REAL_TIME_SUFFIX));
        let is_whole = timed.len() + tests.len() == all.len();
        let batch = Batch { program: program.clone(), tests: timed, others: Vec::new(), is_whole, is_real_time: true };
        postponed.lock().expect("a worker thread panicked").push(batch);
        let batch = Batch { program, tests, others: Vec::new(), is_whole, is_real_time: false };
        in_parallel(batch.split(&all, settings.tests_per_call).iter(), 1, |part| run_batch(part, settings))
    })?;
    let mut postponed = postponed.into_inner().expect("a worker thread panicked");
    postponed.sort_by_key(|batch| std::cmp::Reverse(batch.tests.len()));
    summary.add(in_parallel(postponed.iter(), settings.real_time_concurrency, |batch| run_batch(batch, settings))?);
    Ok(summary)
}

fn in_parallel<T>(
    items: impl Iterator<Item = T> + Send,
    concurrency: usize,
    run: impl Fn(T) -> Result<Summary> + Sync,
) -> Result<Summary> {
    let (items, summary) = (Mutex::new(items), Mutex::new(Summary::default()));
    let work = || -> Result<()> {
        loop {
            let Some(item) = items.lock().expect("a worker thread panicked").next() else { return Ok(()) };
            let result = run(item)?;
            summary.lock().expect("a worker thread panicked").add(result);
        }
    };
    thread::scope(|scope| {
        let workers: Vec<_> = (0..concurrency).map(|_| scope.spawn(work)).collect();
        workers.into_iter().try_for_each(|worker| worker.join().expect("a worker thread panicked"))
    })?;
    Ok(summary.into_inner().expect("a worker thread panicked"))
}

/// The tests of one call of a program.
struct Batch {
    program: Program,
    tests: BTreeSet<String>,
    /// The program's other tests, if this is a part of a batch.
    others: Vec<String>,
    /// Whether the run includes all tests of the program.
    is_whole: bool,
    is_real_time: bool,
}

impl Batch {
    fn split(self, all: &BTreeSet<String>, size: usize) -> Vec<Self> {
        if self.tests.len() <= size {
            return vec![self];
        }
        let part = |tests: &[String]| {
            let tests = tests.iter().cloned().collect();
            Self { program: self.program.clone(), others: all.difference(&tests).cloned().collect(), tests, ..self }
        };
        Vec::from_iter(self.tests.clone()).chunks(size).map(part).collect()
    }

    fn arguments(&self) -> Vec<&str> {
        // The conformance suite takes only one filter.
        let mut arguments = match (self.is_whole, self.is_real_time) {
            _ if !self.others.is_empty() => {
                ["--exact"].into_iter().chain(self.others.iter().flat_map(|test| ["--skip", test.as_str()])).collect()
            }
            (true, false) => vec!["--skip", REAL_TIME_SUFFIX],
            (true, true) => vec![REAL_TIME_SUFFIX],
            (false, _) => ["--exact"].into_iter().chain(self.tests.iter().map(String::as_str)).collect(),
        };
        arguments.extend(self.is_real_time.then_some("--test-threads=1"));
        arguments
    }
}

fn run_batch(batch: &Batch, settings: &Settings<'_>) -> Result<Summary> {
    settings.interrupt.check()?;
    let Batch { program, tests, .. } = batch;
    // A program that lists no test still runs once, because it may have crashed.
    if tests.is_empty() && (batch.is_real_time || !batch.is_whole) {
        return Ok(Summary::default());
    }
    let context = || format!("cannot run {}", program.name);
    let log = program.path.with_extension("log");
    let output = File::create(&log).with_context(context)?;
    let start = Instant::now();
    let mut child = Command::new(&program.path)
        .args(settings.arguments)
        .args(batch.arguments())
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
    let reported = text.lines().filter_map(parse_skip).filter(|(test, _)| tests.contains(*test));
    let mut skips: BTreeMap<_, _> = reported.map(|(test, reason)| (test, reason.to_owned())).collect();
    let mut lacking = lacking_tests(&text);
    lacking.retain(|test, name| tests.contains(*test) && (settings.may_lack)(name));
    // The harness counted the reported skips as passed, and the tests that lack a prerequisite as failed.
    let has_passed =
        status.success() || (status.code().is_some() && !lacking.is_empty() && summary.failed == lacking.len());
    skips.extend(lacking.iter().map(|(test, name)| (*test, format!("needs {name}"))));
    summary.passed = summary.passed.saturating_sub(skips.len() - lacking.len());
    summary.failed = summary.failed.saturating_sub(lacking.len());
    summary.ignored += skips.len();
    for reason in skips.values() {
        *summary.skips.entry(reason.clone()).or_default() += 1;
    }
    let name = format!("{}{}", program.name, if batch.is_real_time { " in real time" } else { "" });
    let seconds = start.elapsed().as_secs();
    // Print in one write so that the output of concurrent programs doesn't interleave.
    if !has_passed {
        print!("\n--- {name}: FAILED in {seconds} s\n{text}\n--- end of {name}\n\n");
        summary.failed_programs.push(name);
        // A program that was killed, or failed before its first test, reports no counts.
        summary.failed = summary.failed.max(1);
    } else if summary.passed + skips.len() > 0 {
        let skipped = if skips.is_empty() { String::new() } else { format!(", {} skipped", skips.len()) };
        println!("{name}: ok, {} ran in {seconds} s{skipped}", summary.passed);
    }
    Ok(summary)
}

/// Returns the tests that failed for lack of a server or program, each with the name of that prerequisite.
fn lacking_tests(output: &str) -> BTreeMap<&str, &str> {
    // The report of each failure starts with `---- TEST`.
    let failures = output.split("\n---- ").skip(1).filter_map(|failure| failure.split_once(' '));
    failures.filter_map(|(test, report)| Some((test, parse_missing(report)?))).collect()
}

/// Returns the names of a program's tests, including those that only `--full` runs.
fn list_tests(program: &Program, settings: &Settings<'_>) -> Result<BTreeSet<String>> {
    let mut command = Command::new(&program.path);
    let list =
        command.arg("--list").current_dir(&program.directory).envs(settings.environment.iter().cloned()).output()?;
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
        for (reason, count) in other.skips {
            *self.skips.entry(reason).or_default() += count;
        }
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
        let settings = Settings {
            concurrency: 2,
            real_time_concurrency: 2,
            tests_per_call: 2,
            arguments,
            includes: &|test| !test.contains("omitted"),
            may_lack: &|name| name == "optional",
            environment: &[],
            interrupt: &interrupt,
        };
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
        assert_eq!(summary.skips, [("needs root".to_owned(), 1)].into());
    }

    #[test]
    fn only_the_lack_of_an_optional_prerequisite_excuses_a_failure() {
        let run = |second_failure: &str| {
            let script = format!(
                "[ $1 = --list ] && printf 'a: test\\nb: test\\n' && exit\n\
                 echo '\n---- a stdout ----\nmissing prerequisite `optional`\n---- b stdout ----\n{second_failure}'\n\
                 echo 'test result: FAILED. 0 passed; 2 failed; 0 ignored'; exit 101"
            );
            let (summary, _) = run_scripts(&[("lacks", &script)], &[]);
            (summary.ignored, summary.failed, summary.failed_programs.len())
        };
        assert_eq!(run("missing prerequisite `optional`"), (2, 0, 0));
        assert_eq!(run("missing prerequisite `required`"), (1, 1, 1));
        assert_eq!(run("two holders"), (1, 1, 1));
    }

    #[test]
    fn omitted_tests_do_not_run() {
        let script = "[ $1 = --list ] && printf 'a: test\\nomitted: test\\nb_in_real_time: test\\n' && exit\n\
                      echo \"$*\" >> calls";
        let (_, calls) = run_scripts(&[("partly", script), ("omitted", script)], &[]);
        assert_eq!(calls, "--exact a\n--exact b_in_real_time --test-threads=1\n");
    }

    #[test]
    fn large_program_runs_each_test_in_one_of_several_calls() {
        let script = "[ $1 = --list ] && printf '%s: test\\n' a b c omitted && exit\necho \"$*\" >> calls";
        let (_, calls) = run_scripts(&[("large", script)], &[]);
        assert_eq!(calls, "--exact --skip c --skip omitted\n--exact --skip a --skip b --skip omitted\n");
    }

    #[test]
    fn latency_tests_run_after_all_others() {
        let script = "[ $1 = --list ] && printf 'a: test\\nb_in_real_time: test\\n' && exit\n\
                      echo \"$*\" >> calls; echo 'test result: ok. 1 passed; 0 failed; 0 ignored'";
        let (summary, calls) = run_scripts(&[("one", script), ("two", script), ("three", script)], &["--quiet"]);
        let (first, last) = ("--quiet --skip _in_real_time\n", "--quiet _in_real_time --test-threads=1\n");
        assert_eq!(calls, first.repeat(3) + &last.repeat(3));
        assert_eq!(summary.passed, 6);
    }

    #[test]
    fn failing_binary_is_reported_and_counted() {
        let good = "[ $1 = --list ] && echo a: test && exit\n\
                    echo \"test result: ok. 1 passed; 0 failed; 0 ignored\"\n\
                    echo \"test result: ok. $1 passed; 0 failed; 0 ignored\"";
        let (summary, _) = run_scripts(&[("good", good), ("killed", "kill -9 $$")], &["7"]);
        assert_eq!((summary.passed, summary.failed), (7, 1));
        assert_eq!(summary.failed_programs, ["killed"]);
    }
}
