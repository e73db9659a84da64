//! No fault of a Redis lets two jobs run together, although the first needs two seconds to stop.
//!
//! In each round, one rival already waits for the lock, and another arrives two seconds after the fault. The URLs have
//! no options.

use std::process::{Child, Stdio};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use pilotman_testkit::proxy::{Cut, Flow, Proxy};
use pilotman_testkit::servers::is_skipped;
use pilotman_testkit::servers::redis::{Cluster, Node, Replicated, SERVICE, Sentinels};

use crate::common::*;

const SLOW_JOB: &str =
    "trap 'sleep 2; echo stopped >> log; exit' TERM; echo started >> log; while sleep 0.1 || :; do :; done";
const RIVAL_JOB: &str = "echo rival >> log";
/// Longer than a failover with default settings, and a lease after it.
const PATIENCE: Duration = Duration::from_secs(100);

/// A `pilotman run` that is killed on drop.
struct Run(Child);

impl Drop for Run {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A holder and its rivals.
struct Jobs {
    scratch: Scratch,
    rivals_url: String,
    holder: Run,
    rivals: Vec<Run>,
}

fn run(scratch: &Scratch, url: &str, options: &[&str], job: &str) -> Run {
    let mut command = pilotman_command(&[&["run", "--backend", url], options, &["m", "--", "sh", "-c", job]].concat());
    let errors = std::fs::File::options().create(true).append(true).open(scratch.path("errors")).unwrap();
    Run(command.current_dir(scratch.path("")).stdout(Stdio::null()).stderr(errors).spawn().unwrap())
}

impl Jobs {
    fn start(url: &str) -> Self {
        Self::start_apart(url, url)
    }

    /// Starts the holder, and a rival that waits for it.
    fn start_apart(holders_url: &str, rivals_url: &str) -> Self {
        let scratch = Scratch::new();
        scratch.write("log", "");
        let holder = run(&scratch, holders_url, &[], SLOW_JOB);
        until("the job starts", || scratch.read("log") == "started\n");
        let mut jobs = Self { scratch, rivals_url: rivals_url.to_owned(), holder, rivals: Vec::new() };
        jobs.add_rival();
        let status = || out(&pilotman_command(&["status", "--backend", rivals_url, "--json", "m"]).output().unwrap());
        until("the rival waits", || serde_json::from_str::<serde_json::Value>(&status()).unwrap()["waiters"] == 1);
        jobs
    }

    fn add_rival(&mut self) {
        self.rivals.push(run(&self.scratch, &self.rivals_url, &["--retry-unreachable"], RIVAL_JOB));
    }

    fn add_late_rival(&mut self) {
        sleep(Duration::from_secs(2));
        self.add_rival();
    }

    fn assert_log_becomes(&self, expected: &str) {
        let start = Instant::now();
        loop {
            let log = self.scratch.read("log");
            if log.starts_with(expected) {
                return;
            }
            let errors = self.scratch.read("errors");
            assert!(expected.starts_with(&log), "two jobs have run together:\n{log}{errors}");
            assert!(start.elapsed() < PATIENCE, "the jobs are stuck:\n{log}{errors}");
            sleep(Duration::from_millis(20));
        }
    }

    /// Call this when the server is back.
    fn assert_one_after_another(mut self) {
        self.add_late_rival();
        self.assert_log_becomes("started\nstopped\nrival\nrival\n");
    }
}

/// The time that Sentinels or a cluster wait for a silent primary, in milliseconds.
#[derive(Clone, Copy)]
enum Detection {
    Default,
    After(u32),
}

impl Detection {
    fn millis(self, default: u32) -> String {
        match self {
            Self::Default => default.to_string(),
            Self::After(millis) => millis.to_string(),
        }
    }
}

fn crash_with_snapshots(_: Detection) {
    let mut node = Node::start(&["--save", "3600", "1", "300", "100", "60", "10000"]).unwrap();
    // The snapshot has an earlier run's lock, which is about to expire.
    let save = "while [ ! -e saved ]; do sleep 0.05; done";
    let scratch = Scratch::new();
    let mut earlier = run(&scratch, &node.url(), &["--lease", "3s", "--grace", "0s"], save);
    until("the earlier run has the lock", || node.cli(&["EXISTS", "m"]).unwrap().integer() == Some(1));
    node.cli(&["SAVE"]).unwrap();
    scratch.write("saved", "");
    earlier.0.wait().unwrap();
    let jobs = Jobs::start(&node.url());
    node.restart().unwrap();
    jobs.assert_one_after_another();
}

fn restart_without_persistence(_: Detection) {
    let mut node = Node::start(&[]).unwrap();
    let jobs = Jobs::start(&node.url());
    node.terminate().unwrap();
    sleep(Duration::from_secs(1));
    node.restart().unwrap();
    jobs.assert_one_after_another();
}

fn flush(_: Detection) {
    let node = Node::start(&[]).unwrap();
    let jobs = Jobs::start(&node.url());
    node.cli(&["FLUSHDB"]).unwrap();
    jobs.assert_one_after_another();
}

fn backlog_under_volatile_lru(_: Detection) {
    let node = Node::start(&["--maxmemory", "8mb", "--maxmemory-policy", "volatile-lru"]).unwrap();
    let jobs = Jobs::start(&node.url());
    let mut client = node.connect().unwrap();
    let entry = "x".repeat(50_000);
    until("the lock is evicted", || {
        while client.call(&["RPUSH", "backlog", &entry]).is_ok() {}
        client.call(&["RPOP", "backlog", "20"]).unwrap();
        client.call(&["EXISTS", "m"]).unwrap().integer() == Some(0)
    });
    jobs.assert_one_after_another();
}

/// Makes a replica miss all further writes, without letting anybody think that it is down.
fn stop_replication(primary: &Node, replica: &Node) {
    replica.cli(&["CONFIG", "SET", "masteruser", "nobody", "masterauth", "wrong"]).unwrap();
    primary.cli(&["CLIENT", "KILL", "TYPE", "replica"]).unwrap();
}

fn promotion_behind_one_address(_: Detection) {
    let mut set = Replicated::start(1, &[]).unwrap();
    let address = Proxy::in_front_of(set.primary.port()).unwrap();
    let url = format!("redis://127.0.0.1:{}", address.port());
    assert_eq!(code(&pilotman_command(&["run", "--backend", &url, "m", "--", "true"]).output().unwrap()), 0);
    until("the replica has the mark", || {
        set.replicas[0].cli(&["EXISTS", "pilotman:mark"]).unwrap().integer() == Some(1)
    });
    until("the replica has the release", || set.replicas[0].cli(&["EXISTS", "m"]).unwrap().integer() == Some(0));
    stop_replication(&set.primary, &set.replicas[0]);
    let jobs = Jobs::start(&url);
    set.primary.kill().unwrap();
    set.promote(0).unwrap();
    address.redirect(set.primary.port());
    address.cut(Cut::Reset);
    jobs.assert_one_after_another();
}

fn start_sentinels(detection: Detection, arguments: &[&str]) -> Sentinels {
    let set = Sentinels::start(arguments).unwrap();
    for sentinel in &set.sentinels {
        sentinel.cli(&["SENTINEL", "SET", SERVICE, "down-after-milliseconds", &detection.millis(30_000)]).unwrap();
    }
    set
}

fn wait_for_promotion(replica: &Node) {
    let start = Instant::now();
    // A promotion by Sentinels ends all connections.
    while !replica.info("role").is_ok_and(|role| role == "master") {
        assert!(start.elapsed() < PATIENCE, "the replica was not promoted");
        sleep(Duration::from_millis(20));
    }
}

fn promotion_by_sentinels(detection: Detection) {
    let mut set = start_sentinels(detection, &[]);
    stop_replication(&set.nodes[0], &set.nodes[1]);
    let jobs = Jobs::start(&set.url());
    set.nodes[0].kill().unwrap();
    wait_for_promotion(&set.nodes[1]);
    jobs.assert_one_after_another();
}

fn promotion_in_a_cluster(detection: Detection) {
    replace_primary_of_cluster(detection, |primary| _ = primary.kill().unwrap());
}

fn promotion_in_a_cluster_whose_primary_hangs(detection: Detection) {
    replace_primary_of_cluster(detection, |primary| primary.freeze().unwrap());
}

fn replace_primary_of_cluster(detection: Detection, fail: fn(&mut Node)) {
    let mut cluster = Cluster::start(&["--cluster-node-timeout", &detection.millis(15_000)]).unwrap();
    let owner = cluster.owner(cluster.slot("m").unwrap()).unwrap();
    let replica = cluster.add_replica(owner).unwrap();
    let knows_replica = |node: &Node| node.cli(&["CLUSTER", "NODES"]).unwrap().to_string().contains("slave");
    until("all nodes know the replica", || cluster.nodes.iter().all(knows_replica));
    stop_replication(&cluster.nodes[owner], &cluster.nodes[replica]);
    let jobs = Jobs::start(&cluster.url());
    fail(&mut cluster.nodes[owner]);
    wait_for_promotion(&cluster.nodes[replica]);
    jobs.assert_one_after_another();
}

/// The rivals must then wait for the quarantine, so the round ends before they run.
fn quorum_restarts_in_turn(_: Detection) {
    let mut nodes = [(); 3].map(|()| Node::start(&[]).unwrap());
    let hosts = nodes.each_ref().map(|node| format!("127.0.0.1:{}", node.port()));
    let mut jobs = Jobs::start(&format!("redlock://{}", hosts.join(",")));
    for node in &mut nodes {
        node.restart().unwrap();
        sleep(Duration::from_millis(700));
    }
    jobs.add_late_rival();
    sleep(Duration::from_secs(1));
    if jobs.holder.0.try_wait().unwrap().is_none() {
        signal(jobs.holder.0.id().try_into().unwrap(), Signal::SIGTERM);
    }
    jobs.assert_log_becomes("started\nstopped\n");
}

/// The Sentinels and the replica log in as the default user, so locking that user out cuts them off.
fn primary_is_cut_off_with_the_holder(detection: Detection) {
    let set = start_sentinels(detection, &["--user", "jobs", "on", ">word", "~*", "&*", "+@all"]);
    let links: Vec<_> = set.sentinels.iter().map(|sentinel| Proxy::in_front_of(sentinel.port()).unwrap()).collect();
    let hosts: Vec<_> = links.iter().map(|link| format!("127.0.0.1:{}", link.port())).collect();
    let holders_url = format!("redis-sentinel://jobs:word@{}/{SERVICE}", hosts.join(","));
    let jobs = Jobs::start_apart(&holders_url, &set.url().replace("//", "//jobs:word@"));
    for link in &links {
        link.requests(Flow::Hold);
    }
    let mut primary = set.nodes[0].connect().unwrap();
    primary.call(&["ACL", "SETUSER", "default", "resetpass", ">unknown"]).unwrap();
    primary.call(&["CLIENT", "KILL", "USER", "default"]).unwrap();
    wait_for_promotion(&set.nodes[1]);
    jobs.assert_one_after_another();
}

/// Runs these rounds at the same time.
fn run_rounds(rounds: impl IntoIterator<Item = (fn(Detection), Detection)>) {
    if is_skipped("redis") {
        return;
    }
    scope(|scope| {
        for (fault, detection) in rounds {
            scope.spawn(move || fault(detection));
        }
    });
}

#[test]
fn lost_data_lets_no_jobs_overlap_in_real_time() {
    let faults: [fn(Detection); 5] =
        [crash_with_snapshots, restart_without_persistence, flush, backlog_under_volatile_lru, quorum_restarts_in_turn];
    run_rounds(faults.map(|fault| (fault, Detection::Default)));
}

#[test]
fn promotion_lets_no_jobs_overlap_in_real_time() {
    let faults: [fn(Detection); 4] = [
        promotion_behind_one_address,
        promotion_by_sentinels,
        promotion_in_a_cluster,
        promotion_in_a_cluster_whose_primary_hangs,
    ];
    run_rounds(faults.map(|fault| (fault, Detection::After(2000))));
}

/// With default settings, a failover takes so long that the holder's lease has ended. So the failovers also run ten
/// times with the detection after 5 s that many deployments choose.
#[test]
#[ignore = "long: repeats each fault ten times, and waits for failovers with default settings"]
fn no_fault_lets_jobs_overlap_in_ten_rounds_under_load_in_real_time() {
    let ten = |fault: fn(Detection), detection| [(fault, detection); 10];
    for fault in [
        crash_with_snapshots,
        restart_without_persistence,
        flush,
        backlog_under_volatile_lru,
        quorum_restarts_in_turn,
        promotion_behind_one_address,
    ] {
        run_rounds(ten(fault, Detection::Default));
    }
    for fault in [
        promotion_by_sentinels,
        promotion_in_a_cluster,
        promotion_in_a_cluster_whose_primary_hangs,
        primary_is_cut_off_with_the_holder,
    ] {
        run_rounds(ten(fault, Detection::Default));
        run_rounds(ten(fault, Detection::After(5000)));
    }
}

#[test]
fn eviction_is_waived_by_the_url_or_the_environment() {
    if is_skipped("redis") {
        return;
    }
    let node = Node::start(&["--maxmemory", "8mb", "--maxmemory-policy", "allkeys-lru"]).unwrap();
    let run_tick = |query: &str, variable: &str, tick: &str| {
        let url = format!("{}?operation-timeout=20s{query}", node.url());
        let mut command = pilotman_command(&["run", "--backend", &url, "--tick", tick, "m", "--", "echo", "ran"]);
        let output = command.env("PILOTMAN_ALLOW", variable).output().unwrap();
        (code(&output), out(&output), err(&output))
    };
    let (status, printed, errors) = run_tick("", "", "a");
    assert!(status == 78 && printed.is_empty() && errors.contains("allow=eviction"), "{status}: {errors}");
    assert_eq!(run_tick("&allow=mount,eviction", "", "a").1, "ran\n");
    assert_eq!(run_tick("", "eviction", "b").1, "ran\n");
    let (status, _, errors) = run_tick("", "evictions", "c");
    assert!(status == 78 && errors.contains("PILOTMAN_ALLOW has an unknown name"), "{status}: {errors}");
}
