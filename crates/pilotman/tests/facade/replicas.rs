//! Takes three replicas of a program through 30 due times on real backends, and kills them along the way. Each replica
//! is a child process: this binary, started again for the same test.
//!
//! The schedule is due in 30 consecutive seconds of each minute. The last outage covers the end of them, so the due
//! time to make up for stays the same however slowly the replicas start.

use std::fs::{self, File};
use std::future::pending;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{self, Command};
use std::time::{Duration, SystemTime};
use std::{env, thread};

use pilotman::{Locks, ScheduledRun, blocking};
use pilotman_testkit::harness::only;
use pilotman_testkit::servers::shared_or_skip;
use pilotman_testkit::wait::eventually;
use pilotman_testkit::{Process, unique};
use tempfile::TempDir;

const TEST: &str = "replicas::each_due_time_runs_once_among_replicas_that_get_killed";
/// The environment variable that makes this program a replica. Its lines are the arguments of [`replica`].
const ARGUMENTS: &str = "PILOTMAN_TEST_REPLICA";
const DUE_TIMES: u64 = 30;
/// The number of due times for which all replicas are down.
const OUTAGE: u64 = 4;

#[test]
#[ignore = "long: follows a schedule for half a minute"]
fn each_due_time_runs_once_among_replicas_that_get_killed() {
    if let Ok(arguments) = env::var(ARGUMENTS) {
        return replica(Vec::from_iter(arguments.lines()).try_into().unwrap());
    }
    let Some((redis, postgres)) = shared_or_skip("redis").zip(shared_or_skip("postgres")) else { return };
    let directory = tempfile::tempdir().unwrap();
    let backends = [
        ("files", format!("file://{}", directory.path().join("locks").display())),
        ("redis", format!("{}?lease=2s", redis.url())),
        ("postgres", postgres.url().to_owned()),
        ("table", format!("{}?scope=lease&lease=2s", postgres.url())),
    ];
    thread::scope(|scope| {
        for (backend, url) in backends {
            thread::Builder::new().name(backend.into()).spawn_scoped(scope, || check(url)).unwrap();
        }
    });
}

/// Follows the schedule until it is killed.
fn replica([style, url, name, schedule, directory]: [&str; 5]) {
    let (schedule, directory) = (schedule.parse().unwrap(), Path::new(directory));
    let report = |due, outcome| println!("{}: {outcome:?}", seconds(due));
    if style == "blocking" {
        let job = blocking::Locks::connect(url).unwrap().mutex(name).job().schedule(schedule);
        job.run_on_schedule(|run, _| thread::sleep(note_start(&run, directory)), report).unwrap();
    } else {
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            let job = Locks::connect(url).await.unwrap().mutex(name).job().schedule(schedule);
            job.run_on_schedule(pending(), |run| tokio::time::sleep(note_start(&run, directory)), report)
                .await
                .unwrap();
        });
    }
}

/// Adds the run to the ledger, and returns how long it takes. The run that takes the file `hang` doesn't end.
fn note_start(run: &ScheduledRun, directory: &Path) -> Duration {
    let hangs = fs::remove_file(directory.join("hang")).is_ok();
    let line = format!("{} {} {} {}\n", run.fence().token(), seconds(run.due()), process::id(), u8::from(hangs));
    File::options().append(true).open(directory.join("ledger")).unwrap().write_all(line.as_bytes()).unwrap();
    if hangs { Duration::from_secs(600) } else { Duration::from_millis(100) }
}

fn check(url: String) {
    let first = now() + 3;
    let last = first + DUE_TIMES - 1;
    let mut fleet = Fleet::new(url, first);
    // A slow machine gets through fewer of these rounds.
    let has_time_until = |end: u64| now() + 4 < end;

    fleet.kill_in_a_run();
    while has_time_until(first + 10) {
        fleet.kill_one_at_a_due_time();
    }
    let (newest, resumed) = fleet.kill_all_until(now() + OUTAGE);
    let after_outage = fleet.next_run_after(newest);
    assert!(after_outage.due >= resumed.min(last), "{after_outage:?} was not the latest at {resumed}");

    while has_time_until(last - OUTAGE) {
        fleet.kill_in_a_run();
        fleet.kill_one_at_a_due_time();
    }
    sleep_until(last - OUTAGE);
    let (newest, _) = fleet.kill_all_until(last);
    eventually("the run of the last due time", || fleet.runs().iter().any(|run| run.due == last));
    // Replicas that return later must find that nothing is left to do.
    fleet.kill_all_until(now());
    thread::sleep(Duration::from_secs(2));

    let runs = fleet.runs();
    assert!(runs.is_sorted_by(|a, b| a.due < b.due && a.token < b.token), "a due time ran twice or out of order");
    assert!(runs[0].due >= first, "a job without a record has made up for a due time");
    assert!(runs.iter().all(|run| run.due <= newest || run.due == last), "an earlier due time was made up for");
    let offsets: Vec<_> = runs.iter().map(|run| run.due - first).collect();
    println!("{}: {} kills, and runs at {offsets:?}", thread::current().name().unwrap(), fleet.kills);
}

/// A line of the ledger.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Run {
    token: u64,
    due: u64,
    pid: u64,
    hangs: bool,
}

struct Fleet {
    replicas: Vec<Process>,
    /// The arguments that all replicas share.
    arguments: String,
    directory: TempDir,
    kills: usize,
}

impl Fleet {
    fn new(url: String, first: u64) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let due_seconds: Vec<_> = (first..first + DUE_TIMES).map(|time| (time % 60).to_string()).collect();
        let (schedule, name) = (format!("{} * * * * *", due_seconds.join(",")), format!("replicas-{}", unique()));
        let arguments = [url, name, schedule, directory.path().display().to_string()].join("\n");
        let mut fleet = Self { replicas: Vec::new(), arguments, directory, kills: 0 };
        File::create(fleet.path("ledger")).unwrap();
        fleet.replicas = (0..3).map(|index| fleet.start(index)).collect();
        fleet
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn start(&self, index: usize) -> Process {
        let mut command = Command::new(env::current_exe().unwrap());
        let style = ["async", "blocking"][index % 2];
        command.args(only(TEST)).env(ARGUMENTS, format!("{style}\n{}", self.arguments));
        Process::spawn("a replica", command, &self.path(&unique())).unwrap()
    }

    fn kill(&mut self, index: usize) {
        assert_eq!(self.replicas[index].kill().unwrap().code(), None, "a replica has ended by itself");
        self.kills += 1;
    }

    fn restart(&mut self, index: usize) {
        self.kill(index);
        self.replicas[index] = self.start(index);
    }

    /// Kills a replica in the middle of its work, and waits until the job runs again.
    fn kill_in_a_run(&mut self) {
        let (before, mut hung) = (self.runs().iter().filter(|run| run.hangs).count(), None);
        File::create(self.path("hang")).unwrap();
        eventually("a run that hangs", || {
            hung = self.runs().into_iter().filter(|run| run.hangs).nth(before);
            hung.is_some()
        });
        let hung = hung.unwrap();
        self.restart(self.replicas.iter().position(|replica| u64::from(replica.id()) == hung.pid).unwrap());
        self.next_run_after(hung.due);
    }

    /// Kills a replica while they all compete for a due time.
    fn kill_one_at_a_due_time(&mut self) {
        sleep_until(now() + 1);
        thread::sleep(Duration::from_millis(self.kills as u64 % 5));
        self.restart(self.kills % 3);
    }

    /// Keeps all replicas down until `end`. Returns the due time of the last run before, and the time of their return.
    fn kill_all_until(&mut self, end: u64) -> (u64, u64) {
        (0..3).for_each(|index| self.kill(index));
        let newest = self.runs().last().unwrap().due;
        sleep_until(end);
        let resumed = now();
        self.replicas = (0..3).map(|index| self.start(index)).collect();
        (newest, resumed)
    }

    fn next_run_after(&self, due: u64) -> Run {
        let find = || self.runs().into_iter().find(|run| run.due > due);
        eventually("the next run", || find().is_some());
        find().unwrap()
    }

    /// Returns the runs in the order in which they got the lock.
    fn runs(&self) -> Vec<Run> {
        let parse = |line: &str| {
            let fields = Vec::from_iter(line.split(' ').map(|field| field.parse().unwrap()));
            Run { token: fields[0], due: fields[1], pid: fields[2], hangs: fields[3] == 1 }
        };
        let ledger = fs::read_to_string(self.path("ledger")).unwrap();
        let mut runs =
            Vec::from_iter(ledger.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n').map(parse)));
        runs.sort();
        runs
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        if thread::panicking() {
            let files = fs::read_dir(self.directory.path()).unwrap();
            let logs = Vec::from_iter(files.map(|file| fs::read_to_string(file.unwrap().path()).unwrap()));
            eprintln!("{}\n{}", self.arguments, logs.join("---\n"));
        }
    }
}

fn seconds(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs()
}

fn now() -> u64 {
    seconds(SystemTime::now())
}

fn sleep_until(second: u64) {
    let time = SystemTime::UNIX_EPOCH + Duration::from_secs(second);
    thread::sleep(time.duration_since(SystemTime::now()).unwrap_or_default());
}
