//! Eight processes contend for a mutex while a replica set of three loses its primary.
//!
//! A holder keeps appending its token to a shared file. So if holds overlap, or a token falls, the file is not sorted.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write;
use std::process::Command;
use std::time::Duration;

use pilotman_core::{Locks, Primitive};
use pilotman_mongodb::MongoDb;
use pilotman_testkit::servers::is_skipped;
use pilotman_testkit::servers::mongodb::{DATABASE, MEMBER, Mongod, is_primary};
use pilotman_testkit::wait::until_within;
use pilotman_testkit::{Process, harness};
use tempfile::TempDir;
use tokio::time::sleep;

use crate::common::*;
use crate::network::Network;

const WORKERS: usize = 8;
const URL_VARIABLE: &str = "PILOTMAN_TEST_WORKER_URL";
const FILE_VARIABLE: &str = "PILOTMAN_TEST_WORKER_FILE";
/// About as long as a failover, so that some holds end in it.
const LEASE: Duration = Duration::from_secs(3);
const STEP_TIMEOUT: Duration = Duration::from_secs(90);

async fn work(url: &str) {
    let mut file = File::options().append(true).open(std::env::var(FILE_VARIABLE).unwrap()).unwrap();
    let locks = Locks::new(MongoDb::from_url(url).unwrap().into_backend().unwrap());
    let mutex = locks.mutex("contended").lease(LEASE);
    loop {
        let guard = match mutex.acquire().await {
            Ok(guard) => guard,
            Err(error) => {
                assert!(error.is_retryable(), "{error}");
                sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        let (token, process) = (guard.token().unwrap(), std::process::id());
        for _ in 0..10 {
            file.write_all(format!("{token} {process}\n").as_bytes()).unwrap();
            // Only a line that was written before a successful check counts.
            if guard.ensure_held().is_err() {
                file.write_all(format!("{token} {process} late\n").as_bytes()).unwrap();
                break;
            }
            sleep(Duration::from_millis(10)).await;
        }
        // A release may fail during the failover. The lease then ends the hold.
        let _ = guard.release().await;
    }
}

struct Run {
    // Drop order matters: the workers must end before their ports are free.
    workers: Vec<Process>,
    members: [Mongod; 3],
    proxies: Vec<u16>,
    network: Network,
    directory: TempDir,
}

impl Run {
    /// Returns once every worker has held the lock. In a worker, it never returns.
    async fn start(test: &str) -> Option<Self> {
        if let Ok(url) = std::env::var(URL_VARIABLE) {
            work(&url).await;
        }
        let mut members = (!is_skipped("mongodb")).then(|| [(); 3].map(|()| Mongod::start(&MEMBER).unwrap()))?;
        let (network, mut proxies) = (Network::default(), Vec::new());
        for member in &members {
            proxies.push(network.proxy(member.port()).await);
        }
        members[0].initiate(&proxies).unwrap();
        let hosts = Vec::from_iter(proxies.iter().map(|port| format!("127.0.0.1:{port}"))).join(",");
        let (url, directory) = (format!("mongodb://{hosts}/{DATABASE}"), tempfile::tempdir().unwrap());
        File::create(directory.path().join("holds")).unwrap();
        let worker = |number| {
            let mut command = Command::new(std::env::current_exe().unwrap());
            command.args(harness::only(test)).env(URL_VARIABLE, &url);
            command.env(FILE_VARIABLE, directory.path().join("holds"));
            Process::spawn("worker", command, &directory.path().join(format!("{number}.log"))).unwrap()
        };
        let mut run = Self { workers: (0..WORKERS).map(worker).collect(), members, proxies, network, directory };
        run.wait_for_every_worker().await;
        assert_eq!(diagnosis(&open(&url)).await, ["fine replication", "fine conditions"]);
        Some(run)
    }

    fn primary(&self) -> usize {
        self.members.iter().position(|member| is_primary(member.port())).unwrap()
    }

    /// Returns the token and the process of each line that counts.
    fn lines(&self) -> Vec<(u64, u32)> {
        let mut lines = Vec::new();
        let text = fs::read_to_string(self.directory.path().join("holds")).unwrap();
        for line in text.split_inclusive('\n').filter(|line| line.ends_with('\n')) {
            let words = Vec::from_iter(line.split_whitespace());
            let entry = (words[0].parse().unwrap(), words[1].parse().unwrap());
            match words.len() {
                2 => lines.push(entry),
                _ => drop(lines.remove(lines.iter().rposition(|other| *other == entry).unwrap())),
            }
        }
        lines
    }

    async fn wait_for_every_worker(&mut self) {
        let earlier = self.lines().len();
        let have_all_held = || {
            for worker in &mut self.workers {
                assert_eq!(worker.exit_status().unwrap(), None, "{}", fs::read_to_string(worker.log()).unwrap());
            }
            BTreeSet::from_iter(self.lines().iter().skip(earlier).map(|line| line.1)).len() == WORKERS
        };
        until_within("every worker holds the lock", STEP_TIMEOUT, have_all_held).await;
    }

    /// Waits for a successor of the member `old` and for holds under it, and judges the whole run.
    async fn finish(mut self, old: usize) {
        let others = Vec::from_iter((0..3).filter(|index| *index != old).map(|index| self.members[index].port()));
        until_within("another member is the primary", STEP_TIMEOUT, || others.iter().any(|port| is_primary(*port)))
            .await;
        self.wait_for_every_worker().await;
        let mut holds = self.lines();
        holds.dedup();
        assert!(holds.is_sorted_by(|earlier, later| earlier.0 < later.0), "{holds:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: three servers and eight processes"]
async fn holds_do_not_overlap_when_the_primary_is_killed_in_real_time() {
    let name = "failover::holds_do_not_overlap_when_the_primary_is_killed_in_real_time";
    let Some(mut run) = Run::start(name).await else { return };
    let primary = run.primary();
    run.members[primary].process().kill().unwrap();
    run.finish(primary).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: three servers and eight processes"]
async fn holds_do_not_overlap_when_the_primary_is_cut_off_in_real_time() {
    let name = "failover::holds_do_not_overlap_when_the_primary_is_cut_off_in_real_time";
    let Some(run) = Run::start(name).await else { return };
    let primary = run.primary();
    let url = run.members[primary].url();
    let (writer, reader) = (open(&url), open(&url));
    // After this, the writer's next attempt begins with a write.
    writer.mutex("free").acquire().await.unwrap().finish().await.unwrap();
    reader.check().await.unwrap();

    run.network.cut_off(run.proxies[primary]);
    // For two more seconds, the member takes itself for the primary.
    let mutex = writer.mutex("free");
    let (attempt, inspection) = tokio::join!(mutex.try_acquire(), reader.inspect("contended", Primitive::Mutex));
    assert!(attempt.is_err() && inspection.is_err(), "{attempt:?}, {inspection:?}");
    run.finish(primary).await;
}
