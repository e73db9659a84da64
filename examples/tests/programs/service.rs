//! Runs three copies of the service through stalls, a restart of its servers, and a rolling restart.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use std::{fs, mem};

use pilotman::Primitive;
use pilotman::blocking::Locks;
use pilotman_testkit::Process;
use pilotman_testkit::proxy::{Flow, Proxy};
use pilotman_testkit::servers::postgres::Postgres;
use pilotman_testkit::servers::redis::Node;
use pilotman_testkit::wait::eventually as until;
use tempfile::TempDir;

use crate::alerts;

const TIMEOUT: Duration = Duration::from_secs(30);

#[test]
fn service_survives_restarts_with_locks_on_postgres() {
    run(None);
}

#[test]
fn service_survives_restarts_with_locks_on_redis() {
    // Without persistence, a restart of Redis loses the holds and the election's record.
    run(Some(Node::start(&["--appendonly", "yes", "--appendfsync", "no"]).unwrap()));
}

#[test]
fn service_starts_its_own_servers() {
    for (arguments, backend) in [(&[][..], "postgres"), (&["redis"][..], "redis")] {
        let (temp_dir, mut command) = (tempfile::tempdir().unwrap(), service_command());
        command.args(arguments).env_remove("DATABASE_URL").env_remove("PILOTMAN_BACKEND");
        // `cargo xtask test` would point it to the shared servers.
        command.env_remove("PILOTMAN_TEST_SERVER_POSTGRES").env_remove("PILOTMAN_TEST_SERVER_REDIS");
        let mut process = Process::spawn("service", command, &temp_dir.path().join("log")).unwrap();
        let address = address_of(&mut process);
        assert_eq!(post(address, "ada").unwrap(), (201, "invoice 1 for ada\n".to_owned()));
        assert!(request(address, "GET /metrics").unwrap().1.contains(&format!("backend=\"{backend}\"")));
        assert!(process.terminate().unwrap().success());
    }
}

#[test]
fn copies_write_each_report_once_and_go_on_after_an_outage() {
    let mut deployment = Deployment::new(None, "* * * * * *");
    let count_reports = |deployment: &Deployment| -> usize {
        deployment.database.sql("SELECT count(*) FROM reports").unwrap().trim().parse().unwrap()
    };
    let mut copies = deployment.start::<3>();
    until("two reports", || count_reports(&deployment) >= 2);
    for copy in copies.iter_mut() {
        assert!(copy.process.terminate().unwrap().success());
    }
    assert_eq!(deployment.count_lines("report: the job ran"), count_reports(&deployment));

    let _copies = deployment.start::<3>();
    deployment.restart_servers();
    let before = count_reports(&deployment);
    until("a report after the outage", || count_reports(&deployment) > before);
}

#[test]
fn service_exports_each_series_that_its_alerts_name() {
    let mut deployment = Deployment::new(Some(Node::start(&[]).unwrap()), "0 0 29 2 *");
    let [copy] = deployment.start();
    let metrics = || request(copy.address, "GET /metrics").unwrap().1;
    until("a leader", || is_ready(copy.address));

    // Without Redis, a stalled request can't renew and loses its lock. The leader steps down in time but can't release,
    // and a new request can't acquire.
    let stalled = deployment.start_stalled_request(&copy, "ada");
    let holds = || {
        metrics()
            .lines()
            .filter_map(|line| line.strip_prefix("pilotman_holds{")?.rsplit(' ').next()?.parse::<u32>().ok())
            .sum::<u32>()
    };
    until("the request's guard", || holds() == 2);
    deployment.redis.as_mut().unwrap().kill().unwrap();
    until("the end of both holds", || holds() == 0);
    copy.proxy.requests(Flow::Pass);
    stalled.join().unwrap();
    assert_eq!(post(copy.address, "bob").unwrap().0, 503);

    for selector in alerts::selectors("Watch a service") {
        until(&format!("the series {selector:?}"), || selector.is_in(&metrics()));
    }
}

#[test]
fn command_prints_each_series_that_the_alerts_for_jobs_name() {
    // `cargo xtask guide` puts the command beside the examples.
    let (program, temp_dir) =
        (Path::new(env!("CARGO_BIN_EXE_service")).with_file_name("pilotman"), tempfile::tempdir().unwrap());
    let pilotman = |arguments: &[&str]| {
        let mut command = Command::new(&program);
        command.args(arguments).env("PILOTMAN_BACKEND", format!("file://{}", temp_dir.path().display()));
        let output = command.output().expect("build the command first: cargo build -p pilotman-cli");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    pilotman(&["run", "--once-per", "day", "nightly", "--", "true"]);
    let metrics = pilotman(&["jobs", "--prometheus"]);
    for selector in alerts::selectors("Watch scheduled jobs") {
        assert!(selector.is_in(&metrics), "{selector:?} is not in:\n{metrics}");
    }
}

#[test]
fn handler_of_the_sqlx_page_pays_once_and_fences_its_write() {
    let (database, temp_dir) = (Postgres::start(&[]).unwrap(), tempfile::tempdir().unwrap());
    let sql = |sql: &str| database.sql(sql).unwrap();
    let page = include_str!("../../../docs/sqlx.md");
    sql(page.split_once("```sql,tested\n").unwrap().1.split_once("```").unwrap().0);
    // A slow insert lets requests overlap unless something keeps them apart.
    sql("ALTER TABLE payments ADD pause text DEFAULT pg_sleep(0.2)::text");
    let mut replicas = ["a", "b"].map(|name| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_sqlx_axum"));
        command.env("DATABASE_URL", database.url()).env("LISTEN", "127.0.0.1:0");
        Process::spawn(name, command, &temp_dir.path().join(name)).unwrap()
    });
    let [a, b] = replicas.each_mut().map(address_of);
    let pay = |address| request(address, "POST /invoices/42/pay").unwrap();

    let mut statuses = [a, b, a, b].map(|to| thread::spawn(move || pay(to))).map(|sent| sent.join().unwrap().0);
    statuses.sort_unstable();
    assert_eq!(statuses, [200, 200, 200, 201]);

    sql("DELETE FROM payments; UPDATE pilotman_fence SET epoch = 1");
    let (status, text) = pay(a);
    assert!(status == 503 && text.contains("the write was rejected"), "{status} {text}");
    assert_eq!(sql("SELECT count(*) FROM payments").trim(), "0");

    for replica in &mut replicas {
        assert!(Command::new("sh").args(["-c", &format!("kill -INT {}", replica.id())]).status().unwrap().success());
        assert!(replica.wait_exit(TIMEOUT).unwrap().success());
    }
    let locks = Locks::connect(&format!("{}?scope=lease", database.url())).unwrap().list().unwrap();
    assert!(locks.iter().all(|lock| lock.holders.is_empty()), "{locks:?}");
}

fn run(redis: Option<Node>) {
    // The job's acquisitions would disturb the counts of the requests' locks, so it has a test of its own.
    let mut deployment = Deployment::new(redis, "0 0 29 2 *");
    let mut copies = deployment.start::<3>();
    let leader = deployment.await_working_leader(&copies);
    concurrent_requests_take_turns(&copies);
    deployment.late_write_is_rejected(&copies[(leader + 1) % 3], &copies[leader]);

    let traffic = Traffic::start(&copies);
    deployment.restart_servers();
    let leader = deployment.await_working_leader(&copies);
    // On PostgreSQL, a paused leader keeps its term.
    if deployment.redis.is_some() {
        copies[leader].process.freeze().unwrap();
        until("a takeover", || [1, 2].iter().any(|other| is_ready(copies[(leader + other) % 3].address)));
        copies[leader].process.thaw().unwrap();
        assert_eq!(request(copies[leader].address, "GET /ready").unwrap().0, 503, "the paused leader is still ready");
        deployment.await_working_leader(&copies);
    }
    for index in 0..3 {
        traffic.send_to(copies.iter().filter(|copy| copy.address != copies[index].address));
        deployment.stop(&mut copies[index]);
        [copies[index]] = deployment.start();
        traffic.send_to(&copies);
        deployment.await_working_leader(&copies);
    }
    let mut numbers = traffic.finish();

    for copy in &copies {
        let (status, metrics) = request(copy.address, "GET /metrics").unwrap();
        assert!(status == 200 && metrics.contains("pilotman_attempts_total{") && metrics.contains("pilotman_holds{"));
    }
    for copy in copies.iter_mut() {
        deployment.stop(copy);
    }
    let locks = deployment.locks().list().unwrap();
    assert!(locks.iter().all(|lock| lock.holders.is_empty()), "{locks:?}");

    let sql = |query: &str| deployment.database.sql(query).unwrap().trim().to_owned();
    // A request may commit and still fail, so the table can have more invoices than the clients know of.
    let count: u32 = sql("SELECT count(*) FROM invoices WHERE customer = 'ada'").parse().unwrap();
    numbers.sort_unstable();
    assert!(numbers.is_sorted_by(|a, b| a < b) && numbers.last().is_some_and(|last| *last <= count), "{numbers:?}");
    let terms = sql("SELECT sent_in_term FROM invoices WHERE customer = 'ada' AND sent_in_term > 0 ORDER BY number");
    let terms: Vec<u64> = terms.lines().map(|term| term.parse().unwrap()).collect();
    assert!(terms.is_sorted() && terms.first() < terms.last(), "{terms:?}");
}

fn concurrent_requests_take_turns(copies: &[Instance; 3]) {
    let requests = [0, 0, 1, 1, 2, 2].map(|index| {
        let address = copies[index].address;
        thread::spawn(move || post(address, "dora").unwrap())
    });
    let mut answers = requests.map(|request| request.join().unwrap());
    answers.sort();
    assert_eq!(answers, [1, 2, 3, 4, 5, 6].map(|number| (201, format!("invoice {number} for dora\n"))));
}

/// The servers, and the logs of all copies.
struct Deployment {
    database: Postgres,
    redis: Option<Node>,
    schedule: &'static str,
    logs: TempDir,
}

/// One process of the service. Its sqlx pool connects through a proxy, and its locks connect directly.
struct Instance {
    process: Process,
    address: SocketAddr,
    proxy: Proxy,
}

impl Deployment {
    fn new(redis: Option<Node>, schedule: &'static str) -> Self {
        Self { database: Postgres::start(&[]).unwrap(), redis, schedule, logs: tempfile::tempdir().unwrap() }
    }

    fn locks_url(&self) -> String {
        self.redis.as_ref().map_or_else(|| self.database.url(), |redis| format!("{}?lease=9s", redis.url()))
    }

    fn locks(&self) -> Locks {
        Locks::connect(&self.locks_url()).unwrap()
    }

    /// Starts copies at the same time.
    fn start<const N: usize>(&self) -> [Instance; N] {
        let started = [(); N].map(|()| {
            let (proxy, mut command) = (Proxy::in_front_of(self.database.port()).unwrap(), service_command());
            let url = self.database.url().replace(&format!(":{}", self.database.port()), &format!(":{}", proxy.port()));
            command.env("DATABASE_URL", url).env("PILOTMAN_BACKEND", self.locks_url());
            command.env("REPORT_SCHEDULE", self.schedule);
            (Process::spawn("service", command, &self.logs.path().join(pilotman_testkit::unique())).unwrap(), proxy)
        });
        started.map(|(mut process, proxy)| Instance { address: address_of(&mut process), process, proxy })
    }

    /// Sends `SIGTERM` in the middle of a request, which the copy must finish before it resigns and exits.
    fn stop(&self, copy: &mut Instance) {
        let request = self.start_stalled_request(copy, "cleo");
        let status = thread::scope(|scope| {
            let exit = scope.spawn(|| copy.process.terminate().unwrap());
            until("the listener's end", || TcpStream::connect(copy.address).is_err());
            copy.proxy.requests(Flow::Pass);
            exit.join().unwrap()
        });
        assert!(status.success(), "{status}");
        assert_eq!(request.join().unwrap().0, 201);
        let leader = self.locks().election("sender").leader().unwrap();
        assert!(leader.is_none_or(|leader| leader.value() != copy.address.to_string()));
    }

    /// Starts a request that holds its lock but can't reach the database.
    fn start_stalled_request(&self, copy: &Instance, customer: &'static str) -> JoinHandle<(u16, String)> {
        let (locks, address, name) = (self.locks(), copy.address, format!("customer:{customer}"));
        let is_held = || !locks.inspect(&name, Primitive::Mutex).unwrap().holders.is_empty();
        until("a free lock", || !is_held());
        copy.proxy.requests(Flow::Hold);
        let request = thread::spawn(move || post(address, customer).unwrap());
        until("the request's lock", is_held);
        request
    }

    fn late_write_is_rejected(&self, stalled: &Instance, other: &Instance) {
        let acquires = || {
            let metrics = request(stalled.address, "GET /metrics").unwrap().1;
            metrics.lines().find(|line| line.contains("outcome=\"acquired\"")).unwrap().to_owned()
        };
        let (before, late) = (acquires(), self.start_stalled_request(stalled, "eve"));
        // The server shows a holder before the request has its guard.
        until("the request's guard", || acquires() != before);
        self.locks().force_release("customer:eve", Primitive::Mutex).unwrap();
        assert_eq!(post(other.address, "eve").unwrap(), (201, "invoice 1 for eve\n".to_owned()));
        let (status, message) = late.join().unwrap();
        assert!(status == 503 && message.contains("the lock was lost"), "{status} {message}");
        stalled.proxy.requests(Flow::Pass);

        // A holder that has not noticed its loss meets a newer fence.
        self.database.sql("UPDATE pilotman_fence SET epoch = 1 WHERE lock_name = 'customer:eve'").unwrap();
        let (status, message) = post(stalled.address, "eve").unwrap();
        assert!(status == 503 && message.contains("the write was rejected"), "{status} {message}");
        assert_eq!(self.database.sql("SELECT count(*) FROM invoices WHERE customer = 'eve'").unwrap().trim(), "1");
    }

    fn restart_servers(&mut self) {
        self.database.terminate().unwrap();
        if let Some(redis) = &mut self.redis {
            redis.terminate().unwrap();
            redis.restart().unwrap();
        }
        self.database.restart().unwrap();
    }

    /// Waits until every copy has written an invoice and a leader has sent them. Returns that leader's index.
    fn await_working_leader(&self, copies: &[Instance; 3]) -> usize {
        for copy in copies {
            until("an invoice", || post(copy.address, "bob").unwrap().0 == 201);
        }
        let unsent = "SELECT count(*) FROM invoices WHERE customer = 'bob' AND sent_in_term IS NULL";
        until("the leader's work", || self.database.sql(unsent).unwrap().trim() == "0");
        let mut leader = None;
        until("a ready leader", || {
            leader = copies.iter().position(|copy| is_ready(copy.address));
            leader.is_some()
        });
        leader.unwrap()
    }

    fn logs(&self) -> Vec<String> {
        let files = fs::read_dir(self.logs.path()).unwrap();
        files.map(|file| fs::read_to_string(file.unwrap().path()).unwrap()).collect()
    }

    fn count_lines(&self, prefix: &str) -> usize {
        self.logs().iter().flat_map(|log| log.lines()).filter(|line| line.starts_with(prefix)).count()
    }
}

impl Drop for Deployment {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("{}", self.logs().join("---\n"));
        }
    }
}

/// A client that keeps posting invoices, and a probe that looks for two ready leaders.
struct Traffic {
    addresses: Arc<Mutex<Vec<SocketAddr>>>,
    is_over: Arc<AtomicBool>,
    threads: Vec<JoinHandle<Vec<u32>>>,
}

impl Traffic {
    fn start(copies: &[Instance]) -> Self {
        let mut traffic = Self { addresses: Arc::default(), is_over: Arc::default(), threads: Vec::new() };
        traffic.send_to(copies);
        traffic.repeat(|addresses| {
            let created = addresses.iter().flat_map(|address| post(*address, "ada")).filter(|answer| answer.0 == 201);
            created.map(|(_, text)| text.split(' ').nth(1).unwrap().parse().unwrap()).collect()
        });
        traffic.repeat(|addresses| {
            let start = Instant::now();
            let ready: Vec<_> = addresses.iter().filter(|address| is_ready(**address)).collect();
            // Two answers may straddle a takeover, so ask the first copy again. It can't lead again within a second.
            let overlap = ready.len() > 1 && is_ready(*ready[0]) && start.elapsed() < Duration::from_secs(1);
            assert!(!overlap, "two leaders are ready: {ready:?}");
            Vec::new()
        });
        traffic
    }

    /// Repeats `round` on a new thread, and collects the invoice numbers that it returns.
    fn repeat(&mut self, round: fn(&[SocketAddr]) -> Vec<u32>) {
        let (addresses, is_over) = (self.addresses.clone(), self.is_over.clone());
        self.threads.push(thread::spawn(move || {
            let mut numbers = Vec::new();
            while !is_over.load(Ordering::SeqCst) {
                let addresses = addresses.lock().unwrap().clone();
                numbers.extend(round(&addresses));
                thread::sleep(Duration::from_millis(20));
            }
            numbers
        }));
    }

    fn send_to<'a>(&self, copies: impl IntoIterator<Item = &'a Instance>) {
        *self.addresses.lock().unwrap() = copies.into_iter().map(|copy| copy.address).collect();
    }

    fn finish(mut self) -> Vec<u32> {
        let threads = mem::take(&mut self.threads);
        drop(self);
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    }
}

impl Drop for Traffic {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::SeqCst);
    }
}

fn service_command() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_service"));
    command.env("PORT", "0");
    command
}

/// Waits until the service listens.
pub(crate) fn address_of(process: &mut Process) -> SocketAddr {
    let read = |log: &Path| -> Option<SocketAddr> {
        fs::read_to_string(log).ok()?.split_once("listening on http://")?.1.split_once('\n')?.0.parse().ok()
    };
    let log = process.log().to_owned();
    process.wait_ready(TIMEOUT, || read(&log).is_some()).unwrap();
    read(&log).unwrap()
}

fn is_ready(address: SocketAddr) -> bool {
    request(address, "GET /ready").is_ok_and(|(status, _)| status == 200)
}

fn post(address: SocketAddr, customer: &str) -> io::Result<(u16, String)> {
    request(address, &format!("POST /customers/{customer}/invoices"))
}

fn request(address: SocketAddr, method_and_path: &str) -> io::Result<(u16, String)> {
    response(send(address, method_and_path, "")?)
}

pub(crate) fn send(address: SocketAddr, method_and_path: &str, body: &str) -> io::Result<TcpStream> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let headers = format!("Host: {address}\r\nConnection: close\r\nContent-Length: {}", body.len());
    stream.write_all(format!("{method_and_path} HTTP/1.1\r\n{headers}\r\n\r\n{body}").as_bytes())?;
    Ok(stream)
}

/// Returns the status and the body of the response.
pub(crate) fn response(mut stream: TcpStream) -> io::Result<(u16, String)> {
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    let parse = || Some((answer.split(' ').nth(1)?.parse().ok()?, answer.split_once("\r\n\r\n")?.1.to_owned()));
    parse().ok_or_else(|| io::Error::other(format!("invalid response: {answer:?}")))
}
