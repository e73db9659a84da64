//! Runs the code of `docs/change-backend.md` beside the machines that it meets in a rolling update.

use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{fs, iter};

use examples::Error;
use pilotman::testing::TestLocks;
use tempfile::TempDir;

use crate::{blocks, path_with_pilotman, write_script};

schedule_on_both!();

const PAGE: &str = include_str!("../../../docs/change-backend.md");
/// The page's limit on the runs of one tick.
const MAX_ATTEMPTS: usize = 3;

/// Which backends a machine locks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Machine {
    Old,
    Both,
    New,
}

use Machine::{Both, New, Old};

/// The machines that can meet, in each order. The page keeps `Old` and `New` apart.
const PAIRS: [[Machine; 2]; 5] = [[Old, Both], [Both, Old], [Both, Both], [Both, New], [New, Both]];

tokio::task_local! {
    static BACKUPS: Arc<Backups>;
}

struct Backups {
    /// How many of the first attempts fail.
    failures: usize,
    ticks: Mutex<Vec<String>>,
}

async fn back_up(tick: String) -> Result<(), Error> {
    let backups = BACKUPS.get();
    let attempt = {
        let mut ticks = backups.ticks.lock().unwrap();
        ticks.push(tick);
        ticks.len()
    };
    tokio::time::sleep(Duration::from_secs(60)).await;
    if attempt > backups.failures { Ok(()) } else { Err("the disk is full".into()) }
}

/// Runs a replica for a day.
async fn serve(machine: Machine, old: &Locks, new: &Locks) {
    let shutdown = tokio::time::sleep(Duration::from_secs(24 * 3600));
    let locks = match machine {
        Old => old,
        Both => return schedule_backups(old, new, shutdown).await.unwrap(),
        New => new,
    };
    let job = locks.mutex("nightly").job().schedule("0 3 * * * UTC".parse().unwrap());
    let job = job.max_attempts(MAX_ATTEMPTS.try_into().unwrap());
    job.run_on_schedule(shutdown, |run| back_up(run.tick()), |_, _| ()).await.unwrap();
}

/// Checks how often two replicas attempt one night's backup, and that the old backend records how it has ended.
async fn assert_attempts_of_services(failures: usize, attempts: usize) {
    for pair @ [first, second] in PAIRS {
        let [old, new] = [(); 2].map(|()| Locks::from(TestLocks::with_tokio_time().locks()));
        let backups = Arc::new(Backups { failures, ticks: Mutex::default() });
        let day = futures_util::future::join(serve(first, &old, &new), serve(second, &old, &new));
        BACKUPS.scope(backups.clone(), Box::pin(day)).await;

        let expected = Vec::from_iter(iter::repeat_n("2026-01-01T03:00:00Z", attempts));
        assert_eq!(*backups.ticks.lock().unwrap(), expected, "{pair:?}");
        let last = old.mutex("nightly").job().last_run().await.unwrap().unwrap();
        assert_eq!(last.succeeded, Some(attempts > failures), "{pair:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn services_run_a_tick_once() {
    assert_attempts_of_services(0, 1).await;
}

#[tokio::test(start_paused = true)]
async fn services_repeat_a_failed_first_attempt() {
    assert_attempts_of_services(1, 2).await;
}

#[tokio::test(start_paused = true)]
async fn services_give_up_together_and_record_no_success() {
    assert_attempts_of_services(usize::MAX, MAX_ATTEMPTS).await;
}

/// A directory with both backends, in which the page's commands run.
struct Site {
    directory: TempDir,
    /// Half a day away, so that the tick doesn't change during a test.
    due_hour: u64,
}

impl Site {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        write_script(&directory.path().join("backup.sh"), "echo \"$PILOTMAN_TICK\" >>log\nexit \"$STATUS\"");
        let hours = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() / 3600;
        Self { directory, due_hour: (hours + 12) % 24 }
    }

    /// Starts the machine's line, with a backup that exits with `status`. Returns the line's exit status.
    fn start(&self, machine: Machine, status: i32) -> i32 {
        let mut blocks = blocks::blocks(PAGE);
        blocks.retain(|block| block.is("sh"));
        let [both, _check, switched] = &blocks[..] else { panic!("the page should have three scripts") };
        let (exports, both) = both.code.split_once('\n').unwrap();
        let line = match machine {
            Old => &switched.code.replace("$new", "$old"),
            Both => both,
            New => &switched.code,
        };
        let script = format!("{exports}\n{line}").replace("'0 3 ", &format!("'0 {} ", self.due_hour));

        let directory = self.directory.path();
        let mut shell = Command::new("sh");
        shell.args(["-euc", &script]).current_dir(directory).env("PATH", path_with_pilotman());
        shell.env("DATABASE_URL", format!("file://{}/new-locks", directory.display()));
        let output = shell.env("STATUS", status.to_string()).output().unwrap();
        eprint!("{machine:?}: {}\n{}", output.status, String::from_utf8_lossy(&output.stderr));
        output.status.code().unwrap()
    }

    /// Returns how often the backup has run, which must always have been for the same tick.
    fn attempts(&self) -> usize {
        let log = fs::read_to_string(self.directory.path().join("log")).unwrap();
        assert!(log.lines().all(|tick| !tick.is_empty() && log.starts_with(tick)), "{log}");
        log.lines().count()
    }
}

#[test]
fn commands_run_a_tick_once() {
    for pair in PAIRS {
        let site = Site::new();
        assert_eq!((pair.map(|machine| site.start(machine, 0)), site.attempts()), ([0, 0], 1), "{pair:?}");
    }
}

#[test]
fn commands_repeat_a_failed_first_attempt() {
    for pair @ [first, second] in PAIRS {
        let site = Site::new();
        let statuses = [site.start(first, 3), site.start(second, 0), site.start(first, 0)];
        assert_eq!((statuses, site.attempts()), ([3, 0, 0], 2), "{pair:?}");
    }
}

#[test]
fn commands_give_up_together_and_report_no_success() {
    for pair @ [first, second] in PAIRS {
        let site = Site::new();
        for _ in 0..MAX_ATTEMPTS {
            assert_eq!(site.start(first, 3), 3, "{pair:?}");
        }
        assert_eq!((site.start(second, 0), site.attempts()), (75, MAX_ATTEMPTS), "{pair:?}");
    }
}
