//! Tests of programs whose log panics or blocks. Each has a global subscriber, and so a process of its own.

mod ending;
mod lines;
mod losses;
mod others;

use std::future::pending;
use std::io::{self, Write};
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::Duration;
use std::{env, fs, panic, thread};

use pilotman::Locks;
use pilotman_testkit::proxy::Proxy;
use pilotman_testkit::servers::{Shared, is_skipped};
use pilotman_testkit::wait::eventually;
use pilotman_testkit::{Process, harness, unique};
use tracing_subscriber::fmt::format::FmtSpan;

const CHILD_VARIABLE: &str = "PILOTMAN_TEST_BROKEN_LOG";
const HOLDERS: usize = 6;
const LEASE: Duration = Duration::from_secs(3);
const TIMEOUT: Duration = Duration::from_secs(20);

/// The filter of `tracing_subscriber::fmt::init()`.
const INFO: &str = "info";
/// Leaves out the drivers, whose lines pilotman can't protect.
const DEBUG: &str = "pilotman=debug";

/// How often the subscriber has panicked, or has begun to write to its stalled log.
static FAILED_LINES: AtomicUsize = AtomicUsize::new(0);

/// Runs `main` in a child process, whose standard error is a full disk. `main` must be a closure in the test function.
/// Returns the child's standard output, or `None` in the child itself and if one of the `servers` is missing.
fn in_own_process<F: FnOnce()>(servers: &[&str], main: F) -> Option<String> {
    if env::var_os(CHILD_VARIABLE).is_some() {
        panic::set_hook(Box::new(|panic| {
            FAILED_LINES.fetch_add(1, Ordering::SeqCst);
            println!("{panic}");
        }));
        main();
        return None;
    }
    if servers.iter().any(|server| is_skipped(server)) {
        return None;
    }
    let (_crate, path) = std::any::type_name::<F>().split_once("::").unwrap();
    let mut command = Command::new("sh");
    command.args(["-c", r#"exec "$@" 2>/dev/full"#, "sh"]).arg(env::current_exe().unwrap());
    command.args(harness::only(path.trim_end_matches("::{{closure}}"))).env(CHILD_VARIABLE, "1");
    let directory = tempfile::tempdir().unwrap();
    let mut child = Process::spawn("the program", command, &directory.path().join("log")).unwrap();
    let status = child.wait_exit(3 * TIMEOUT);
    let output = fs::read_to_string(child.log()).unwrap();
    assert!(status.as_ref().is_ok_and(|status| status.success()), "{status:?}: {output}");
    Some(output)
}

/// The process's log, which works until it [fails](Self::fail).
enum Log {
    /// Fails from the start.
    FullDisk,
    /// A socket that nobody reads, like that of a journal that hangs.
    Unread(&'static UnixStream),
}

impl Log {
    /// The subscriber can't write its line, and panics because it can't write its complaint either.
    fn panicking(filter: &str) -> Self {
        tracing_subscriber::fmt()
            .with_env_filter(filter)
            .with_span_events(FmtSpan::FULL)
            .with_writer(io::stderr)
            .init();
        Self::FullDisk
    }

    fn stalling(filter: &str) -> Self {
        Self::stalling_with_span_events(filter, FmtSpan::NONE)
    }

    fn stalling_with_span_events(filter: &str, span_events: FmtSpan) -> Self {
        let (socket, _unread) = &*Box::leak(Box::new(UnixStream::pair().unwrap()));
        let writer = move || {
            FAILED_LINES.fetch_add(1, Ordering::SeqCst);
            socket
        };
        tracing_subscriber::fmt().with_env_filter(filter).with_span_events(span_events).with_writer(writer).init();
        Self::Unread(socket)
    }

    fn fail(&self) {
        if let Self::Unread(mut socket) = *self {
            socket.set_nonblocking(true).unwrap();
            while socket.write(&[0; 1024]).is_ok() {}
            socket.set_nonblocking(false).unwrap();
        }
        FAILED_LINES.store(0, Ordering::SeqCst);
    }

    /// Makes sure that the test has met the fault.
    fn assert_failed(&self) {
        eventually("a line should meet the broken log", || FAILED_LINES.load(Ordering::SeqCst) > 0);
    }
}

/// Threads that each work under a lock of their own, until it is lost.
struct Holders {
    stopped: Receiver<()>,
}

struct SendOnDrop(Sender<()>);

impl Drop for SendOnDrop {
    fn drop(&mut self) {
        let _ = self.0.send(());
    }
}

impl Holders {
    fn start(locks: &Locks) -> Self {
        let (stop_sender, stopped) = mpsc::channel();
        for _ in 0..HOLDERS {
            let (start_sender, started) = mpsc::channel();
            let (mutex, stop_sender) = (locks.mutex(unique()), stop_sender.clone());
            // The work awaits one slow step. If it were polled, it would find its own deadline.
            let work = async move |_| {
                let _working = SendOnDrop(stop_sender);
                start_sender.send(()).unwrap();
                pending::<()>().await;
            };
            thread::spawn(move || block_on(mutex.run(work)).unwrap_err());
            started.recv_timeout(TIMEOUT).expect("the work should start");
        }
        Self { stopped }
    }

    fn assert_all_stop(&self) {
        let stopped = (0..HOLDERS).take_while(|_| self.stopped.recv_timeout(TIMEOUT).is_ok()).count();
        assert_eq!(stopped, HOLDERS, "some holders go on without their locks");
    }

    /// Waits until leases that aren't renewed have run out.
    fn assert_none_stops(&self) {
        assert!(self.stopped.recv_timeout(LEASE + LEASE / 3).is_err(), "a healthy lock was lost");
    }
}

fn block_on<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(work)
}

/// Returns a proxy in front of the server, and the server's URL through it.
fn behind_proxy(server: &Shared) -> (Proxy, String) {
    let port = server.ports()[0];
    let proxy = Proxy::in_front_of(port).unwrap();
    let url = server.url().replace(&format!(":{port}"), &format!(":{}", proxy.port()));
    (proxy, url)
}

fn with_short_lease(url: &str) -> Locks {
    Locks::builder().use_url(url).lease(LEASE).operation_timeout(LEASE / 3).build().unwrap()
}

/// Locks in a temporary directory.
struct Files {
    directory: tempfile::TempDir,
    locks: Locks,
}

impl Files {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let locks = Locks::open(&format!("file://{}/locks", directory.path().display())).unwrap();
        Self { directory, locks }
    }

    /// Ends all holds, as a cleanup of temporary files does. Unlike a removal, a rename can't race with a new file.
    fn remove(&self) {
        let path = self.directory.path();
        fs::rename(path.join("locks"), path.join("removed")).unwrap();
    }
}
