//! Tests clients that share a server without meaning to: the lock table beside sessions, two databases, two schemas.

mod databases;
mod schemas;
mod table;

use std::io::{BufRead, BufReader};
use std::process::{Command, Output, Stdio};
use std::time::Instant;

use pilotman_testkit::servers::mysql::{ADMIN, ADMIN_PASSWORD};
use pilotman_testkit::servers::shared;
use pilotman_testkit::unique;

use crate::common::*;

const HELD: i32 = 75;
const REFUSED: i32 = 78;

fn command(url: &str, arguments: &str) -> Command {
    let mut command = pilotman_command(&arguments.split(' ').collect::<Vec<_>>());
    command.env("PILOTMAN_BACKEND", with_option(url, "operation-timeout=30s"));
    command
}

/// Runs the command, and checks its status and that it prints each of `texts`, on either stream.
#[track_caller]
fn expect(url: &str, arguments: &str, status: i32, texts: &[&str]) -> Output {
    let mut child = command(url, arguments).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    // A candidate that is not refused waits for ever.
    let began = Instant::now();
    until("the exit", || child.try_wait().unwrap().is_some() || began.elapsed() > TEST_TIMEOUT / 2);
    child.kill().unwrap();
    let output = child.wait_with_output().unwrap();
    // Long messages are wrapped.
    let printed = (out(&output) + &err(&output)).split_whitespace().collect::<Vec<_>>().join(" ");
    let has_texts = texts.iter().all(|text| printed.contains(text));
    assert!(code(&output) == status && has_texts, "{url}: {arguments}: {output:?}");
    output
}

/// Starts `run` or `elect` with a job that lasts until the result is dropped.
fn hold(url: &str, arguments: &str) -> Running {
    let mut holder = command(url, &format!("{arguments} -- sh -c"));
    holder.arg("echo held; exec sleep 600");
    Running::start(holder, "held")
}

/// Checks that a candidate waits for the holder of `name`.
fn expect_standby(url: &str, name: &str) {
    let mut candidate = command(url, &format!("elect -v {name} -- true")).stderr(Stdio::piped()).spawn().unwrap();
    let mut log = BufReader::new(candidate.stderr.take().unwrap()).lines();
    let is_waiting = log.any(|line| line.unwrap().contains("waiting"));
    candidate.kill().unwrap();
    candidate.wait().unwrap();
    assert!(is_waiting, "{url}");
}

/// Checks that `cron` keeps running, and logs `text` instead of running the job `name`.
fn expect_cron_to_log(url: &str, name: &str, text: &str) {
    let scratch = Scratch::new();
    let crontab = format!("CRON_TZ=UTC\n# pilotman: {name}\n* * * * * * * touch {}\n", scratch.path("ran").display());
    let mut cron = command(url, &format!("cron {}", scratch.write("crontab", &crontab).display()));
    let log = std::fs::File::create(scratch.path("log")).unwrap();
    let mut cron = cron.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap();
    let began = Instant::now();
    until("the log", || {
        scratch.read("log").contains(text) || scratch.path("ran").exists() || began.elapsed() > TEST_TIMEOUT / 2
    });
    let is_running = cron.try_wait().unwrap().is_none();
    cron.kill().unwrap();
    cron.wait().unwrap();
    let log = scratch.read("log");
    assert!(log.contains(text) && is_running && !scratch.path("ran").exists(), "{url}: {log}");
}

/// Creates a database on the shared MariaDB, and returns its URL.
fn new_mariadb_database() -> String {
    let port = shared("mariadb").unwrap().ports()[0].to_string();
    let name = format!("neighbour_{}", unique());
    let mut client = Command::new("mariadb");
    client.args(["--no-defaults", "-h127.0.0.1", "-P", &port, "-u", ADMIN, "-e", &format!("CREATE DATABASE {name}")]);
    assert!(client.env("MYSQL_PWD", ADMIN_PASSWORD).status().unwrap().success());
    format!("mysql://{ADMIN}:{ADMIN_PASSWORD}@127.0.0.1:{port}/{name}")
}
