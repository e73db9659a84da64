//! Kills processes while they hold, wait, acquire and release. Checks that no two holders overlap, no waiter hangs, and
//! no permit is lost.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use pilotman_core::blocking::Locks;
use pilotman_os::{OsBackend, OsOptions};

/// A limit for steps that take a millisecond on an idle machine.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Wine starts processes slowly.
const KILLS: u32 = if cfg!(windows) { 25 } else { 120 };
const WORKERS: usize = 4;
// The environment variables that a worker process receives.
const WORKER_NUMBER: &str = "PILOTMAN_OS_TEST_ROLE";
const DIRECTORY: &str = "PILOTMAN_OS_TEST_DIRECTORY";
const RUN: &str = "PILOTMAN_OS_TEST_LIFE";

fn locks(directory: &Path) -> Locks {
    #[cfg(target_os = "linux")]
    let options = OsOptions::new().directory(directory);
    #[cfg(windows)]
    let options = {
        let _ = directory;
        OsOptions::new()
    };
    let backend = OsBackend::new(options).unwrap();
    Locks::from(pilotman_core::Locks::builder_shared(Arc::new(backend)).build())
}

/// Returns a name that no other test uses: on Windows, all tests share a namespace.
fn name(directory: &Path) -> String {
    format!("kill-{}", directory.file_name().unwrap().to_str().unwrap())
}

/// A file-backed array of `u64` values, shared by the processes of a test.
struct Board(File);

// Offsets into the board. Each start of a worker process is a new *run*, with a unique number.

/// For each worker, `run << 2 | role` while it holds the lock, and 0 otherwise.
const HOLDING: usize = 0;
/// For each worker, the number of its last run that was killed.
const KILLED: usize = WORKERS;
/// For each worker, its number of completed holds.
const TURNS: usize = 2 * WORKERS;
/// The last exclusive holder, as `run << 8 | worker number`.
const LAST: usize = 3 * WORKERS;
/// How often holds have overlapped.
const OVERLAPS: usize = 3 * WORKERS + 1;

impl Board {
    fn open(directory: &Path) -> Self {
        let file = File::options().read(true).write(true).create(true).truncate(false).open(directory.join("board"));
        let board = Self(file.unwrap());
        board.0.set_len(1024).unwrap();
        board
    }

    fn get(&self, at: usize) -> u64 {
        let mut bytes = [0; 8];
        #[cfg(unix)]
        std::os::unix::fs::FileExt::read_exact_at(&self.0, &mut bytes, at as u64 * 8).unwrap();
        #[cfg(windows)]
        assert_eq!(std::os::windows::fs::FileExt::seek_read(&self.0, &mut bytes, at as u64 * 8).unwrap(), 8);
        u64::from_le_bytes(bytes)
    }

    fn set(&self, at: usize, value: u64) {
        let bytes = value.to_le_bytes();
        #[cfg(unix)]
        std::os::unix::fs::FileExt::write_all_at(&self.0, &bytes, at as u64 * 8).unwrap();
        #[cfg(windows)]
        assert_eq!(std::os::windows::fs::FileExt::seek_write(&self.0, &bytes, at as u64 * 8).unwrap(), 8);
    }

    /// Returns a consistent snapshot of the roles of the live workers that hold the lock. It is empty if the board
    /// changed while it was being read.
    fn holders(&self) -> Vec<u64> {
        // Read `TURNS` first: a worker that released and acquired again between the snapshots has a higher count.
        let snapshot = || {
            [TURNS, HOLDING, KILLED].map(|kind| (0..WORKERS).map(|worker| self.get(kind + worker)).collect::<Vec<_>>())
        };
        let (first, second) = (snapshot(), snapshot());
        if first != second {
            return Vec::new();
        }
        let [_, holding, killed] = first;
        let living =
            holding.into_iter().zip(killed).filter(|(entry, killed_run)| *entry != 0 && *entry >> 2 > *killed_run);
        living.map(|(entry, _)| entry & 3).collect()
    }

    /// Returns whether the current holders may hold the lock together.
    fn is_allowed(&self, limit: usize) -> bool {
        let holders = self.holders();
        holders.len() <= if holders.contains(&EXCLUSIVE) { 1 } else { limit }
    }

    /// Returns whether a worker was killed in this run, or is about to be.
    fn is_killed(&self, number: usize, run: u64) -> bool {
        number < WORKERS && self.get(KILLED + number) >= run
    }

    /// Counts an overlap. On Windows, a killed process can run for a moment after its locks are handed off, so an
    /// overlap with such a process doesn't count. On Linux every overlap counts, because a lock is handed off only
    /// after all threads have stopped.
    fn report_overlap(&self, involved: &[(usize, u64)]) {
        if !(cfg!(windows) && involved.iter().any(|(number, run)| self.is_killed(*number, *run))) {
            self.set(OVERLAPS, self.get(OVERLAPS) + 1);
        }
    }
}

/// The roles of a worker that holds the lock.
const EXCLUSIVE: u64 = 1;
const SHARED: u64 = 2;

struct Worker {
    child: Child,
    number: usize,
    run: u64,
}

impl Worker {
    fn start(test: &str, directory: &Path, number: usize) -> Self {
        static RUNS: AtomicU64 = AtomicU64::new(1);
        let run = RUNS.fetch_add(1, Ordering::Relaxed);
        let child = Command::new(std::env::current_exe().unwrap())
            .args([test, "--exact", "--nocapture", "--test-threads=1"])
            .env(WORKER_NUMBER, number.to_string())
            .env(RUN, run.to_string())
            .env(DIRECTORY, directory)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        Self { child, number, run }
    }

    fn kill(&mut self, board: &Board) {
        board.set(KILLED + self.number, self.run);
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        // The child may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns the worker's number and the test directory, or `None` in the parent process.
fn worker_args() -> Option<(usize, PathBuf)> {
    let number = std::env::var(WORKER_NUMBER).ok()?.parse().unwrap();
    Some((number, std::env::var_os(DIRECTORY).unwrap().into()))
}

/// Returns this worker process's run number, which is unique within the test.
fn run_number() -> u64 {
    std::env::var(RUN).unwrap().parse().unwrap()
}

/// A weak random source.
struct Random(u64);

impl Random {
    fn new() -> Self {
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap();
        Self(now.as_nanos() as u64 | 1)
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % bound
    }
}

/// Simulates a critical section and checks for other holders. An exclusive holder keeps writing its id, so that the
/// next holder notices a predecessor that is still running. `limit` is the maximum number of shared holders.
fn hold(board: &Board, number: usize, role: u64, limit: usize, random: &mut Random) {
    let run = run_number();
    let me = run << 8 | number as u64;
    board.set(HOLDING + number, run << 2 | role);
    if role == EXCLUSIVE {
        board.set(LAST, me);
    }
    let mut last = board.get(LAST);
    for _ in 0..random.below(60) {
        // Only an exclusive holder writes `LAST`, so a change means that holds overlapped.
        let found = board.get(LAST);
        if found != last {
            board.report_overlap(&[(number, run), ((found & 0xff) as usize, found >> 8)]);
            last = found;
        }
        if role == EXCLUSIVE {
            board.set(LAST, me);
            last = me;
        }
        if random.below(4) == 0 && !board.is_allowed(limit) {
            board.report_overlap(&[(number, run)]);
        }
    }
    board.set(HOLDING + number, 0);
    board.set(TURNS + number, board.get(TURNS + number) + 1);
}

/// Kills workers at random, and checks after each kill that the others continue.
fn kill_at_random(test: &str, directory: &Path) {
    let board = Board::open(directory);
    let mut random = Random::new();
    let mut workers: Vec<_> = (0..WORKERS).map(|number| Worker::start(test, directory, number)).collect();
    let turns = || (0..WORKERS).map(|worker| board.get(TURNS + worker)).sum::<u64>();
    let mut longest = Duration::ZERO;
    for round in 0..KILLS {
        std::thread::sleep(Duration::from_micros(1000 + random.below(4000)));
        let victim = random.below(WORKERS as u64) as usize;
        workers[victim].kill(&board);
        let (before, start) = (turns(), Instant::now());
        while turns() < before + 2 {
            assert!(start.elapsed() < TIMEOUT, "no worker continues after kill {round}");
            std::thread::sleep(Duration::from_micros(200));
        }
        longest = longest.max(start.elapsed());
        assert_eq!(board.get(OVERLAPS), 0, "holders overlapped before kill {round}");
        workers[victim] = Worker::start(test, directory, victim);
    }
    for worker in &mut workers {
        worker.kill(&board);
    }
    println!("{test}: {KILLS} kills, {} turns, two turns after a kill within {longest:?}", turns());
}

#[test]
fn mutex_survives_kills() {
    if let Some((number, directory)) = worker_args() {
        let (board, mut random) = (Board::open(&directory), Random::new());
        let mutex = locks(&directory).mutex(name(&directory));
        loop {
            let guard = mutex.acquire().unwrap();
            hold(&board, number, EXCLUSIVE, 1, &mut random);
            guard.release().unwrap();
        }
    }
    let directory = tempfile::tempdir().unwrap();
    kill_at_random("kill::mutex_survives_kills", directory.path());
    assert!(locks(directory.path()).mutex(name(directory.path())).try_acquire_for(TIMEOUT).unwrap().is_some());
}

#[cfg(target_os = "linux")]
#[test]
fn rw_lock_survives_kills() {
    if let Some((number, directory)) = worker_args() {
        let (board, mut random) = (Board::open(&directory), Random::new());
        let lock = locks(&directory).rw_lock(name(&directory));
        loop {
            if random.below(3) == 0 {
                let guard = lock.write().unwrap();
                hold(&board, number, EXCLUSIVE, WORKERS, &mut random);
                guard.release().unwrap();
            } else {
                let guard = lock.read().unwrap();
                hold(&board, number, SHARED, WORKERS, &mut random);
                guard.release().unwrap();
            }
        }
    }
    let directory = tempfile::tempdir().unwrap();
    kill_at_random("kill::rw_lock_survives_kills", directory.path());
    assert!(locks(directory.path()).rw_lock(name(directory.path())).try_write_for(TIMEOUT).unwrap().is_some());
}

#[test]
fn semaphore_survives_kills() {
    const PERMITS: u32 = 2;
    if let Some((number, directory)) = worker_args() {
        let (board, mut random) = (Board::open(&directory), Random::new());
        let semaphore = locks(&directory).semaphore(name(&directory), PERMITS);
        loop {
            let guard = semaphore.acquire().unwrap();
            hold(&board, number, SHARED, PERMITS as usize, &mut random);
            guard.release().unwrap();
        }
    }
    let directory = tempfile::tempdir().unwrap();
    kill_at_random("kill::semaphore_survives_kills", directory.path());
    let locks = locks(directory.path());
    let semaphore = locks.semaphore(name(directory.path()), PERMITS);
    let all: Vec<_> =
        (0..PERMITS).map(|_| semaphore.try_acquire_for(TIMEOUT).unwrap().expect("a permit was lost")).collect();
    assert!(semaphore.try_acquire().unwrap().is_none(), "a permit was added");
    drop(all);
    locks.close();
}

/// With `flock`, a forked child keeps the lock after its parent dies. With this backend, the lock must become free.
#[cfg(target_os = "linux")]
#[test]
fn surviving_forked_child_keeps_no_lock() {
    if let Some((_, directory)) = worker_args() {
        let guard = locks(&directory).mutex(name(&directory)).acquire().unwrap();
        // SAFETY: the child only makes system calls.
        #[allow(unsafe_code)]
        let child = unsafe { libc::fork() };
        if child == 0 {
            std::thread::sleep(TIMEOUT * 4);
            // SAFETY: ends the child at once, without the exit handlers of the parent.
            #[allow(unsafe_code)]
            unsafe {
                libc::_exit(0)
            }
        }
        std::fs::write(directory.join("writing"), child.to_string()).unwrap();
        std::fs::rename(directory.join("writing"), directory.join("child")).unwrap();
        std::thread::sleep(TIMEOUT * 2);
        drop(guard);
    }
    let directory = tempfile::tempdir().unwrap();
    let mut holder = Worker::start("kill::surviving_forked_child_keeps_no_lock", directory.path(), 0);
    let start = Instant::now();
    let child = loop {
        let child = std::fs::read_to_string(directory.path().join("child")).unwrap_or_default();
        if !child.is_empty() {
            break child;
        }
        assert!(start.elapsed() < TIMEOUT);
        std::thread::sleep(Duration::from_millis(5));
    };
    let locks = locks(directory.path());
    assert!(locks.mutex(name(directory.path())).try_acquire().unwrap().is_none());
    holder.child.kill().unwrap();
    holder.child.wait().unwrap();
    let guard = locks.mutex(name(directory.path())).try_acquire_for(TIMEOUT).unwrap();
    assert!(guard.is_some());
    assert!(Path::new(&format!("/proc/{child}")).exists(), "the forked child should still be running");
    let child = rustix::process::Pid::from_raw(child.parse().unwrap()).unwrap();
    rustix::process::kill_process(child, rustix::process::Signal::KILL).unwrap();
}

/// The kernel can report a process as dead while some of its threads still run. The lock must not be handed off yet.
#[cfg(target_os = "linux")]
#[test]
fn lock_passes_on_only_after_all_threads_have_stopped() {
    const THREADS: usize = 8;
    const ROUNDS: usize = 15;
    if let Some((_, directory)) = worker_args() {
        let guard = locks(&directory).mutex(name(&directory)).acquire().unwrap();
        // Each thread counts in its own slot for as long as it can.
        std::thread::scope(|scope| {
            for thread_index in 0..THREADS {
                let board = Board::open(&directory);
                scope.spawn(move || {
                    for count in 1..u64::MAX {
                        board.set(thread_index, count);
                    }
                });
            }
        });
        drop(guard);
    }
    let directory = tempfile::tempdir().unwrap();
    let locks = locks(directory.path());
    let mutex = locks.mutex(name(directory.path()));
    let board = Board::open(directory.path());
    let counts = || (0..THREADS).map(|thread_index| board.get(thread_index)).collect::<Vec<_>>();
    for round in 0..ROUNDS {
        (0..THREADS).for_each(|thread_index| board.set(thread_index, 0));
        let mut holder = Worker::start("kill::lock_passes_on_only_after_all_threads_have_stopped", directory.path(), 0);
        let start = Instant::now();
        while counts().contains(&0) {
            assert!(start.elapsed() < TIMEOUT, "not all threads started counting");
            std::thread::sleep(Duration::from_millis(1));
        }
        // Try in a tight loop. A waiter would wake too late to see the brief period in which other threads still run.
        let pid = rustix::process::Pid::from_raw(holder.child.id().try_into().unwrap()).unwrap();
        let killer = std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(2));
            rustix::process::kill_process(pid, rustix::process::Signal::KILL).unwrap();
        });
        let guard = loop {
            assert!(start.elapsed() < TIMEOUT, "the lock is never free");
            if let Some(guard) = mutex.try_acquire().unwrap() {
                break guard;
            }
        };
        let counts_at_grant = counts();
        std::thread::sleep(Duration::from_millis(5));
        assert_eq!(counts(), counts_at_grant, "a thread still counted after the lock had passed on, in round {round}");
        guard.release().unwrap();
        killer.join().unwrap();
        holder.child.wait().unwrap();
    }
}
