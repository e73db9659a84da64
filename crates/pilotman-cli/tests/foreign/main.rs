//! Tests interoperability with real lock clients in other languages. `cargo xtask test --full --install` installs them.
#![cfg(all(target_os = "linux", feature = "file", feature = "redis", feature = "zookeeper"))]

mod harness;

use std::path::PathBuf;
use std::process::Command;

use harness::{Client, assert_exclusion, assert_same_lock, assert_sharing};
use pilotman_testkit::servers::{self, shared};
use pilotman_testkit::{Program, needs, unique};

fn installed_path(program: Program) -> PathBuf {
    servers::program(&program).unwrap()
}

fn pilotman(url: &str, lock: &[&str]) -> Client {
    Client::start(
        Command::new("sh").args(["command.sh", env!("CARGO_BIN_EXE_pilotman"), "run", "--backend", url]).args(lock),
    )
}

fn node_redlock(name: &str, ports: &[u16]) -> Client {
    let manifest = installed_path(needs::NODE_REDLOCK);
    let urls = ports.iter().map(|port| format!("redis://127.0.0.1:{port}"));
    let mut node = Command::new(installed_path(needs::NODE));
    Client::start(
        node.env("NODE_PATH", manifest.ancestors().nth(2).unwrap()).args(["node-redlock.cjs", name]).args(urls),
    )
}

fn curator(name: &str, kind: &str) -> Client {
    let recipes = installed_path(needs::CURATOR);
    let jars = ["slf4j-nop", "curator-recipes", "curator-framework", "curator-client", "guava", "zookeeper"];
    let class_path = std::env::join_paths(jars.map(|jar| recipes.with_file_name(format!("{jar}.jar")))).unwrap();
    let address = format!("127.0.0.1:{}", shared("zookeeper").unwrap().ports()[0]);
    let mut java = Command::new(installed_path(needs::JDK).with_file_name("java"));
    java.args(["-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-cp"]).arg(class_path);
    Client::start(java.args(["Curator.java", &address, &format!("/{name}"), kind]))
}

fn pilotman_for_curator(lock: &[&str]) -> Client {
    pilotman(&format!("{}?layout=curator&session-timeout=30s", shared("zookeeper").unwrap().url()), lock)
}

#[test]
#[ignore = "long: it runs flock(1)"]
fn flock_uses_the_same_mutex() {
    let directory = tempfile::tempdir().unwrap();
    let (url, file) = (format!("file://{}", directory.path().display()), directory.path().join("job"));
    let flock = |mode| {
        Client::start(Command::new("sh").arg("command.sh").arg(installed_path(needs::FLOCK)).arg(mode).arg(&file))
    };
    let ours = || pilotman(&url, &["--physical", file.to_str().unwrap()]);
    assert_same_lock(ours, || flock("-x"));
    assert_exclusion(&mut ours(), &mut flock("-s"));
}

#[test]
#[ignore = "long: it runs redis-py"]
fn redis_py_uses_the_same_mutex() {
    let (server, name) = (shared("redis").unwrap(), unique());
    // Use the system's Python, because another one on the `PATH` wouldn't find the system's redis-py package.
    let theirs = || Client::start(Command::new("/usr/bin/python3").args(["redis_py.py", &name, server.url()]));
    assert_same_lock(|| pilotman(server.url(), &[&name]), theirs);
}

#[test]
#[ignore = "long: it runs node-redlock"]
fn node_redlock_uses_the_same_mutex_on_one_server() {
    let (server, name) = (shared("redis").unwrap(), unique());
    assert_same_lock(|| pilotman(server.url(), &[&name]), || node_redlock(&name, &server.ports()));
}

#[test]
#[ignore = "long: it runs node-redlock"]
fn node_redlock_uses_the_same_mutex_on_a_quorum() {
    let (ports, name) = (shared("redlock").unwrap().ports(), unique());
    let nodes: Vec<_> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    assert_same_lock(|| pilotman(&format!("redlock://{}", nodes.join(",")), &[&name]), || node_redlock(&name, &ports));
}

#[test]
#[ignore = "long: it runs Curator"]
fn curator_uses_the_same_mutex() {
    let name = unique();
    assert_same_lock(|| pilotman_for_curator(&[&name]), || curator(&name, "mutex"));
}

#[test]
#[ignore = "long: it runs Curator"]
fn curator_uses_the_same_reader_writer_lock() {
    let name = unique();
    let (our_writer, their_writer) = (|| pilotman_for_curator(&["-x", &name]), || curator(&name, "write"));
    let (mut our_reader, mut their_reader) = (pilotman_for_curator(&["-s", &name]), curator(&name, "read"));
    assert_sharing(&mut our_reader, &mut their_reader);
    assert_exclusion(&mut our_reader, &mut their_writer());
    assert_exclusion(&mut our_writer(), &mut their_reader);
    assert_same_lock(our_writer, their_writer);
}

#[test]
#[ignore = "long: it runs Curator"]
fn curator_uses_the_same_semaphore() {
    let name = unique();
    let (ours, theirs) = (|| pilotman_for_curator(&["--permits", "3", &name]), || curator(&name, "3"));
    let (mut our_holder, mut their_holder) = (ours(), theirs());
    assert_sharing(&mut our_holder, &mut their_holder);
    // With one permit held by each side, the third permit acts as a mutex.
    our_holder.request("wait", "held");
    their_holder.request("wait", "held");
    assert_same_lock(ours, theirs);
    our_holder.request("release", "released");
    their_holder.request("release", "released");
}
