//! Tests of programs that end without `close`. Each program runs in a child process: this binary, started again for
//! the same test.

use std::future::pending;
use std::pin::pin;
use std::process::{self, Command};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Wake, Waker};
use std::time::{Duration, SystemTime};
use std::{env, thread};

use pilotman::{Locks, Primitive, blocking};
use pilotman_testkit::proxy::{Cut, Flow, Proxy};
use pilotman_testkit::servers::redis::{Client, Node};
use pilotman_testkit::servers::{Shared, is_skipped, shared_or_skip};
use pilotman_testkit::wait::eventually;
use pilotman_testkit::{Process, unique};
use tokio::runtime::Runtime;

const TIMEOUT: Duration = Duration::from_secs(30);
/// An exit that is faster than this has not waited for a hung server, which takes 2 s.
const NO_WAIT: Duration = Duration::from_millis(1500);
/// The environment variable that gives the child its URL and its lock's name.
const ARGUMENTS: &str = "PILOTMAN_TEST_EXIT";
const END_MARK: &str = "the program ends at ";

/// The program of a test.
struct Program {
    test: String,
}

impl Program {
    /// In the child, calls `main` with a URL and a lock's name, and returns `None`. `main` must be a closure in the
    /// test function, and must call [`mark_end`].
    fn new<F: FnOnce(&str, &str)>(main: F) -> Option<Self> {
        if let Ok(arguments) = env::var(ARGUMENTS) {
            let (url, name) = arguments.split_once(' ').unwrap();
            main(url, name);
            return None;
        }
        let (_crate, path) = std::any::type_name::<F>().split_once("::").unwrap();
        Some(Self { test: path.trim_end_matches("::{{closure}}").to_owned() })
    }

    /// Runs the program, and returns how long its exit took.
    fn run(&self, url: &str, name: &str) -> Duration {
        let directory = tempfile::tempdir().unwrap();
        let mut command = Command::new(env::current_exe().unwrap());
        command.args([&self.test, "--exact", "--nocapture", "--include-ignored", "--test-threads=1"]);
        command.env(ARGUMENTS, format!("{url} {name}"));
        let mut child = Process::spawn("the program", command, &directory.path().join("log")).unwrap();
        let (status, exited_at) = (child.wait_exit(TIMEOUT).unwrap(), since_epoch());
        let log = std::fs::read_to_string(child.log()).unwrap();
        assert!(status.success(), "{status}: {log}");
        let mark = log.split_once(END_MARK).and_then(|(_, rest)| rest.lines().next()?.parse().ok());
        exited_at.saturating_sub(Duration::from_micros(mark.unwrap_or_else(|| panic!("no end mark: {log}"))))
    }

    /// Runs the program on Redis, and asserts that it exits without a long wait. Returns whether it left its lock held.
    fn leaves_lock(&self, redis: &Shared) -> bool {
        let name = unique();
        let exit_time = self.run(redis.url(), &name);
        assert!(exit_time < NO_WAIT, "the exit took {exit_time:?}");
        is_held(&connect(redis.url()), &name)
    }
}

fn since_epoch() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap()
}

fn mark_end() {
    println!("{END_MARK}{}", since_epoch().as_micros());
}

fn connect(url: &str) -> blocking::Locks {
    blocking::Locks::connect(url).unwrap()
}

fn is_held(locks: &blocking::Locks, name: &str) -> bool {
    !locks.inspect(name, Primitive::Mutex).unwrap().holders.is_empty()
}

/// Starts a proxy that delays requests, and returns it with its URL. It runs until the program has exited, and requests
/// that it still has then are lost.
fn slow_link(url: &str) -> (&'static Proxy, String) {
    let proxy = Proxy::in_front_of(url.rsplit(':').next().unwrap().parse().unwrap()).unwrap();
    proxy.delay(Duration::from_millis(30), Duration::ZERO);
    let url = format!("redis://127.0.0.1:{}", proxy.port());
    (Box::leak(Box::new(proxy)), url)
}

fn quorum_url(ports: &[u16]) -> String {
    let hosts: Vec<_> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    format!("redlock://{}?quorum-name=exit", hosts.join(","))
}

fn start_quorum() -> Option<[Node; 3]> {
    (!is_skipped("redis")).then(|| [(); 3].map(|()| Node::start(&[]).unwrap()))
}

fn is_on_node(port: u16, key: &str) -> bool {
    Client::connect(port).unwrap().call(&["EXISTS", key]).unwrap().integer() == Some(1)
}

fn blocking_main(url: &str, name: &str) -> pilotman::Result<()> {
    let locks = blocking::Locks::connect(url)?;
    let _guard = locks.mutex(name).try_acquire_for(Duration::from_secs(10))?.expect("the lock is free");
    mark_end();
    Ok(())
}

#[tokio::main]
async fn async_main(url: &str, name: &str) -> Result<(), Box<dyn std::error::Error>> {
    let locks = Locks::connect(url).await?;
    let _guard = locks.mutex(name).acquire().await?;
    mark_end();
    "no number".parse::<u32>()?;
    locks.close().await;
    Ok(())
}

fn main_with_static(url: &str, name: &str) -> ! {
    static LOCKS: OnceLock<blocking::Locks> = OnceLock::new();
    let guard = LOCKS.get_or_init(|| connect(url)).mutex(name).acquire().unwrap();
    mark_end();
    drop(guard);
    process::exit(0)
}

/// Runs the program that the lock's name starts with.
fn ordinary_main(url: &str, name: &str) -> pilotman::Result<()> {
    match name.split_once('-').unwrap().0 {
        "blocking" => blocking_main(url, name)?,
        "async" => assert!(async_main(url, name).unwrap_err().is::<std::num::ParseIntError>()),
        _ => main_with_static(url, name),
    }
    Ok(())
}

/// Runs each ordinary program on a backend, and returns how many runs left a lock. On a quorum, one key on any of the
/// `nodes` counts.
fn count_locks_left(program: &Program, url: &str, nodes: &[u16], runs: usize) -> usize {
    let observer = connect(url);
    observer.check().unwrap();
    let count = |main| {
        let leaves_lock = |_: &usize| {
            let name = format!("{main}-{}", unique());
            program.run(url, &name);
            let key = observer.physical_name(&name, Primitive::Mutex).unwrap();
            is_held(&observer, &name) || nodes.iter().any(|port| is_on_node(*port, &key))
        };
        let left = (0..runs).filter(leaves_lock).count();
        println!("{}, {main}: {left} of {runs} runs left a lock", observer.backend_kind());
        left
    };
    ["blocking", "async", "static"].into_iter().map(count).sum()
}

fn assert_no_backend_keeps_a_lock(program: &Program, runs: usize) {
    let servers = [
        ("redis", true),
        ("etcd", cfg!(feature = "etcd")),
        ("zookeeper", cfg!(feature = "zookeeper")),
        ("azurite", cfg!(feature = "azure")),
    ];
    let servers = servers.into_iter().filter(|(_, is_built)| *is_built).filter_map(|(name, _)| shared_or_skip(name));
    let mut left: usize = servers.map(|server| count_locks_left(program, server.url(), &[], runs)).sum();
    if let Some(nodes) = start_quorum() {
        let ports = nodes.each_ref().map(Node::port);
        left += count_locks_left(program, &quorum_url(&ports), &ports, runs);
    }
    assert_eq!(left, 0);
}

#[test]
fn ordinary_programs_leave_no_lock_in_real_time() {
    let Some(program) = Program::new(|url, name| ordinary_main(url, name).unwrap()) else { return };
    assert_no_backend_keeps_a_lock(&program, 3);
}

#[test]
#[ignore = "long: runs 1500 programs"]
fn ordinary_programs_leave_no_lock_in_100_runs() {
    let Some(program) = Program::new(|url, name| ordinary_main(url, name).unwrap()) else { return };
    assert_no_backend_keeps_a_lock(&program, 100);
}

/// Runs `main` on Redis, and asserts that the exit is prompt and leaves the lock free.
fn assert_released(main: impl FnOnce(&str, &str)) {
    let Some(program) = Program::new(main) else { return };
    let Some(redis) = shared_or_skip("redis") else { return };
    assert!(!program.leaves_lock(&redis));
}

#[test]
fn leader_task_that_is_dropped_after_close_resigns_in_real_time() {
    assert_released(|url, name| {
        let (runtime, locks) = (Runtime::new().unwrap(), Locks::open(&slow_link(url).1).unwrap());
        let leadership = runtime.block_on(locks.election(name).campaign("me")).unwrap();
        runtime.spawn(async move {
            let _leadership = leadership;
            pending::<()>().await;
        });
        runtime.block_on(locks.close());
        mark_end();
    });
}

#[test]
fn release_that_is_no_longer_polled_completes_in_real_time() {
    assert_released(|url, name| {
        let locks = connect(&slow_link(url).1);
        let guard = Runtime::new().unwrap().block_on(locks.as_async().mutex(name).acquire()).unwrap();
        let mut release = pin!(guard.release());
        let _ = release.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        mark_end();
        process::exit(0);
    });
}

#[test]
fn grant_for_a_dropped_acquire_is_released_in_real_time() {
    assert_released(|url, name| {
        let ((proxy, slow_url), observer) = (slow_link(url), connect(url));
        let mutex = Locks::open(&slow_url).unwrap().mutex(name);
        let holder = observer.mutex(name).acquire().unwrap();
        let runtime = Runtime::new().unwrap();
        runtime.spawn(async move { mutex.acquire().await.map(drop) });
        eventually("the task should wait", || observer.inspect(name, Primitive::Mutex).unwrap().waiters == Some(1));
        proxy.replies(Flow::Hold);
        holder.release().unwrap();
        assert!(is_held(&observer, name), "the server should have handed the lock off");
        drop(runtime);
        proxy.replies(Flow::Pass);
        mark_end();
    });
}

#[test]
fn releases_that_keep_coming_do_not_prolong_the_exit_in_real_time() {
    assert_released(|url, name| {
        let locks = connect(&slow_link(url).1);
        for _ in 0..4 {
            let locks = locks.clone();
            thread::spawn(move || {
                while let Ok(guard) = locks.mutex(unique()).acquire() {
                    drop(guard);
                }
            });
        }
        drop(locks.mutex(name).acquire().unwrap());
        mark_end();
    });
}

#[test]
fn live_guard_stays_held_and_neither_it_nor_a_waiter_delays_the_exit_in_real_time() {
    let main = |url: &str, name: &str| {
        let (proxy, slow_url) = slow_link(url);
        let (observer, waiter) = (connect(url), connect(&slow_url).mutex(name));
        let _guard = observer.mutex(name).acquire().unwrap();
        thread::spawn(move || waiter.acquire().map(drop));
        eventually("the thread should wait", || observer.inspect(name, Primitive::Mutex).unwrap().waiters == Some(1));
        proxy.requests(Flow::Hold);
        mark_end();
        process::exit(0);
    };
    let Some(program) = Program::new(main) else { return };
    let Some(redis) = shared_or_skip("redis") else { return };
    assert!(program.leaves_lock(&redis));
}

#[test]
fn hung_server_does_not_delay_the_exit_if_nothing_is_pending_in_real_time() {
    assert_released(|url, name| {
        let (proxy, url) = slow_link(url);
        let locks = connect(&url);
        locks.mutex(name).acquire().unwrap().release().unwrap();
        proxy.requests(Flow::Hold);
        mark_end();
        process::exit(0);
    });
}

#[test]
fn server_that_was_never_reached_does_not_delay_the_exit_in_real_time() {
    assert_released(|url, name| {
        let (proxy, url) = slow_link(url);
        proxy.refuse();
        connect(&url).mutex(name).acquire().unwrap_err();
        mark_end();
    });
}

/// Starts a release that gets no answer.
fn hang_release(url: &str, name: &str) -> blocking::Locks {
    let (proxy, url) = slow_link(url);
    let locks = connect(&url);
    let _guard = locks.mutex(name).acquire().unwrap();
    proxy.requests(Flow::Hold);
    locks
}

#[test]
fn hung_servers_cost_one_wait_in_total_in_real_time() {
    let main = |url: &str, _: &str| {
        (0..5).for_each(|_| drop(hang_release(url, &unique())));
        mark_end();
    };
    let Some(program) = Program::new(main) else { return };
    let Some(redis) = shared_or_skip("redis") else { return };
    let exit_time = program.run(redis.url(), &unique());
    assert!(NO_WAIT < exit_time && exit_time < 4 * NO_WAIT, "the exit took {exit_time:?}");
}

#[test]
fn exit_waits_for_other_releases_but_not_for_those_that_close_gave_up_on_in_real_time() {
    assert_released(|url, name| {
        let _guard = connect(&slow_link(url).1).mutex(name).acquire().unwrap();
        hang_release(url, &unique()).close();
        mark_end();
    });
}

#[test]
fn exit_on_the_io_thread_does_not_wait_for_itself_in_real_time() {
    struct Exit;
    impl Wake for Exit {
        fn wake(self: Arc<Self>) {
            assert_eq!(thread::current().name(), Some("pilotman-io"));
            mark_end();
            process::exit(0);
        }
    }
    assert_released(|url, _| {
        let (proxy, url) = slow_link(url);
        let locks = Locks::open(&url).unwrap();
        proxy.requests(Flow::Hold);
        let mut check = pin!(locks.check());
        assert!(check.as_mut().poll(&mut Context::from_waker(&Arc::new(Exit).into())).is_pending());
        proxy.requests(Flow::Pass);
        thread::sleep(TIMEOUT);
    });
}

#[test]
fn release_reaches_a_quorum_node_that_has_to_reconnect_in_real_time() {
    let main = |ports: &str, name: &str| {
        let mut ports: Vec<u16> = ports.split(',').map(|port| port.parse().unwrap()).collect();
        let proxy = Box::leak(Box::new(Proxy::in_front_of(ports[0]).unwrap()));
        let slow_node = std::mem::replace(&mut ports[0], proxy.port());
        let locks = connect(&quorum_url(&ports));
        locks.check().unwrap();
        let guard = locks.mutex(name).acquire().unwrap();
        let key = locks.physical_name(name, Primitive::Mutex).unwrap();
        eventually("the node should get the hold", || is_on_node(slow_node, &key));
        proxy.delay(Duration::from_millis(5), Duration::ZERO);
        proxy.cut(Cut::Reset);
        guard.release().unwrap();
        mark_end();
    };
    let Some(program) = Program::new(main) else { return };
    let Some(nodes) = start_quorum() else { return };
    let (ports, name) = (nodes.each_ref().map(Node::port), unique());
    program.run(&ports.map(|port| port.to_string()).join(","), &name);
    let key = connect(&quorum_url(&ports)).physical_name(&name, Primitive::Mutex).unwrap();
    assert!(!is_on_node(ports[0], &key));
}
