//! Takes the leader away from a cluster of three, under holders, waiters and jobs. The servers have their default
//! timings, and so has the command. With `--nocapture`, each test prints how long the failover has delayed a job.

use std::thread::sleep;
use std::time::{Duration, Instant};

use pilotman_testkit::wait::eventually;
use pilotman_testkit::{Process, unique};

use crate::common::*;

const SECOND: Duration = Duration::from_secs(1);
const EXIT_LIMIT: Duration = Duration::from_secs(120);
/// Counts its runs in one file, and lasts until another one exists.
const WORK: &str = r#"echo ran >>"$0.runs"; until [ -e "$0.end" ]; do sleep 0.2; done"#;
/// Begins each name, so that one server of a Redis Cluster has all locks.
const HASH_TAG: &str = "{failover}";
const WAITER: &[&str] = &["-w", "2m"];
const JOB: &[&str] = &["--tick", "today", "--retry-failed"];

#[cfg(feature = "mongodb")]
#[test]
#[ignore = "long: waits for three elections"]
fn mongodb_loses_its_primary_in_real_time() {
    let mut set = pilotman_testkit::servers::mongodb::ReplicaSet::start().unwrap();
    let mut machines = Machines::with_holders(set.url());
    machines.survive("step-down", || set.step_down().unwrap());

    set.wait_healthy().unwrap();
    let primary = set.primary().unwrap();
    machines.survive("kill", || set.process(primary).kill().unwrap());
    set.restart(primary).unwrap();

    set.wait_healthy().unwrap();
    let primary = set.primary().unwrap();
    machines.survive("hang", || set.process(primary).freeze().unwrap());
    machines.survive("return", || set.process(primary).thaw().unwrap());
    machines.release_holds(60 * SECOND);
}

/// The hung leader never returns here, because etcd itself may then revoke leases. Its page says so.
#[cfg(feature = "etcd")]
#[test]
#[ignore = "long: waits for three elections"]
fn etcd_loses_its_leader_in_real_time() {
    let mut cluster = pilotman_testkit::servers::etcd::EtcdCluster::start(3, &[]).unwrap();
    cluster.require_login("app", "secret", "/app/").unwrap();
    let mut machines = Machines::with_holders(cluster.url().replace("://", "://app:secret@") + "/app");
    let follower = (cluster.leader().unwrap() + 1) % 3;
    machines.survive("step-down", || cluster.move_leader(follower).unwrap());

    let leader = cluster.leader().unwrap();
    machines.survive("kill", || cluster.kill(leader).unwrap());
    cluster.restart(leader).unwrap();

    let leader = cluster.leader().unwrap();
    machines.survive("hang", || cluster.freeze(leader).unwrap());
    machines.release_holds(15 * SECOND);
}

/// ZooKeeper has no command for stepping down.
#[test]
#[ignore = "long: waits for two elections"]
fn zookeeper_loses_its_leader_in_real_time() {
    use pilotman_testkit::servers::zookeeper::Ensemble;

    let sample_configuration =
        ["tickTime=2000", "initLimit=10", "syncLimit=5", "minSessionTimeout=4000", "maxSessionTimeout=40000"];
    let mut ensemble = Ensemble::start_configured(&sample_configuration, |_, _, port| port).unwrap();
    let mut machines = Machines::with_holders(ensemble.url());
    let leader = ensemble.leader().unwrap();
    machines.survive("kill", || ensemble.members[leader].kill().unwrap());
    machines.release_holds(10 * SECOND);
    ensemble.members[leader].restart().unwrap();

    // The followers wait 10 s for a hung leader, which is all of the default session timeout.
    let mut machines = Machines::with_holders(ensemble.url() + "?session-timeout=40s");
    let leader = ensemble.leader().unwrap();
    machines.survive("hang", || ensemble.members[leader].freeze().unwrap());
    machines.survive("return", || ensemble.members[leader].thaw().unwrap());
    machines.release_holds(40 * SECOND);
}

#[test]
#[ignore = "long: the Sentinels wait for 30 s"]
fn sentinels_lose_their_primary_in_real_time() {
    use pilotman_testkit::servers::redis::{SERVICE, Sentinels};

    let mut set = Sentinels::start(&[]).unwrap();
    let restore_defaults =
        ["SENTINEL", "SET", SERVICE, "down-after-milliseconds", "30000", "failover-timeout", "180000"];
    for sentinel in &set.sentinels {
        assert_eq!(sentinel.cli(&restore_defaults).unwrap().text(), Some("OK"));
    }
    Machines::new(set.url()).wait_out("hang", || set.primary().unwrap().freeze().unwrap());
}

#[test]
#[ignore = "long: the cluster waits for 15 s"]
fn redis_cluster_loses_a_primary_in_real_time() {
    let mut cluster = pilotman_testkit::servers::redis::Cluster::start(&[]).unwrap();
    let primary = cluster.owner(cluster.slot(HASH_TAG).unwrap()).unwrap();
    cluster.add_replica(primary).unwrap();
    let restore_default = ["CONFIG", "SET", "cluster-node-timeout", "15000"];
    for node in &cluster.nodes {
        assert_eq!(node.cli(&restore_default).unwrap().text(), Some("OK"));
    }
    Machines::new(cluster.url()).wait_out("hang", || cluster.nodes[primary].freeze().unwrap());
}

/// Runs commands against one cluster.
struct Machines {
    scratch: Scratch,
    url: String,
    /// The commands that hold a lock through all faults, with the lock's name.
    holders: Vec<(String, Process)>,
}

impl Machines {
    fn new(url: String) -> Self {
        Self { scratch: Scratch::new(), url, holders: Vec::new() }
    }

    /// The holders start one after another, so that a fault meets some just before their renewal.
    fn with_holders(url: String) -> Self {
        let mut machines = Self::new(url);
        for number in 0..10 {
            let name = format!("held-{number}");
            let holder = machines.start_working(&name, &[]);
            machines.holders.push((name, holder));
            sleep(2 * SECOND);
        }
        machines
    }

    /// Checks all that [`Self::wait_out`] does, and that the fault costs no hold and no end of a job.
    fn survive<T>(&mut self, fault: &str, cause: impl FnOnce() -> T) {
        let ending = format!("{fault}-ending");
        let winner = self.start_working(&ending, JOB);
        let watcher = self.start_waiting(&ending, JOB);
        let holder = self.wait_out(fault, || {
            cause();
            self.end_work(&ending);
        });
        for command in [winner, watcher, holder] {
            expect_success(command);
        }
        // Without a recorded success, this would repeat the work.
        expect_success(self.start(&ending, JOB));
        assert_eq!(self.runs(&ending), 1, "{ending}");
        for (_, holder) in &mut self.holders {
            assert_eq!(holder.exit_status().unwrap(), None, "{fault}: {}", log_of(holder));
        }
    }

    /// Checks that the fault fails no waiter, and that a tick which starts during it runs once. Returns the command
    /// that the waiters have waited for.
    fn wait_out<T>(&self, fault: &str, cause: impl FnOnce() -> T) -> Process {
        let awaited = format!("{fault}-awaited");
        let starting = format!("{fault}-starting");
        let holder = self.start_working(&awaited, &[]);
        let early_waiter = self.start_waiting(&awaited, WAITER);
        self.end_work(&starting);

        cause();
        let began = Instant::now();
        let late_waiter = self.start(&awaited, WAITER);
        for replica in [(); 3].map(|()| self.start(&starting, JOB)) {
            expect_success(replica);
        }
        let scheme = self.url.split(':').next().unwrap();
        println!("{scheme}, {fault}: all replicas of the job have ended after {:.1?}", began.elapsed());
        assert_eq!(self.runs(&starting), 1, "{starting}");

        self.end_work(&awaited);
        expect_success(early_waiter);
        expect_success(late_waiter);
        assert_eq!(self.runs(&awaited), 3, "{awaited}");
        holder
    }

    /// Waits for a lease first, so that a holder whose renewals haven't resumed notices its loss.
    fn release_holds(mut self, lease: Duration) {
        sleep(lease);
        for (name, holder) in std::mem::take(&mut self.holders) {
            self.end_work(&name);
            expect_success(holder);
        }
    }

    fn start(&self, name: &str, options: &[&str]) -> Process {
        let mut command = self.scratch.pilotman(&["run", "--json"]);
        command.env("PILOTMAN_BACKEND", &self.url);
        command.args(options).args([&format!("{HASH_TAG}{name}"), "--", "sh", "-c", WORK, name]);
        Process::spawn("pilotman", command, &self.scratch.path(&unique())).unwrap()
    }

    fn start_working(&self, name: &str, options: &[&str]) -> Process {
        let mut command = self.start(name, options);
        eventually("the work begins", || {
            assert_eq!(command.exit_status().unwrap(), None, "{}", log_of(&command));
            self.runs(name) > 0
        });
        command
    }

    fn start_waiting(&self, name: &str, options: &[&str]) -> Process {
        let command = self.start(name, options);
        eventually("the command waits", || log_of(&command).contains(r#""event":"waiting""#));
        command
    }

    fn end_work(&self, name: &str) {
        self.scratch.write(&format!("{name}.end"), "");
    }

    fn runs(&self, name: &str) -> usize {
        self.scratch.read(&format!("{name}.runs")).lines().count()
    }
}

#[track_caller]
fn expect_success(mut command: Process) {
    let status = command.wait_exit(EXIT_LIMIT).unwrap();
    assert!(status.success(), "{status}: {}", log_of(&command));
}

fn log_of(command: &Process) -> String {
    std::fs::read_to_string(command.log()).unwrap()
}
