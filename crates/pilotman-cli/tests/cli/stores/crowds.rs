//! Tests crowds of commands on one lock, with default leases and without faults. Each test prints what it measured.

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use pilotman_testkit::proxy::Proxy;
use pilotman_testkit::servers::{minio, shared_or_skip};
use pilotman_testkit::unique;

use super::gateway::{Fault, Server};
use crate::common::*;

/// One crowd keeps a small machine busy.
static MACHINE: Mutex<()> = Mutex::new(());

struct Store {
    url: String,
    port: u16,
    _machine: MutexGuard<'static, ()>,
}

/// The way to a store from some distance.
struct Route {
    url: String,
    _proxy: Proxy,
}

/// The times of one command, in seconds.
struct Turn {
    asked: f64,
    began: f64,
    ended: f64,
}

impl Store {
    fn minio() -> Option<Self> {
        let port = minio::port_of(shared_or_skip("minio")?.url()).unwrap();
        Some(Self::new(minio::url(port, &unique()), port))
    }

    fn table() -> Option<Self> {
        let server = shared_or_skip("postgres")?;
        let table = format!("crowd_{}", unique().replace('-', "_"));
        Some(Self::new(format!("{}?scope=lease&lock-table={table}", server.url()), server.ports()[0]))
    }

    fn new(url: String, port: u16) -> Self {
        let store = Self { url, port, _machine: MACHINE.lock().unwrap_or_else(PoisonError::into_inner) };
        store.at(0).run(&[], 0.0);
        store
    }

    fn at(&self, round_trip_ms: u64) -> Route {
        let (proxy, delay) = (Proxy::in_front_of(self.port).unwrap(), Duration::from_millis(round_trip_ms) / 2);
        proxy.delay(delay, delay);
        let url = self.url.replacen(&format!(":{}", self.port), &format!(":{}", proxy.port()), 1);
        assert_ne!(url, self.url);
        Route { url, _proxy: proxy }
    }
}

impl Route {
    fn command(&self, options: &[&str], script: &str) -> Command {
        let mut command = pilotman_command(&["run", "-w", "2m"]);
        command.args(options).args(["x", "--", "bash", "-c", script]);
        command.env("PILOTMAN_BACKEND", &self.url).env("LC_ALL", "C");
        command
    }

    fn run(&self, options: &[&str], seconds: f64) -> Turn {
        self.run_script(options, &format!("sleep {seconds}"))
    }

    fn run_script(&self, options: &[&str], script: &str) -> Turn {
        let asked = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs_f64();
        let script = format!("echo $EPOCHREALTIME; {script}; echo $EPOCHREALTIME");
        let output = self.command(options, &script).output().unwrap();
        assert_eq!(code(&output), 0, "{output:?}");
        assert!(!err(&output).contains("releas"), "{output:?}");
        let times: Vec<f64> = out(&output).lines().map(|line| line.parse().unwrap()).collect();
        Turn { asked, began: times[0], ended: times[1] }
    }

    /// Repeats a job while `goes_on`.
    fn repeat(&self, options: &[&str], seconds: f64, goes_on: impl Fn() -> bool) -> Vec<Turn> {
        std::iter::from_fn(|| goes_on().then(|| self.run(options, seconds))).collect()
    }

    fn assert_free(&self) {
        let output =
            pilotman_command(&["list", "--held", "--json"]).env("PILOTMAN_BACKEND", &self.url).output().unwrap();
        assert!(output.status.success() && !out(&output).contains("pid"), "{}", out(&output));
    }
}

fn together<T: Send>(count: usize, work: impl Fn() -> T + Sync) -> Vec<T> {
    thread::scope(|scope| {
        let threads: Vec<_> = (0..count).map(|_| scope.spawn(&work)).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    })
}

/// A holder whose first renewal never succeeds is ended after 25 s.
fn assert_distant_holders_survive(near: &Route, far: &Route) {
    let permits = ["--permits", "50"];
    let holders = together(4, || Running::start(far.command(&permits, "echo held; exec sleep 28"), "held"));
    let began = Instant::now();
    let turns = together(30, || near.repeat(&permits, 0.05, || began.elapsed() < Duration::from_secs(26)).len());
    let codes: Vec<_> = holders.into_iter().map(|holder| holder.finish().0.code()).collect();
    println!("{} turns, at least {:?} for each worker", turns.iter().sum::<usize>(), turns.iter().min());
    assert_eq!(codes, [Some(0); 4]);
    near.assert_free();
}

#[test]
#[ignore = "long: keeps the machine busy for a lease"]
fn distant_holders_keep_their_permits_on_s3_under_load_in_real_time() {
    let Some(store) = Store::minio() else { return };
    assert_distant_holders_survive(&store.at(30), &store.at(100));
}

#[test]
#[ignore = "long: keeps the machine busy for a lease"]
fn distant_holders_keep_their_permits_on_a_table_under_load_in_real_time() {
    let Some(store) = Store::table() else { return };
    assert_distant_holders_survive(&store.at(2), &store.at(70));
}

#[test]
#[ignore = "long: runs 60 commands at once"]
fn sixty_jobs_leave_no_permit_held_under_load_in_real_time() {
    let Some(store) = Store::minio() else { return };
    let route = store.at(50);
    let (_, took) = time_of(|| together(60, || route.run(&["--permits", "20"], 2.0)));
    println!("60 jobs took {took:?}");
    route.assert_free();
}

#[test]
#[ignore = "long: runs 50 commands at once"]
fn writer_follows_fifty_readers_under_load_in_real_time() {
    let Some(store) = Store::minio() else { return };
    let (route, scratch) = (store.at(0), Scratch::new());
    // All readers end at the same moment, when this file is unlocked.
    let gate = std::fs::File::create(scratch.path("gate")).unwrap();
    gate.lock().unwrap();
    let script = format!("cd '{}'; echo >> started; flock -s gate true", scratch.path("").display());
    thread::scope(|scope| {
        let readers = scope.spawn(|| together(50, || route.run_script(&["--shared"], &script).ended));
        until("all readers hold the lock", || scratch.read("started").len() == 50);
        let writer = scope.spawn(|| route.run(&["--exclusive"], 0.0));
        thread::sleep(Duration::from_secs(1));
        drop(gate);
        let delay = writer.join().unwrap().began - readers.join().unwrap().into_iter().fold(0.0, f64::max);
        println!("the writer began {delay:.2} s after the last reader's end");
        assert!((0.0..3.0).contains(&delay), "{delay}");
    });
}

#[test]
#[ignore = "long: waits beside a busy loop"]
fn distant_waiter_gets_a_turn_beside_a_loop_under_load_in_real_time() {
    let Some(store) = Store::table() else { return };
    assert_turn_beside_a_loop(&store.at(0), &store.at(70), 0.0);
    // The gaps between these writes are just too short for the waiter.
    assert_turn_beside_a_loop(&store.at(0), &store.at(100), 0.08);
}

fn assert_turn_beside_a_loop(near: &Route, far: &Route, seconds: f64) {
    let (began, is_served) = (Instant::now(), AtomicBool::new(false));
    thread::scope(|scope| {
        scope.spawn(|| {
            near.repeat(&[], seconds, || began.elapsed().as_secs() < 12 && !is_served.load(Ordering::Relaxed))
        });
        let Turn { asked, began, .. } = far.run(&[], 0.0);
        is_served.store(true, Ordering::Relaxed);
        println!("the distant waiter waited {:.2} s", began - asked);
        assert!(began - asked < 10.0);
    });
}

/// The benchmark's row `turns-table-postgres` bounds the time between two holders.
#[test]
#[ignore = "long: measures about 80 turns"]
fn sixteen_workers_take_turns_under_load_in_real_time() {
    let Some(store) = Store::table() else { return };
    let (route, began) = (store.at(2), Instant::now());
    let turns = together(16, || route.repeat(&[], 0.2, || began.elapsed() < Duration::from_secs(15)));
    let mut turns: Vec<_> = turns.into_iter().flatten().collect();
    turns.sort_by(|a, b| a.began.total_cmp(&b.began));
    let waits = || turns.iter().map(|turn| turn.began - turn.asked);
    let ratio = waits().fold(0.0, f64::max) / (waits().sum::<f64>() / turns.len() as f64);
    let gaps: Vec<_> = turns.windows(2).map(|pair| (pair[1].began - pair[0].ended) * 1000.0).collect();
    let idle = gaps.iter().sum::<f64>() / gaps.len() as f64;
    println!("the longest wait was {ratio:.2} times the mean, with {idle:.0} ms between holders");
    assert!(gaps.iter().all(|gap| *gap > 0.0), "two workers held the lock at once: {gaps:.0?}");
    assert!(ratio <= 2.0, "the longest wait was {ratio:.2} times the mean");
}

/// Google Cloud Storage and Cloudflare R2 have such a limit.
#[test]
fn one_write_a_second_leaves_no_lock_in_real_time() {
    static LAST_WRITE: Mutex<Option<Instant>> = Mutex::new(None);
    let Some(store) = Store::minio() else { return };
    for (retry_after, options) in [(0, &[][..]), (1, &[]), (0, &["--at-least", "1h"])] {
        let server = Server::Minio(store.port, unique());
        let gateway = server.gateway(move |_, line| {
            let mut last = (line.starts_with("PUT") && line.contains("x.json")).then(|| LAST_WRITE.lock().unwrap())?;
            if last.is_some_and(|last| last.elapsed() < Duration::from_secs(1)) {
                return Some(Fault::Refuse(429, retry_after));
            }
            *last = Some(Instant::now());
            None
        });
        let route = Route { url: gateway.url, ..store.at(0) };
        route.run(options, 0.0);
        route.assert_free();
    }
}

#[test]
fn short_wait_gets_a_lock_that_is_kept_for_a_dead_waiter_in_real_time() {
    let Some(store) = Store::minio() else { return };
    let route = store.at(0);
    let run = |arguments: &[&str]| {
        let mut command = pilotman_command(arguments);
        command.env("PILOTMAN_BACKEND", &route.url).args(["x", "--", "true"]);
        command
    };
    let reader = pilotman::blocking::Locks::connect(&route.url).unwrap().rw_lock("x").read().unwrap();
    let mut writer = run(&["run", "--exclusive"]).spawn().unwrap();
    until("the writer is in the queue", || code(&run(&["run", "-n", "--shared"]).output().unwrap()) == 75);
    writer.kill().unwrap();
    writer.wait().unwrap();
    reader.release().unwrap();
    let output = run(&["run", "-w", "1800ms", "--exclusive"]).output().unwrap();
    assert_eq!(code(&output), 0, "{output:?}");
}

#[test]
fn waiter_waits_out_the_holder_of_a_deleted_lease_in_real_time() {
    let Some((cluster, namespace)) = super::cluster() else { return };
    let (scratch, url) = (Scratch::new(), with_option(&cluster.url(&namespace), "lease=9s"));
    let guard = pilotman::blocking::Locks::connect(&url).unwrap().mutex("x").acquire().unwrap();
    let mut waiter = pilotman_command(&["run", "--json", "-w", "1m", "x", "--", "true"]);
    waiter.env("PILOTMAN_BACKEND", &url).stderr(std::fs::File::create(scratch.path("events")).unwrap());
    let mut waiter = waiter.spawn().unwrap();
    // Right after a renewal, the holder is slowest to notice.
    until("a wait and a renewal", || scratch.read("events").contains("waiting") && guard.renewals() > 0);
    let path = format!("/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases/x");
    assert_eq!(cluster.request("DELETE", &path, "").unwrap().0, 200);
    assert!(waiter.wait().unwrap().success());
    assert!(guard.ensure_held().is_err(), "the waiter ran beside the old holder");
}
