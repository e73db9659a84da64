//! Runs the test programs, one [`Phase`] after another, and adds up their results.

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

use super::batch::{self, Batch, Phase};
use super::build::Program;
use super::interrupt::Interrupt;
use super::selection::TestsByProgram;

/// A program that runs longer than this is considered hung.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// Makes a conformance suite run one variant of each case. `pilotman_conformance` reads it.
pub(crate) const ONE_VARIANT: &str = "PILOTMAN_TEST_ONE_VARIANT";

/// The results of a run.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct Summary {
    pub(crate) passed: usize,
    pub(crate) failed: usize,
    /// The tests that the harness ignored, and those that reported a skip.
    pub(crate) ignored: usize,
    /// The number of reported skips for each reason.
    pub(super) skips: BTreeMap<String, usize>,
    /// The tests that a call has selected, each with the name of its program.
    pub(super) started: BTreeSet<String>,
    /// The programs that failed.
    pub(super) failed_programs: Vec<String>,
    /// How long each phase took, in their order.
    pub(super) times: Vec<(&'static str, Duration)>,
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
    /// Whether the tests that need real time or make load run too.
    pub(super) runs_marked_tests: bool,
    /// Whether a backend's conformance suite runs one variant of each case. The memory backend has them all.
    pub(super) runs_each_case_once: bool,
    /// The programs that run only some of their tests.
    pub(super) partial_programs: &'a TestsByProgram,
    /// Returns whether the run leaves out the marked test of this name.
    pub(super) is_left_out: &'a (dyn Fn(&str) -> bool + Sync),
    /// Returns whether a test that fails for lack of this server or program counts as skipped.
    pub(super) may_lack: &'a (dyn Fn(&str) -> bool + Sync),
    pub(super) environment: &'a [(String, OsString)],
    /// The variables that point to the shared servers. Tests that make load don't get them.
    pub(super) shared_servers: &'a [(String, OsString)],
    pub(super) interrupt: &'a Interrupt,
}

impl Settings<'_> {
    pub(super) fn runs_long_tests(&self) -> bool {
        self.arguments.contains(&"--include-ignored")
    }
}

/// Runs each program as soon as it is built, and reports each result when the program exits.
///
/// # Errors
///
/// Fails if a program can't be started, or a signal arrives.
pub(super) fn run(programs: Receiver<Program>, settings: &Settings<'_>) -> Result<Summary> {
    let start = Instant::now();
    let postponed = Mutex::new(Vec::new());
    let mut summary = in_parallel(programs.into_iter(), settings.concurrency, |program| {
        settings.interrupt.check()?;
        let all = list_tests(&program, settings).with_context(|| format!("cannot run {}", program.name))?;
        let selected = settings.partial_programs.get(&program.name).unwrap_or(&all);
        if let Some(test) = selected.difference(&all).next() {
            println!("{} has no test {test}, which a mutant names", program.name);
            return Ok(Summary::failure_of(&program.name));
        }
        let batches = batch::divide(&program, selected, settings);
        let (now, later): (Vec<_>, Vec<_>) = batches.into_iter().partition(|batch| batch.phase == Phase::Main);
        postponed.lock().expect("a worker thread panicked").extend(later);
        in_parallel(now.iter(), 1, |batch| run_batch(batch, settings))
    })?;
    summary.end_phase(Phase::Main.name(), start);

    let mut postponed = postponed.into_inner().expect("a worker thread panicked");
    postponed.sort_by_key(|batch| std::cmp::Reverse(batch.tests.len()));
    for (phase, concurrency) in [(Phase::RealTime, settings.real_time_concurrency), (Phase::Alone, 1)] {
        let batches = Vec::from_iter(postponed.iter().filter(|batch| batch.phase == phase));
        if !batches.is_empty() {
            let start = Instant::now();
            summary.add(in_parallel(batches.into_iter(), concurrency, |batch| run_batch(batch, settings))?);
            summary.end_phase(phase.name(), start);
        }
    }
    Ok(summary)
}

/// Formats the time of a phase as `.ci/run` does that of a step.
pub(super) fn time_line(name: &str, time: Duration) -> String {
    format!("{name:<24} {:3} min {:02} s", time.as_secs() / 60, time.as_secs() % 60)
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

/// Returns how many of a program's tests run at once.
fn threads(program: &Program, settings: &Settings<'_>) -> usize {
    if settings.runs_long_tests() {
        return 4;
    }
    match program.name.split_once("::") {
        // These wait for leases on servers of their own, and would end long after all others.
        Some(("pilotman-redis", "redis")) => 6,
        // These have no server, and wait for leases nearly all the time.
        Some(("pilotman-conformance" | "pilotman-store", _) | ("pilotman-session", "outside_driver")) => 8,
        _ => 4,
    }
}

/// Returns the command that starts a program, without the shared servers.
fn command(program: &Program, settings: &Settings<'_>) -> Command {
    let mut command = Command::new(&program.path);
    command.current_dir(&program.directory).envs(settings.environment.iter().cloned());
    if settings.runs_each_case_once && program.is_conformance_suite() {
        command.env(ONE_VARIANT, "1");
    }
    command
}

fn run_batch(batch: &Batch, settings: &Settings<'_>) -> Result<Summary> {
    settings.interrupt.check()?;
    let Batch { program, name, tests, log, .. } = batch;
    let shared_servers = if batch.makes_load { &[] } else { settings.shared_servers };
    let context = || format!("cannot run {}", program.name);
    let output = File::create(log).with_context(context)?;
    let start = Instant::now();
    let mut child = command(program, settings)
        .args(settings.arguments)
        .args(&batch.arguments)
        .env("RUST_TEST_THREADS", threads(program, settings).to_string())
        .envs(shared_servers.iter().cloned())
        .stdin(Stdio::null())
        .stdout(output.try_clone().with_context(context)?)
        .stderr(output)
        .spawn()
        .with_context(context)?;
    let status = settings.interrupt.wait(&mut child, Some(PROGRAM_TIMEOUT)).with_context(context)?;
    let text = String::from_utf8_lossy(&fs::read(log).with_context(context)?).into_owned();

    let mut summary = Summary::from_last_result(&text);
    summary.started = tests.iter().map(|test| program.name_of(test)).collect();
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

    let seconds = start.elapsed().as_secs();
    // Print in one write so that the output of concurrent programs doesn't interleave.
    if !has_passed {
        print!("\n--- {name}: FAILED in {seconds} s\n{text}\n--- end of {name}\n\n");
        summary.failed_programs.push(name.clone());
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
pub(super) fn list_tests(program: &Program, settings: &Settings<'_>) -> Result<BTreeSet<String>> {
    let list = command(program, settings).envs(settings.shared_servers.iter().cloned()).arg("--list").output()?;
    // An empty list would leave out the tests that need a process of their own.
    anyhow::ensure!(list.status.success(), "--list has failed: {}", String::from_utf8_lossy(&list.stderr));
    Ok(String::from_utf8_lossy(&list.stdout)
        .lines()
        .filter_map(|line| line.strip_suffix(": test"))
        .map(str::to_owned)
        .collect())
}

impl Summary {
    pub(super) fn failure_of(name: &str) -> Self {
        Self { failed: 1, failed_programs: vec![name.to_owned()], ..Self::default() }
    }

    /// Reads only the last summary line. Some tests re-run their own binary, which prints another such line.
    pub(crate) fn from_last_result(text: &str) -> Self {
        Self::from_output(text.lines().rfind(|line| line.starts_with(SUMMARY_PREFIX)).unwrap_or_default())
    }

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
        self.started.extend(other.started);
        self.failed_programs.extend(other.failed_programs);
        self.times.extend(other.times);
    }

    /// Records the time of a phase that began at `start`. Also prints it, for a run that is stopped before its end.
    pub(super) fn end_phase(&mut self, name: &'static str, start: Instant) {
        let time = start.elapsed();
        println!("{}", time_line(name, time));
        self.times.push((name, time));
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
        run_scripts_with(scripts, |settings| settings.arguments = arguments)
    }

    fn run_scripts_with(scripts: &[(&str, &str)], change: impl FnOnce(&mut Settings<'_>)) -> (Summary, String) {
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
        let mut settings = Settings {
            concurrency: 2,
            real_time_concurrency: 2,
            tests_per_call: 2,
            arguments: &[],
            runs_marked_tests: true,
            runs_each_case_once: true,
            partial_programs: &[("db::db".to_owned(), ["b", "c_in_real_time"].map(str::to_owned).into())].into(),
            shared_servers: &[("SERVER".to_owned(), "shared".into())],
            is_left_out: &|test| test.starts_with("crowd"),
            may_lack: &|name| name == "optional",
            environment: &[],
            interrupt: &interrupt,
        };
        change(&mut settings);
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
    fn default_run_starts_no_test_that_needs_real_time_or_makes_load() {
        let script = "[ $1 = --list ] && printf '%s: test\\n' a b_in_real_time c_under_load && exit\n\
                      echo \"$*\" >> calls";
        let (summary, calls) = run_scripts_with(&[("partly", script)], |settings| settings.runs_marked_tests = false);
        assert_eq!(calls, "--skip _in_real_time --skip _under_load\n");
        assert_eq!(Vec::from_iter(summary.started), ["partly a"]);
    }

    #[test]
    fn partial_program_runs_only_the_named_tests_and_must_have_them() {
        let run = |tests: &str| {
            let script = format!("[ $1 = --list ] && printf '%s: test\\n' {tests} && exit\necho \"$*\" >> calls");
            run_scripts(&[("db::db", &script)], &[])
        };
        assert_eq!(run("a b c_in_real_time d_under_load").1, "--exact b\n--exact c_in_real_time\n");
        assert_eq!(run("a renamed c_in_real_time").0.failed_programs, ["db::db"]);
    }

    #[test]
    fn test_that_is_left_out_neither_runs_nor_counts_as_started() {
        let script = "[ $1 = --list ] && printf '%s_under_load_in_real_time: test\\n' a crowd && exit\n\
                      echo \"$*\" >> calls";
        let (summary, calls) = run_scripts(&[("busy", script)], &[]);
        assert_eq!(calls, "--skip _in_real_time --skip _under_load\n--exact a_under_load_in_real_time\n");
        assert_eq!(Vec::from_iter(summary.started), ["busy a_under_load_in_real_time"]);
    }

    #[test]
    fn each_phase_that_has_tests_is_timed() {
        let script = "[ $1 = --list ] && echo a_under_load_in_real_time: test && exit\n[ $1 = --skip ] || sleep 0.2";
        let (summary, _) = run_scripts(&[("timed", script)], &[]);
        let [(first, _), (last, time)] = summary.times[..] else { panic!("{:?}", summary.times) };
        assert_eq!([first, last], [Phase::Main, Phase::Alone].map(Phase::name));
        assert!(time >= Duration::from_millis(200), "{time:?}");
        assert_eq!(time_line("build", Duration::from_secs(725)), "build                     12 min 05 s");
    }

    #[test]
    fn only_the_memory_backend_keeps_all_variants() {
        let script = format!("echo ${{{ONE_VARIANT}:-all}} >> calls");
        assert_eq!(run_scripts(&[("db::conformance", &script)], &[]).1, "1\n1\n");
        assert_eq!(run_scripts(&[("pilotman-conformance::memory", &script)], &[]).1, "all\nall\n");
    }

    #[test]
    fn large_program_runs_each_test_in_one_of_several_calls() {
        let script = "[ $1 = --list ] && printf '%s: test\\n' a b c && exit\necho \"$*\" >> calls";
        let (_, calls) = run_scripts(&[("large", script)], &[]);
        assert_eq!(calls, "--exact --skip c\n--exact --skip a --skip b\n");
    }

    #[test]
    fn latency_tests_run_after_all_others() {
        let script = "[ $1 = --list ] && printf 'a: test\\nb_in_real_time: test\\n' && exit\n\
                      echo \"$*\" >> calls; echo 'test result: ok. 1 passed; 0 failed; 0 ignored'";
        let (summary, calls) = run_scripts(&[("one", script), ("two", script), ("three", script)], &["--quiet"]);
        let (first, last) = ("--quiet --skip _in_real_time --skip _under_load\n", "--quiet --exact b_in_real_time\n");
        assert_eq!(calls, first.repeat(3) + &last.repeat(3));
        assert_eq!(summary.passed, 6);
    }

    #[test]
    fn load_has_its_own_servers_and_never_runs_beside_a_latency_test() {
        let script = "[ $1 = --list ] && printf '%s: test\\n' a_under_load_in_real_time b_in_real_time c_under_load\n\
                      [ $1 = --exact ] || exit 0\n\
                      for step in start end; do echo $step ${2%%_*} ${SERVER:-own} >> calls; sleep 0.1; done";
        let (_, calls) = run_scripts(&[("one", script), ("two", script)], &[]);
        let steps: Vec<_> = calls.lines().collect();
        assert!(steps[..4].iter().all(|step| step.ends_with("c own")), "{calls}");
        assert!(steps[4..8].iter().all(|step| step.ends_with("b shared")), "{calls}");
        assert_eq!(steps[8..], ["start a own", "end a own"].repeat(2));
    }

    #[test]
    fn simulator_runs_last_only_with_its_long_tests() {
        let script = "[ $1 = --list ] && echo a: test && exit\nbasename $0 >> calls";
        let order = |arguments: &'static [&'static str]| {
            let (_, calls) = run_scripts_with(&[("simulator", script), ("other", script)], |settings| {
                settings.concurrency = 1;
                settings.arguments = arguments;
            });
            calls
        };
        assert_eq!(order(&[]), "simulator\nother\n");
        assert_eq!(order(&["--include-ignored"]), "other\nsimulator\n");
    }

    #[test]
    fn conformance_suite_makes_its_load_on_its_own_servers() {
        let script = "[ $1 = --list ] && printf '%s: test\\n' a b_in_real_time c_in_real_time && exit\n\
                      echo $1 ${SERVER:-own} >> calls";
        let (_, calls) = run_scripts(&[("db::conformance", script)], &[]);
        assert_eq!(calls, "--skip own\n_in_real_time shared\n");
    }

    #[test]
    fn burst_of_logins_runs_once_and_last() {
        let burst = "pgbouncer::async::queue::many_names_at_once";
        let script = format!(
            "[ $1 = --list ] && printf '%s: test\\n' a {burst} z_in_real_time && exit\n\
             shift; echo $* ${{SERVER:-own}} >> calls"
        );
        let (_, calls) = run_scripts(&[("db::conformance", &script)], &["--include-ignored"]);
        let expected = [
            format!("--skip _in_real_time --skip _under_load --skip {burst} own"),
            "_in_real_time --test-threads=1 shared".to_owned(),
            format!("--exact {burst} own"),
        ];
        assert_eq!(calls.lines().collect::<Vec<_>>(), expected);
    }

    #[test]
    fn failing_binary_is_reported_and_counted() {
        let good = "[ $1 = --list ] && echo a: test && exit\n\
                    echo \"test result: ok. 1 passed; 0 failed; 0 ignored\"\n\
                    echo \"test result: ok. $1 passed; 0 failed; 0 ignored\"";
        let (summary, _) = run_scripts(&[("good", good), ("killed", "[ $1 = --list ] || kill -9 $$")], &["7"]);
        assert_eq!((summary.passed, summary.failed), (7, 1));
        assert_eq!(summary.failed_programs, ["killed"]);
    }
}
