//! Drives the programs in `clients/`. Checks either that two of them exclude each other, or that they can share a lock.
//!
//! A client reads a line, `try` or `wait`, and prints `held` or `refused`. After `held`, the next line makes it release
//! the lock and print `released`.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::Duration;

/// Longer than any step takes on a busy machine.
const REPLY_TIMEOUT: Duration = Duration::from_secs(90);
/// How long a waiter must stay blocked.
const BLOCKED_TIME: Duration = Duration::from_millis(300);
/// How many times each client increments the counter.
const ROUNDS: usize = 25;

/// A process that acquires and releases a lock when told to. Dropping it kills the process.
pub(crate) struct Client {
    command: String,
    process: Child,
    replies: Receiver<String>,
}

impl Client {
    pub(crate) fn start(command: &mut Command) -> Self {
        command.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/foreign/clients"));
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (output, (sender, replies)) = (BufReader::new(process.stdout.take().unwrap()), mpsc::channel());
        thread::spawn(move || output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));
        Self { command: format!("{command:?}"), process, replies }
    }

    fn send(&mut self, request: &str) {
        writeln!(self.process.stdin.as_mut().unwrap(), "{request}").unwrap();
    }

    #[track_caller]
    fn expect(&self, reply: &str) {
        assert_eq!(self.replies.recv_timeout(REPLY_TIMEOUT).as_deref(), Ok(reply), "{}", self.command);
    }

    /// Sends a request, and asserts the reply.
    #[track_caller]
    pub(crate) fn request(&mut self, request: &str, reply: &str) {
        self.send(request);
        self.expect(reply);
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        // Both calls fail only if the process has already ended.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Checks in both directions that a holder blocks the other client until the release.
pub(crate) fn assert_exclusion(one: &mut Client, other: &mut Client) {
    let blocks = |holder: &mut Client, waiter: &mut Client| {
        holder.request("wait", "held");
        waiter.request("try", "refused");
        waiter.send("wait");
        assert_eq!(waiter.replies.recv_timeout(BLOCKED_TIME), Err(RecvTimeoutError::Timeout), "{}", waiter.command);
        holder.request("release", "released");
        waiter.expect("held");
        waiter.request("release", "released");
    };
    blocks(one, other);
    blocks(other, one);
}

/// Checks in both orders that the clients can hold the lock together.
pub(crate) fn assert_sharing(one: &mut Client, other: &mut Client) {
    let shares = |mut clients: [&mut Client; 2]| {
        for client in clients.iter_mut() {
            client.request("try", "held");
        }
        for client in clients.iter_mut() {
            client.request("release", "released");
        }
    };
    shares([&mut *one, &mut *other]);
    shares([other, one]);
}

/// Checks exclusion, and that two pilotman clients (`ours`) and two foreign clients (`theirs`) lose no updates of a
/// shared counter.
pub(crate) fn assert_same_lock(ours: impl Fn() -> Client, theirs: impl Fn() -> Client) {
    let mut pairs = [[ours(), theirs()], [ours(), theirs()]];
    // This also waits until all four have started, so that they compete from the first round.
    for [one, other] in pairs.iter_mut() {
        assert_exclusion(one, other);
    }
    let counter = &AtomicUsize::new(0);
    thread::scope(|scope| {
        for client in pairs.iter_mut().flatten() {
            scope.spawn(move || {
                for _ in 0..ROUNDS {
                    client.request("wait", "held");
                    let count = counter.load(Ordering::SeqCst);
                    thread::sleep(Duration::from_millis(5));
                    counter.store(count + 1, Ordering::SeqCst);
                    client.request("release", "released");
                }
            });
        }
    });
    assert_eq!(counter.load(Ordering::SeqCst), 4 * ROUNDS, "two clients held the lock at once");
}
