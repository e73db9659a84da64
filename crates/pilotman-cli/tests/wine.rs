//! Runs the command for Windows under Wine, beside the one for Linux.
#![cfg(target_os = "linux")]

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

const ROUNDS: usize = 10;

fn on_windows() -> Command {
    let mut command = Command::new("wine");
    command.arg(std::env::var_os("WINDOWS_PILOTMAN").expect("run `bash .ci/cross wine`"));
    command
}

/// Increments a counter from both systems. Each job says that it runs, and ends with its input.
fn assert_no_update_is_lost(server: &str) {
    let server = pilotman_testkit::servers::shared(server).unwrap();
    let (url, name, counter) = (server.url(), pilotman_testkit::unique(), tempfile::NamedTempFile::new().unwrap());
    let count = |mut command: Command, job: [&str; 3]| {
        command.env("PILOTMAN_BACKEND", url).args(["run", "-q", "-w", "60s", &name, "--"]).args(job);
        for _ in 0..ROUNDS {
            let mut holder = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
            let line = BufReader::new(holder.stdout.as_mut().unwrap()).lines().next();
            let before = fs::read_to_string(&counter).unwrap();
            std::thread::sleep(Duration::from_millis(100));
            fs::write(&counter, before + "x").unwrap();
            assert!(holder.wait().unwrap().success());
            assert_eq!(line.unwrap().unwrap().trim(), "held");
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| count(on_windows(), ["cmd", "/c", "echo held & set /p line= & exit 0"]));
            scope.spawn(|| count(Command::new(env!("CARGO_BIN_EXE_pilotman")), ["sh", "-c", "echo held; cat"]));
        }
    });
    assert_eq!(fs::read(&counter).unwrap().len(), 4 * ROUNDS);
}

#[test]
fn counter_is_shared_on_redis() {
    assert_no_update_is_lost("redis");
}

#[test]
fn counter_is_shared_on_postgres() {
    assert_no_update_is_lost("postgres");
}

#[test]
fn first_command_of_the_readme_holds_its_lock() {
    let readme = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../README.md")).unwrap();
    let line = readme.split("run nightly -- cmd /c \"").nth(1).unwrap().split('"').next().unwrap();
    let run = |options: &[&str]| {
        let mut command = on_windows();
        command.env_remove("PILOTMAN_BACKEND").arg("run").args(options).args(["nightly", "--", "cmd", "/c", line]);
        command
    };
    let mut first = run(&[]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let printed = BufReader::new(first.stdout.as_mut().unwrap()).lines().next();
    let second = run(&["--no-wait"]).output().unwrap();
    assert!(first.wait().unwrap().success());
    assert_eq!(printed.unwrap().unwrap().trim(), "the nightly job runs");
    assert!(
        second.status.code() == Some(75) && String::from_utf8_lossy(&second.stderr).contains("(cmd)"),
        "{second:?}"
    );
}
