//! Tests the command on kube-apiserver and MinIO.

#[cfg(feature = "postgres")]
mod crowds;
mod faults;
mod gateway;
mod kubernetes;
mod s3;

use std::collections::BTreeSet;
use std::process::Command;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use pilotman_testkit::servers::kubernetes::Cluster;
use pilotman_testkit::servers::{minio, shared_or_skip};
use pilotman_testkit::{Process, unique};
use serde_json::Value;

use crate::common::*;

/// The lease of both candidates, in seconds.
const LEASE: u32 = 6;

fn cluster() -> Option<(Cluster, String)> {
    let cluster = Cluster::of(&shared_or_skip("kubernetes")?).unwrap();
    let namespace = cluster.create_namespace().unwrap();
    Some((cluster, namespace))
}

/// Runs each subcommand that uses a backend.
fn use_every_subcommand(pilotman: impl Fn(&[&str]) -> Command, physical_name: &str) {
    let run = |arguments: &[&str], status: i32| {
        let output = pilotman(arguments).output().unwrap();
        assert_eq!(code(&output), status, "{arguments:?}: {output:?}");
        out(&output)
    };
    assert!(run(&["doctor"], 0).contains("races"));
    assert_eq!(run(&["name", "nightly"], 0).trim(), physical_name);
    let holder = Running::start(pilotman(&["run", "nightly", "--", "sh", "-c", "echo held; exec sleep 600"]), "held");
    run(&["run", "-n", "nightly", "--", "true"], 75);
    run(&["run", "-n", "--physical", physical_name, "--", "true"], 75);
    let status = out(&pilotman(&["status", "nightly"]).output().unwrap());
    assert!(status.contains(&format!("pid {} ", holder.wrapper_pid())), "{status}");
    assert!(run(&["list"], 0).contains("nightly"));
    assert!(run(&["top", "--once"], 0).contains("nightly"));
    run(&["release", "--force", "--yes", "nightly"], 0);
    run(&["wait", "nightly"], 0);
    assert_eq!(run(&["elect", "leader", "--", "echo", "led"], 0), "led\n");
    let job = ["run", "--at-least", "1h", "job", "--", "echo", "ran"];
    assert_eq!([run(&job, 0), run(&job, 75)], ["ran\n", ""]);
    run(&["prune", "--older-than", "0s", "--yes"], 0);
}

#[test]
fn every_subcommand_works_on_kubernetes() {
    let Some((cluster, namespace)) = cluster() else { return };
    let pilotman = |arguments: &[&str]| {
        let mut command = pilotman_command(arguments);
        command.env("PILOTMAN_BACKEND", format!("kubernetes://{namespace}")).env("KUBECONFIG", cluster.kubeconfig());
        command
    };
    use_every_subcommand(pilotman, "nightly");
}

#[test]
fn every_subcommand_works_on_s3() {
    let Some(server) = shared_or_skip("minio") else { return };
    let (port, prefix) = (minio::port_of(server.url()).unwrap(), unique());
    let pilotman = |arguments: &[&str]| {
        let mut command = pilotman_command(arguments);
        command.env("PILOTMAN_BACKEND", format!("s3://{}/{prefix}", minio::BUCKET));
        command.env("AWS_ENDPOINT_URL_S3", format!("http://127.0.0.1:{port}")).env("AWS_SESSION_TOKEN", "");
        command.env("AWS_ACCESS_KEY_ID", minio::KEY_ID).env("AWS_SECRET_ACCESS_KEY", minio::SECRET);
        command
    };
    use_every_subcommand(pilotman, &format!("{prefix}/pilotman/mutex/nightly.json"));
}

#[test]
fn kube_scheduler_and_elect_never_lead_together() {
    let Some((cluster, namespace)) = cluster() else { return };
    let spec = || {
        let path = format!("/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases/leader");
        serde_json::from_str::<Value>(&cluster.request("GET", &path, "").unwrap().1).unwrap()["spec"].take()
    };
    // The rival gets two leases in which to make its mistake.
    let assert_leader_stays = || {
        let (start, first, mut renewals) = (Instant::now(), spec(), BTreeSet::new());
        while start.elapsed() < Duration::from_secs(2 * u64::from(LEASE)) {
            let spec = spec();
            assert_eq!(spec["holderIdentity"], first["holderIdentity"]);
            renewals.insert(spec["renewTime"].to_string());
            std::thread::sleep(Duration::from_millis(300));
        }
        assert!(renewals.len() > 2, "{renewals:?}");
    };
    let has_logged = |scheduler: &Process, text| std::fs::read_to_string(scheduler.log()).unwrap().contains(text);
    let (campaigns, leads) = ("attempting to acquire leader lease", "successfully acquired lease");

    let mut scheduler = cluster.start_scheduler(&namespace, "leader", LEASE).unwrap();
    until("the scheduler leads", || has_logged(&scheduler, leads));
    let (scratch, url) = (Scratch::new(), with_option(&cluster.url(&namespace), &format!("lease={LEASE}s")));
    let job = "echo $PPID $$ > pids.new; mv pids.new pids; exec sleep 600";
    let mut elect = scratch.pilotman(&["elect", "leader", "--", "sh", "-c", job]);
    elect.env("PILOTMAN_BACKEND", url);
    let mut elect = Process::spawn("pilotman", elect, &scratch.path("log")).unwrap();
    assert_leader_stays();
    assert_eq!(scratch.read("pids"), "", "pilotman leads beside the scheduler");
    scheduler.kill().unwrap();
    elect.wait_ready(TEST_TIMEOUT, || !scratch.read("pids").is_empty()).unwrap();

    let scheduler = cluster.start_scheduler(&namespace, "leader", LEASE).unwrap();
    until("the scheduler campaigns", || has_logged(&scheduler, campaigns));
    assert_leader_stays();
    assert!(!has_logged(&scheduler, leads), "the scheduler leads beside pilotman");
    // With the wrapper frozen and the guardian killed, nobody releases the Lease.
    elect.freeze().unwrap();
    scratch.read("pids").split_whitespace().for_each(|pid| {
        // The job may have died with its guardian.
        let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid.parse().unwrap()), Signal::SIGKILL);
    });
    elect.kill().unwrap();
    assert!(spec()["holderIdentity"].as_str().unwrap().contains("pilotman/"), "{}", scratch.read("log"));
    until("the scheduler takes over", || has_logged(&scheduler, leads));
}

#[test]
fn password_of_a_proxy_is_not_shown_on_kubernetes() {
    let Some((cluster, _)) = cluster() else { return };
    let (scratch, config) = (Scratch::new(), std::fs::read_to_string(cluster.kubeconfig()).unwrap());
    for scheme in ["http://", "socks5://", ""] {
        let mut command = pilotman_command(&["--backend", "kubernetes://", "run", "-n", "x", "--", "true"]);
        let proxy = format!("{scheme}me:SECRET@127.0.0.1:{}", cluster.port());
        let config =
            config.replace("{server:", &format!("{{tls-server-name: localhost, proxy-url: {proxy:?}, server:"));
        command.env("KUBECONFIG", scratch.write("kubeconfig", &config));
        let text = err(&command.output().unwrap());
        assert!(text.contains("***@127.0.0.1") && !text.contains("SECRET"), "{text}");
    }
}

#[test]
#[ignore = "long: creates 1100 locks on each server"]
fn listings_have_pages() {
    const NAMES: usize = 1100;
    for server in [gateway::Server::kubernetes(), gateway::Server::minio()].into_iter().flatten() {
        let url = with_option(&server.url(), "operation-timeout=30s&lease=10m");
        let locks = pilotman::blocking::Locks::from(pilotman::Locks::open(&url).unwrap());
        locks.acquire_all((0..NAMES).map(|index| format!("order-{index}"))).unwrap().finish().unwrap();
        let first = locks.list_page(None).unwrap();
        assert!(first.items.len() < NAMES && first.next.is_some());
        let names: Vec<_> = locks.list().unwrap().into_iter().map(|lock| lock.name).collect();
        assert_eq!((names.len(), BTreeSet::from_iter(&names).len()), (NAMES, NAMES));
        if locks.capabilities().prune {
            until("all are old enough", || locks.prunable(Duration::ZERO).unwrap().len() == NAMES);
            assert_eq!((locks.prune(Duration::ZERO).unwrap().len(), locks.list().unwrap().len()), (NAMES, 0));
        }
    }
}
