//! Tests what only MySQL and MariaDB do in a failover, an outage or a cluster.

use std::fs::File;
use std::process::Stdio;
use std::time::Duration;

use nix::sys::signal::Signal;
use pilotman_testkit::proxy::{Flow, Proxy};
use pilotman_testkit::servers::mysql::{DATABASE, Flavour, LOCKER, MySql, PASSWORD};
use pilotman_testkit::servers::shared;
use pilotman_testkit::{harness, unique};

use crate::common::*;

const LOST: i32 = 76;
const REMEDY: &str = "pilotman release --force";

fn url_of(port: u16) -> String {
    format!("mysql://{LOCKER}:{PASSWORD}@127.0.0.1:{port}/{DATABASE}")
}

/// A `pilotman` whose output goes to a file. The job `cat` lasts until [`Self::end_job`].
struct Call {
    child: std::process::Child,
    scratch: Scratch,
}

impl Call {
    fn start(url: &str, arguments: &str) -> Self {
        let scratch = Scratch::new();
        let log = File::create(scratch.path("log")).unwrap();
        let mut command = pilotman_command(&arguments.split_whitespace().collect::<Vec<_>>());
        command.env("PILOTMAN_BACKEND", url).stdin(Stdio::piped()).stdout(log.try_clone().unwrap()).stderr(log);
        Self { child: command.spawn().unwrap(), scratch }
    }

    fn log(&self) -> String {
        self.scratch.read("log")
    }

    fn after(mut self, text: &str) -> Self {
        until(text, || self.child.try_wait().unwrap().is_some() || self.log().contains(text));
        assert!(self.log().contains(text), "no '{text}' in: {}", self.log());
        self
    }

    fn end_job(&mut self) {
        self.child.stdin = None;
    }

    /// Returns the output.
    #[track_caller]
    fn exits_with(mut self, status: i32) -> String {
        until("the exit", || self.child.try_wait().unwrap().is_some());
        assert_eq!(self.child.wait().unwrap().code(), Some(status), "{}", self.log());
        self.log()
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn demote(server: &MySql) {
    server.sql(&format!("SET GLOBAL read_only=1; KILL USER {LOCKER}")).unwrap();
}

#[test]
#[ignore = "long: outlasts the time that every wait tolerates"]
fn only_waits_that_retry_outlast_the_old_primary() {
    let [old, new] = [(); 2].map(|()| MySql::start(Flavour::MariaDb, &[]).unwrap());
    let address = Proxy::in_front_of(old.port()).unwrap();
    let start = |arguments| Call::start(&url_of(address.port()), arguments);
    let _holders = ["run -v x -- cat", "run -v --tick 1 job -- cat"].map(|call| start(call).after("acquired"));
    let waiter = start("run -v --retry-unreachable x -- true").after("waiting");
    let others = [
        "run -v --retry-unreachable --all a,x -- true",
        "run -v --retry-unreachable --tick 1 x -- true",
        "run -v --retry-unreachable --tick 1 --retry-failed job -- true",
        "elect -v --retry-unreachable x -- true",
        "wait -v --retry-unreachable x",
    ]
    .map(|call| start(call).after("waiting"));
    let plain_waiter = start("run -v x -- true").after("waiting");

    // A waiter that got a grant before its session ended would go on for that reason.
    old.sql("SET GLOBAL read_only=1").unwrap();
    for id in old.sql("SELECT ID FROM information_schema.PROCESSLIST WHERE STATE='User lock'").unwrap().lines() {
        old.sql(&format!("KILL {id}")).unwrap();
    }
    demote(&old);
    plain_waiter.exits_with(78);
    // A new process can't tell this state from a URL that names a replica.
    start("run --retry-unreachable x -- true").exits_with(78);
    std::thread::sleep(Duration::from_secs(6));

    let waiter = waiter.after("read-only");
    address.redirect(new.port());
    let log = waiter.exits_with(0);
    assert_eq!(log.matches("trying again").count(), 1, "{log}");
    for other in others {
        other.exits_with(0);
    }
}

#[test]
fn observer_outlasts_the_old_primary() {
    let [old, new] = [(); 2].map(|()| MySql::start(Flavour::MariaDb, &[]).unwrap());
    let address = Proxy::in_front_of(old.port()).unwrap();
    let observe = || Call::start(&url_of(address.port()), "elect --observe x");
    let observer = observe().after("nobody leads");
    demote(&old);
    let observer = observer.after("pilotman: ");
    observe().exits_with(78);

    let _leader = Call::start(&new.url(), "elect -v --value successor x -- cat").after("acquired");
    address.redirect(new.port());
    observer.after("successor leads");
}

#[test]
fn holder_that_is_cut_off_names_the_remedy_at_its_exit() {
    let server = shared("mariadb").unwrap();
    for does_job_end in [false, true] {
        let name = unique();
        let network = Proxy::in_front_of(server.ports()[0]).unwrap();
        let url = url_of(network.port()) + "?heartbeat=2s";
        let mut holder = Call::start(&url, &format!("run -q {name} -- cat /proc/self/comm -")).after("cat\n");
        network.requests(Flow::Drop);
        if does_job_end {
            holder.end_job();
        }
        let log = holder.exits_with(if does_job_end { 0 } else { LOST });
        assert_eq!(log.matches(REMEDY).count(), 1, "{log}");

        let call = |arguments: String| Call::start(server.url(), &arguments);
        let connection = log.split("still shows ").nth(1).unwrap().split(',').next().unwrap();
        call(format!("status {name}")).after(connection);
        call(format!("release --force --yes {name}")).exits_with(0);
        call(format!("run -n {name} -- true")).exits_with(0);
    }
}

#[test]
#[ignore = "long: the daemon keeps trying to record the end of the run"]
fn daemon_that_is_cut_off_names_the_remedy_at_its_exit() {
    let server = MySql::start(Flavour::MariaDb, &[]).unwrap();
    let network = Proxy::in_front_of(server.port()).unwrap();
    let scratch = Scratch::new();
    let crontab = scratch.write("crontab", "# pilotman: job\n* * * * * * * echo WORKS | tr A-Z a-z; sleep 60\n");
    let url = url_of(network.port()) + "?heartbeat=2s";
    let daemon = Call::start(&url, &format!("cron {}", crontab.display())).after("works");
    let pid = daemon.child.id() as i32;
    network.requests(Flow::Drop);
    signal(pid, Signal::SIGTERM);
    let daemon = daemon.after("after holding");
    signal(pid, Signal::SIGTERM);
    daemon.after(REMEDY).exits_with(0);
}

#[test]
fn exit_names_no_remedy_if_no_lock_can_stay() {
    let mut server = MySql::start(Flavour::MariaDb, &[]).unwrap();
    let network = Proxy::in_front_of(server.port()).unwrap();
    let url = url_of(network.port()) + "?heartbeat=2s";
    let hold = |options: &str| Call::start(&url, &format!("run -v {options} x -- cat")).after("acquired");
    let mut logs = vec![Call::start(&url, "run --all a,b,c -- true").exits_with(0)];

    let holder = hold("");
    let waiter = Call::start(&url, "run -v x -- true").after("waiting");
    server.sql("KILL IS_USED_LOCK('x')").unwrap();
    logs.extend([holder.exits_with(LOST), waiter.exits_with(0)]);

    // The process ends its lost session over another connection.
    let candidate = Call::start(&url, "elect -v --restart x -- cat").after("acquired");
    network.stall_existing();
    until("the second term", || candidate.log().matches("acquired").count() == 2);
    signal(candidate.child.id() as i32, Signal::SIGTERM);
    logs.push(candidate.after("terminated by signal 15\n").log());

    let holder = hold("--token");
    server.kill().unwrap();
    logs.push(holder.exits_with(LOST));
    assert!(!logs.concat().contains(REMEDY), "{logs:#?}");
}

#[test]
#[ignore = "long: starts a Galera cluster"]
fn galera_refuses_session_locks_and_shares_leases() {
    harness::skip_if_missing(|| {
        let members = MySql::start_galera(2).unwrap();
        let call =
            |member: usize, options: &str, arguments: &str| Call::start(&(members[member].url() + options), arguments);

        let mut holder = call(0, "?allow=cluster", "run -v --tick 1 x -- cat").after("acquired");
        for member in [0, 1] {
            let log = call(member, "", "run -q x -- true").exits_with(78);
            assert!(log.contains("Galera") && log.contains("scope=lease"), "{log}");
        }
        call(0, "?proxy=session", "run -n x -- true").exits_with(75);
        holder.end_job();
        assert!(!holder.exits_with(0).contains("warning"));
        assert_eq!(call(0, "", "jobs -q --max-age 1h").exits_with(0), "");

        let mut holder = call(0, "?scope=lease", "run -v x -- cat").after("acquired");
        assert!(!call(1, "?scope=lease", "run -n x -- true").exits_with(75).contains("warning"));
        holder.end_job();
        assert!(!holder.exits_with(0).contains("warning"));
        assert_eq!(call(1, "?scope=lease", "run x -- true").exits_with(0), "");
    });
}

#[test]
fn doctor_warns_of_tidb() {
    // pilotman knows TiDB only by its version, which MariaDB can imitate.
    let tidb = MySql::start(Flavour::MariaDb, &["--version=10.11.0-MariaDB-TiDB-v8.5.0"]).unwrap();
    let mariadb = shared("mariadb").unwrap();
    for (port, warnings) in [(tidb.port(), 1), (mariadb.ports()[0], 0)] {
        let url = with_option(&url_of(port), "operation-timeout=30s");
        let output = pilotman_command(&["doctor", "--json"]).env("PILOTMAN_BACKEND", url).output().unwrap();
        assert_eq!((code(&output), out(&output).matches("max-txn-ttl").count()), (0, warnings), "{output:?}");
    }
}
