//! Tests that elections meet the time bounds in `docs/elections.md` while candidates are killed, frozen and cut off.

use std::fs::File;
use std::process::Child;
use std::thread::sleep;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pilotman_testkit::proxy::{Cut, Flow, Proxy};
use pilotman_testkit::servers::redis::Node;
use pilotman_testkit::servers::shared;
use pilotman_testkit::timing::Stalls;

use crate::common::*;

/// How long a leader takes to notice that it is cut off. Depending on the backend, this is the lease, the session
/// timeout, or two heartbeats.
const LOSS_DETECTION_TIME: Duration = Duration::from_secs(3);
/// The time allowed for starting or stopping a job, not counting scheduler stalls.
const REACTION_TIME: Duration = Duration::from_millis(500);
/// The longest pause before a candidate campaigns again, after its term has ended or after an outage.
const RESTART_DELAY: Duration = Duration::from_secs(1);

struct Backend {
    url: String,
    ports: Vec<u16>,
    /// The longest time from a leader's crash to the next leader's term. Zero on backends without leases, where the
    /// lock is freed as soon as the leader's connection closes.
    failover: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// Kills all processes of a candidate, so that it can't resign.
    Crash,
    Freeze,
    /// Stalls all network traffic.
    Partition,
    /// Resets all connections and refuses new ones.
    Reset,
    KillWrapper,
}

const FAULTS: [Fault; 5] = [Fault::Crash, Fault::Freeze, Fault::Partition, Fault::Reset, Fault::KillWrapper];

/// A candidate or an observer, with its own proxies.
struct Client {
    process: Child,
    proxies: Vec<Proxy>,
    /// The ids of the frozen processes.
    frozen: Vec<i32>,
}

impl Client {
    fn start(scratch: &Scratch, backend: &Backend, arguments: &[&str], output_file: &str) -> Self {
        let proxies: Vec<_> = backend.ports.iter().map(|port| Proxy::in_front_of(*port).unwrap()).collect();
        let mut url = backend.url.clone();
        for (port, proxy) in backend.ports.iter().zip(&proxies) {
            url = url.replace(&format!(":{port}"), &format!(":{}", proxy.port()));
        }
        let append = |name| File::options().create(true).append(true).open(scratch.path(name)).unwrap();
        let mut command = scratch.pilotman(arguments);
        command.env("PILOTMAN_BACKEND", url).stdout(append(output_file)).stderr(append("errors"));
        Self { process: command.spawn().unwrap(), proxies, frozen: Vec::new() }
    }

    fn inject(&mut self, fault: Fault) {
        match fault {
            Fault::Crash => {
                self.inject(Fault::Freeze);
                self.frozen.drain(..).rev().for_each(|pid| send_signal(pid, Signal::SIGKILL));
            }
            Fault::Freeze => {
                let mut running = vec![self.process.id() as i32];
                while let Some(pid) = running.pop() {
                    send_signal(pid, Signal::SIGSTOP);
                    self.frozen.push(pid);
                    let children = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children"));
                    running.extend(children.unwrap_or_default().split_whitespace().flat_map(str::parse::<i32>));
                }
            }
            Fault::Partition => self.proxies.iter().for_each(|proxy| {
                proxy.requests(Flow::Hold);
                proxy.replies(Flow::Hold);
            }),
            Fault::Reset => self.proxies.iter().for_each(|proxy| {
                proxy.refuse();
                proxy.cut(Cut::Reset);
            }),
            Fault::KillWrapper => self.process.kill().unwrap(),
        }
    }

    fn recover(&mut self) {
        self.frozen.drain(..).rev().for_each(|pid| send_signal(pid, Signal::SIGCONT));
        self.proxies.iter().for_each(|proxy| proxy.pass().unwrap());
    }

    fn assert_running(&mut self, scratch: &Scratch) {
        assert_eq!(self.process.try_wait().unwrap(), None, "a fault ended a client: {}", scratch.read("errors"));
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.frozen.drain(..).rev().for_each(|pid| send_signal(pid, Signal::SIGCONT));
        // Both calls fail only if the process has ended.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Signals a process of a job, which may have just ended.
fn send_signal(pid: i32, signal: Signal) {
    assert!(matches!(kill(Pid::from_raw(pid), signal), Ok(()) | Err(Errno::ESRCH)));
}

/// One line of a job's output. It shows that a candidate acted as the leader at that time.
#[derive(Debug, Clone, Copy)]
struct Step {
    candidate: usize,
    token: u64,
    time: Duration,
}

impl Step {
    fn parse(line: &str) -> Option<Self> {
        let mut numbers = line.strip_suffix('.')?.split(' ').flat_map(str::parse::<u64>);
        let (candidate, token) = (numbers.next()? as usize, numbers.next()?);
        Some(Self { candidate, token, time: Duration::from_nanos(numbers.next()?) })
    }

    /// Waits until the latest step meets a condition.
    fn wait_for(scratch: &Scratch, what: &str, condition: impl Fn(&Self) -> bool) -> Self {
        let mut found = None;
        until(what, || {
            found = scratch.read("steps").lines().rev().find_map(Self::parse).filter(&condition);
            found.is_some()
        });
        found.unwrap()
    }
}

fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap()
}

/// Applies each fault to the leader once.
fn run(backend: &Backend, mut seed: u64) {
    let (scratch, name) = (Scratch::new(), format!("election-{}-{seed}", std::process::id()));
    let mut random = |bound: usize| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (seed >> 33) as usize % bound
    };
    let candidate = |number: usize| {
        let job = format!("while :; do date \"+{number} $PILOTMAN_TOKEN %s%N.\"; sleep 0.05; done");
        Client::start(&scratch, backend, &["elect", "--restart", &name, "--", "sh", "-c", &job], "steps")
    };
    let mut candidates: Vec<_> = (0..3).map(candidate).collect();
    let mut observer = Client::start(&scratch, backend, &["elect", "--observe", "--json", &name], "observed");
    let (stalls, has_lease) = (Stalls::watch(), !backend.failover.is_zero());
    let reaction_limit = || REACTION_TIME + 4 * stalls.longest();
    let (mut thaws, mut newest_token, mut slowest) = (Vec::new(), 0, Duration::ZERO);

    for (round, fault) in FAULTS.into_iter().enumerate() {
        let earliest_fault_time = now() + Duration::from_millis(200 + random(1_000) as u64);
        let leader =
            Step::wait_for(&scratch, "a term", |step| step.time > earliest_fault_time && step.token >= newest_token);
        for candidate in candidates.iter_mut() {
            candidate.assert_running(&scratch);
        }
        let victim = leader.candidate;
        if round % 2 == 1 {
            observer.inject([Fault::Freeze, Fault::Partition, Fault::Reset][random(3)]);
        }
        candidates[victim].inject(fault);
        if !has_lease && matches!(fault, Fault::Freeze | Fault::Partition) {
            // The connection stays open. End the session, as the server does when it notices a lost machine.
            let output = scratch.run(&["--backend", &backend.url, "release", "--force", "--yes", &name]);
            assert!([0, 75].contains(&code(&output)), "{output:?}");
        }
        let (since, what) = (now(), format!("round {round}: the next term after {fault:?}"));
        let next = Step::wait_for(&scratch, &what, |step| step.token > leader.token);
        let took = next.time.saturating_sub(since);
        assert!(took <= backend.failover + RESTART_DELAY + reaction_limit(), "{what} took {took:?}");
        (newest_token, slowest) = (next.token, slowest.max(took));
        if !has_lease && fault == Fault::Partition {
            // The old leader must stop without hearing from the server.
            sleep(LOSS_DETECTION_TIME + 2 * reaction_limit());
        }
        sleep(Duration::from_millis(random(500) as u64));
        match fault {
            Fault::Crash | Fault::KillWrapper => candidates[victim] = candidate(victim),
            Fault::Freeze => thaws.push((victim, now())),
            Fault::Partition | Fault::Reset => {}
        }
        candidates[victim].recover();
        observer.recover();
    }

    let observed =
        || -> Vec<_> { events(&scratch.read("observed")).iter().flat_map(|e| e["token"].as_u64()).collect() };
    until("the observer's report of the last term", || {
        observer.assert_running(&scratch);
        observed().last() >= Some(&newest_token)
    });
    assert!(observed().is_sorted(), "the observer reported tokens out of order: {:?}", observed());

    let mut steps: Vec<_> = scratch.read("steps").lines().filter_map(Step::parse).collect();
    steps.sort_by_key(|step| step.time);
    // The first step of each term.
    let mut terms: Vec<Step> = Vec::new();
    for step in steps {
        let own_term = terms.iter().find(|term| term.token == step.token);
        assert!(own_term.is_none_or(|term| term.candidate == step.candidate), "two leaders share a token: {step:?}");
        if let Some(next) = terms.iter().find(|term| term.token > step.token) {
            let was_paused = thaws.iter().any(|(victim, thaw)| {
                *victim == step.candidate && (*thaw..*thaw + reaction_limit()).contains(&step.time)
            });
            let is_within_detection_time =
                !has_lease && step.time - next.time <= LOSS_DETECTION_TIME + reaction_limit();
            assert!(was_paused || is_within_detection_time, "{step:?} came after {next:?}");
        } else if own_term.is_none() {
            terms.push(step);
        }
    }
    println!("{} terms, slowest failover {slowest:?}, longest stall {:?}", terms.len(), stalls.longest());
}

fn run_on_server(server: &str, option: &str, failover: Duration, seed: u64) {
    let server = shared(server).unwrap();
    run(&Backend { url: with_option(server.url(), option), ports: vec![server.ports()[0]], failover }, seed);
}

#[test]
fn election_survives_faults_on_redis_in_real_time() {
    run_on_server("redis", "lease=3s", LOSS_DETECTION_TIME, 1);
}

#[test]
#[ignore = "long: waits for several leases"]
fn election_survives_faults_on_quorum_in_real_time() {
    let nodes: Vec<_> = (0..3).map(|_| Node::start(&[]).unwrap()).collect();
    let ports: Vec<_> = nodes.iter().map(Node::port).collect();
    let hosts: Vec<_> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    run(
        &Backend {
            url: format!("redlock://{}?lease=3s&longest-lease=5s&quorum-name=q", hosts.join(",")),
            ports,
            failover: LOSS_DETECTION_TIME,
        },
        2,
    );
}

#[test]
#[ignore = "long: waits for several heartbeats"]
fn election_survives_faults_on_postgres_in_real_time() {
    run_on_server("postgres", "heartbeat=1500ms", Duration::ZERO, 3);
}

#[cfg(feature = "etcd")]
#[test]
#[ignore = "long: waits for several leases"]
fn election_survives_faults_on_etcd_in_real_time() {
    // The server looks for expired leases twice a second.
    run_on_server("etcd", "lease=3s", LOSS_DETECTION_TIME + Duration::from_millis(500), 5);
}

#[test]
#[ignore = "long: waits for several sessions to expire"]
fn election_survives_faults_on_zookeeper_in_real_time() {
    // Sessions expire up to two ticks late, and a tick of the test server is 200 ms.
    run_on_server("zookeeper", "session-timeout=3s", LOSS_DETECTION_TIME + Duration::from_millis(400), 4);
}
