//! Elections while candidates are killed and frozen: one leader at a time, soon a next one, and observers that never go back.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use nix::sys::signal::Signal;
use pilotman_testkit::servers::redis::Node;
use pilotman_testkit::servers::shared;
use serde_json::Value;

use crate::common::*;

/// A term ends with this lease, where there are leases.
const LEASE: &str = "2s";
/// The next leader comes within the lease or the session timeout. The rest is for a busy machine.
const NEXT: Duration = Duration::from_secs(30);
/// A frozen command may do one more step before its guardian, which was frozen as well, kills it.
const AWAKE: Duration = Duration::from_secs(5);

/// A candidate whose command writes its token down all the time while it leads.
struct Candidate {
    wrapper: Child,
    frozen: bool,
}

impl Candidate {
    fn start(scratch: &Scratch, url: &str, name: &str, number: usize) -> Self {
        let value = format!("candidate {number}");
        let work = "while :; do echo \"$PILOTMAN_TOKEN $(date +%s%N)\" >> log; sleep 0.05; done";
        let mut command = bare(&["elect", "-q", "--restart", "--value", &value, name, "--", "sh", "-c", work]);
        command.env("PILOTMAN_BACKEND", url).current_dir(scratch.path("")).stderr(Stdio::null());
        Self { wrapper: command.spawn().unwrap(), frozen: false }
    }

    /// The wrapper and everything below it.
    fn signal_tree(&self, signal: Signal) {
        let mut tree = vec![self.wrapper.id()];
        let mut next = 0;
        while let Some(pid) = tree.get(next) {
            let children = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
            tree.extend(children.split_whitespace().filter_map(|child| child.parse::<u32>().ok()));
            next += 1;
        }
        for pid in tree {
            crate::common::signal(pid as i32, signal);
        }
    }

    fn kill(mut self) {
        if self.frozen {
            self.signal_tree(Signal::SIGCONT);
        }
        self.wrapper.kill().unwrap();
        self.wrapper.wait().unwrap();
    }
}

/// Prints each change of the leader.
struct Observer(Child, Arc<Mutex<Vec<u64>>>);

impl Observer {
    fn start(url: &str, name: &str) -> Self {
        let mut command: Command = bare(&["elect", "--observe", "--json", name]);
        command.env("PILOTMAN_BACKEND", url).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut child = command.spawn().unwrap();
        let (lines, tokens) = (BufReader::new(child.stdout.take().unwrap()).lines(), Arc::new(Mutex::new(Vec::new())));
        let seen = tokens.clone();
        std::thread::spawn(move || {
            for line in lines.map_while(Result::ok) {
                let event: Value = serde_json::from_str(&line).unwrap();
                seen.lock().unwrap().extend(event["token"].as_u64());
            }
        });
        Self(child, tokens)
    }

    fn finish(mut self) -> Vec<u64> {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
        std::mem::take(&mut *self.1.lock().unwrap())
    }
}

fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap()
}

/// What the leaders wrote: tokens and times, in the order in which they were written.
fn history(scratch: &Scratch) -> Vec<(u64, Duration)> {
    let log = std::fs::read_to_string(scratch.path("log")).unwrap_or_default();
    let entry = |line: &str| {
        let (token, time) = line.split_once(' ')?;
        Some((token.parse().ok()?, Duration::from_nanos(time.parse().ok()?)))
    };
    log.lines().filter_map(entry).collect()
}

fn run(url: &str, seed: u64) {
    let time: u64 = std::env::var("PILOTMAN_FAULTS_SECONDS").map_or(12, |seconds| seconds.parse().unwrap());
    let (scratch, name) = (Scratch::new(), format!("election-{}-{seed}", std::process::id()));
    let mut candidates: Vec<_> = (0..3).map(|number| Candidate::start(&scratch, url, &name, number)).collect();
    let observer = Observer::start(url, &name);
    let (start, mut random, mut woken) = (Instant::now(), seed, Vec::new());
    let mut next = |most: usize| {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (random >> 33) as usize % most
    };
    until("somebody leads", || !history(&scratch).is_empty());
    while start.elapsed() < Duration::from_secs(time) {
        std::thread::sleep(Duration::from_millis(200 + next(1500) as u64));
        let number = next(candidates.len());
        let candidate = &mut candidates[number];
        if candidate.frozen {
            woken.push(now());
            candidate.signal_tree(Signal::SIGCONT);
            candidate.frozen = false;
        } else if next(2) == 0 && candidates.iter().filter(|other| other.frozen).count() < 2 {
            candidates[number].signal_tree(Signal::SIGSTOP);
            candidates[number].frozen = true;
        } else {
            let new = Candidate::start(&scratch, url, &name, number);
            std::mem::replace(&mut candidates[number], new).kill();
        }
    }
    woken.push(now());
    candidates.into_iter().for_each(Candidate::kill);
    let (history, observed) = (history(&scratch), observer.finish());

    let (mut latest, mut last) = (0, history[0].1);
    for (token, time) in &history {
        let has_just_woken = woken.iter().any(|at| *time + Duration::from_millis(50) >= *at && *time <= *at + AWAKE);
        assert!(*token >= latest || has_just_woken, "the leader {token} goes on after {latest}: {history:?}");
        assert!(time.saturating_sub(last) < NEXT, "nobody led for {:?}", *time - last);
        (latest, last) = (latest.max(*token), *time);
    }
    assert!(observed.is_sorted(), "an observer went back: {observed:?}");
    assert!(!observed.is_empty());
}

#[test]
fn one_leads_while_candidates_fail_on_redis() {
    run(&format!("{}?lease={LEASE}", shared("redis").unwrap().url()), 1);
}

#[test]
#[ignore = "long: a quorum, PostgreSQL and ZooKeeper, one after the other"]
fn one_leads_while_candidates_fail_elsewhere() {
    let nodes: Vec<_> = (0..3).map(|_| Node::start(&[]).unwrap()).collect();
    let hosts: Vec<_> = nodes.iter().map(|node| format!("127.0.0.1:{}", node.port())).collect();
    run(&format!("redlock://{}?lease={LEASE}&longest-lease=5s", hosts.join(",")), 2);
    run(shared("postgres").unwrap().url(), 3);
    run(shared("zookeeper").unwrap().url(), 4);
}
