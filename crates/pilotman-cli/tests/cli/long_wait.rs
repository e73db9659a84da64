//! Tests what a long wait says without a terminal, as in CI or under cron.

use std::fs::File;
use std::process::Child;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use pilotman_testkit::servers::redis::Node;
use pilotman_testkit::servers::shared;
use pilotman_testkit::unique;

use crate::common::*;

/// A command whose messages go into a file. Dropping this kills it.
struct Waiter<'a> {
    scratch: &'a Scratch,
    log: String,
    process: Child,
}

impl<'a> Waiter<'a> {
    fn start(scratch: &'a Scratch, url: &str, line: &str) -> Self {
        let log = unique();
        let mut command = scratch.pilotman(&Vec::from_iter(line.split(' ')));
        command.env("PILOTMAN_BACKEND", url);
        let process = command.stderr(File::create(scratch.path(&log)).unwrap()).spawn().unwrap();
        Self { scratch, log, process }
    }

    fn first_line(&self) -> String {
        until("a message", || self.scratch.read(&self.log).ends_with('\n'));
        self.scratch.read(&self.log)
    }

    /// Returns the exit status and all messages.
    fn finish(mut self) -> (Option<i32>, String) {
        (self.process.wait().unwrap().code(), self.scratch.read(&self.log))
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// All cases share one test, because each takes ten seconds.
#[test]
fn wait_names_the_holder_once_after_ten_seconds() {
    let (scratch, redis, postgres) = (Scratch::new(), Node::start(&[]).unwrap(), shared("postgres").unwrap());
    let (name, redis, postgres) = (unique(), redis.url(), postgres.url());
    let holders = [&scratch.url(), &redis, postgres].map(|url| scratch.hold(&name, &["--backend", url]));
    let wait = |options: &str| Waiter::start(&scratch, &scratch.url(), &format!("run {options} {name} true"));

    let [json, verbose] = ["--json", "-v"].map(wait);
    let quiet = wait("-q");
    let limited = wait("-w 10s");
    until("the first waits", || [&json, &verbose].iter().all(|waiter| scratch.read(&waiter.log).contains("waiting")));

    // The other waits are older, so they have had their turn by the time that these have spoken.
    let start = Instant::now();
    let waiters =
        [&scratch.url(), &redis, postgres].map(|url| Waiter::start(&scratch, url, &format!("run {name} true")));
    let only_waits = Waiter::start(&scratch, &scratch.url(), &format!("wait {name}"));
    let lines = waiters.each_ref().map(Waiter::first_line);
    assert!(start.elapsed() >= Duration::from_secs(10));
    for (line, holder) in lines.iter().zip(&holders) {
        assert!(line.starts_with(&format!("pilotman: still waiting for '{name}' after 1")), "{line}");
        // A slow server can miss the first query, and a database session makes no second one.
        let is_unknown = holder.wrapper_pid() == holders[2].wrapper_pid() && line.ends_with("held by others\n");
        assert!(is_unknown || line.contains(&format!("held by pid {} on ", holder.wrapper_pid())), "{line}");
    }
    assert!(!lines[1].contains("when the wait began") && only_waits.first_line().contains("still waiting"));

    let (status, messages) = limited.finish();
    assert!(status == Some(75) && !messages.contains("still waiting"), "{messages}");
    for holder in &holders {
        signal(holder.wrapper_pid(), Signal::SIGTERM);
    }
    for (waiter, line) in waiters.into_iter().zip(lines) {
        assert_eq!(waiter.finish(), (Some(0), line));
    }
    assert_eq!(quiet.finish(), (Some(0), String::new()));
    assert_eq!(verbose.finish().1.matches("waiting for").count(), 1);
    let log = json.finish().1;
    assert_eq!((kinds(&events(&log)), log.lines().count()), (vec!["waiting", "acquired", "released", "exit"], 4));
}
