//! Tests the command on a Redlock quorum.

use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use crate::common::*;
use nix::sys::signal::kill;
use nix::unistd::Pid;
use pilotman_testkit::proxy::Proxy;
use pilotman_testkit::servers::is_skipped;
use pilotman_testkit::servers::redis::Node;

fn nodes() -> Vec<Node> {
    (0..3).map(|_| Node::start(&[]).unwrap()).collect()
}

fn url(nodes: &[Node]) -> String {
    let hosts: Vec<_> = nodes.iter().map(|node| format!("127.0.0.1:{}", node.port())).collect();
    format!("redlock://{}?lease=5s&connect-timeout=2s", hosts.join(","))
}

fn command_for(url: &str, arguments: &[&str]) -> Command {
    let mut command = pilotman_command(arguments);
    command.env("PILOTMAN_BACKEND", url);
    command
}

/// Returns a URL with the default lease, and a name under which clients behind different proxies see one quorum.
fn named_url(ports: impl Iterator<Item = u16>) -> String {
    let hosts: Vec<_> = ports.map(|port| format!("127.0.0.1:{port}")).collect();
    format!("redlock://{}?quorum-name=test", hosts.join(","))
}

/// Starts `run` for a job that prints `ran`.
fn start_job(url: &str, options: &[&str], name: &str) -> Child {
    let arguments = [&["run"], options, &[name, "--", "echo", "ran"]].concat();
    command_for(url, &arguments).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

#[track_caller]
fn assert_ends(job: Child, status: i32, printed: &str) {
    let output = job.wait_with_output().unwrap();
    assert_eq!((code(&output), out(&output).as_str()), (status, printed), "{output:?}");
}

const TICK: [&str; 3] = ["--skip-if-held", "--at-least", "30m"];

#[test]
fn job_is_skipped_for_a_holder_but_not_for_a_split_vote_while_a_node_is_down() {
    if is_skipped("redis") {
        return;
    }
    let mut nodes = nodes();
    let url = named_url(nodes.iter().map(Node::port));
    assert_ends(start_job(&url, &[], "first"), 0, "ran\n");
    let job = ["run", "--at-least", "30m", "held", "--", "sh", "-c", "echo held; exec sleep 600"];
    let _holder = Running::start(command_for(&url, &job), "held");
    nodes[2].kill().unwrap();
    assert_ends(start_job(&url, &TICK, "held"), 0, "");
    assert_ends(start_job(&url, &["-n"], "held"), 75, "");

    // A rival has one of the two live nodes, and gives up once the job has been granted the other.
    nodes[0].cli(&["SET", "split", "fedcba9876543210fedcba9876543210", "PX", "600000"]).unwrap();
    let job = start_job(&url, &TICK, "split");
    let counter = "pilotman:quorum:token:mutex:{split}";
    until("the job has a grant", || nodes[1].cli(&["EXISTS", counter]).unwrap().integer() == Some(1));
    nodes[0].cli(&["DEL", "split"]).unwrap();
    assert_ends(job, 0, "ran\n");

    // This rival stays. A call that may wait outlasts the attempt that fails.
    nodes[0].cli(&["SET", "unclear", "fedcba9876543210fedcba9876543210", "PX", "600000"]).unwrap();
    let waiting = start_job(&url, &[], "unclear");
    assert_ends(start_job(&url, &TICK, "unclear"), 69, "");
    nodes[0].cli(&["DEL", "unclear"]).unwrap();
    assert_ends(waiting, 0, "ran\n");
}

#[test]
fn job_waits_out_a_quarantine_unless_it_must_not_wait() {
    if is_skipped("redis") {
        return;
    }
    let mut nodes = nodes();
    // A shorter lease would shorten the time that the nodes have to answer.
    let url = named_url(nodes.iter().map(Node::port)) + "&longest-lease=12s";
    assert_ends(start_job(&url, &[], "first"), 0, "ran\n");
    let start = Instant::now();
    nodes[..2].iter_mut().for_each(|node| node.restart().unwrap());
    let patient = [start_job(&url, &[], "a"), start_job(&url, &["-w", "60"], "b"), start_job(&url, &TICK, "c")];
    let impatient = [&["-n"][..], &["-n", "--skip-if-held"], &["-w", "0.5", "--skip-if-held"]];
    for job in impatient.map(|options| start_job(&url, options, "d")) {
        assert_ends(job, 69, "");
    }
    for job in patient {
        assert_ends(job, 0, "ran\n");
        assert!(start.elapsed() >= Duration::from_secs(12), "the quarantine was cut short");
    }
}

/// Starts a job on two machines at once, `count` times. Each machine is in the zone of one of the two live nodes, and
/// 5 ms from the other. `options` are added in turn.
fn each_tick_runs_once(count: usize, options: &[&[&str]], silence: fn(&mut Node)) {
    if is_skipped("redis") {
        return;
    }
    let mut nodes = nodes();
    assert_ends(start_job(&named_url(nodes.iter().map(Node::port)), &[], "first"), 0, "ran\n");
    let far = [1, 0].map(|node| Proxy::in_front_of(nodes[node].port()).unwrap());
    for proxy in far.iter() {
        proxy.delay(Duration::from_millis(5), Duration::from_millis(5));
    }
    let urls = [[nodes[0].port(), far[0].port()], [far[1].port(), nodes[1].port()]]
        .map(|live| named_url(live.into_iter().chain([nodes[2].port()])));
    silence(&mut nodes[2]);
    // The number of ticks that ran never, once and twice.
    let (mut runs, mut errors, start) = ([0; 3], Vec::new(), Instant::now());
    for tick in 0..count {
        let options = [&TICK, options[tick % options.len()]].concat();
        let jobs = urls.each_ref().map(|url| start_job(url, &options, &format!("tick-{tick}")));
        let outputs = jobs.map(|job| job.wait_with_output().unwrap());
        runs[outputs.iter().filter(|output| out(output) == "ran\n").count()] += 1;
        errors.extend(outputs.iter().filter(|output| code(output) != 0).map(err));
    }
    println!("{count} ticks in {:.1?}: never, once, twice: {runs:?}; {} errors", start.elapsed(), errors.len());
    assert_eq!((runs, errors), ([0, count, 0], Vec::new()));
}

#[test]
#[ignore = "long: 200 ticks"]
fn each_tick_runs_once_while_a_node_is_down() {
    each_tick_runs_once(200, &[&[]], |node| _ = node.kill().unwrap());
}

#[test]
#[ignore = "long: 50 ticks"]
fn each_tick_runs_once_while_a_node_hangs() {
    each_tick_runs_once(50, &[&[], &["-w", "3"]], |node| node.freeze().unwrap());
}

#[test]
fn job_runs_while_majority_is_up() {
    if is_skipped("redis") {
        return;
    }
    let mut nodes = nodes();
    let url = named_url(nodes.iter().map(Node::port)) + "&operation-timeout=20s";
    let run_and_get_token = || -> u64 {
        let script = "echo $PILOTMAN_TOKEN $PILOTMAN_NAME $PILOTMAN_BACKEND_KIND; env | grep -c PILOTMAN_BACKEND=";
        let output = command_for(&url, &["run", "x", "--", "sh", "-c", script]).output().unwrap();
        assert_eq!(code(&output), 0, "{output:?}");
        let text = out(&output);
        let (token, rest) = text.split_once(' ').unwrap();
        assert_eq!(rest, "x redlock\n1\n", "a nested call finds the same locks");
        token.parse().unwrap()
    };
    // The first use of a new quorum needs all nodes to be up.
    let mut tokens = vec![run_and_get_token(), run_and_get_token()];
    let holder =
        Running::start(command_for(&url, &["run", "y", "--", "sh", "-c", "echo held; exec sleep 600"]), "held");
    assert_eq!(code(&command_for(&url, &["run", "-n", "y", "--", "true"]).output().unwrap()), 75);
    let status = out(&command_for(&url, &["status", "y"]).output().unwrap());
    assert!(status.contains(&format!("pid {}", holder.shown_pid())), "{status}");
    drop(holder);

    nodes[0].kill().unwrap();
    tokens.extend([run_and_get_token(), run_and_get_token()]);
    assert!(tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");

    nodes[2].kill().unwrap();
    for arguments in [
        &["run", "x", "--", "echo", "ran"][..],
        &["run", "-n", "x", "--", "echo", "ran"],
        &["status", "x"],
        &["wait", "x"],
    ] {
        let output = command_for(&url, arguments).output().unwrap();
        assert_eq!(code(&output), 69, "{arguments:?}: {output:?}");
        assert_eq!(out(&output), "", "{arguments:?}");
        let down = format!("127.0.0.1:{}", nodes[2].port());
        assert!(err(&output).contains(&down), "the nodes that are down are named: {output:?}");
    }
    let output = command_for(&url, &["name", "x"]).output().unwrap();
    assert_eq!((code(&output), out(&output).as_str()), (0, "x\n"), "`pilotman name` needs no server");
}

#[test]
fn hung_node_does_not_delay_a_job_under_load_in_real_time() {
    if is_skipped("redis") {
        return;
    }
    let mut nodes: Vec<_> = (0..5).map(|_| Node::start(&[]).unwrap()).collect();
    let url = url(&nodes);
    assert_eq!(code(&command_for(&url, &["run", "x", "--", "true"]).output().unwrap()), 0);
    for node in &mut nodes {
        node.freeze().unwrap();
        let (output, took) = time_of(|| command_for(&url, &["run", "x", "--", "true"]).output().unwrap());
        node.thaw().unwrap();
        assert_eq!(code(&output), 0, "{output:?}");
        assert!(took < Duration::from_secs(1), "the job waited for the hung node: {took:?}");
    }
}

/// A minority can't renew the lease, so the job must be dead before the lease ends.
#[test]
fn losing_majority_ends_command_before_lease_expires_in_real_time() {
    if is_skipped("redis") {
        return;
    }
    let mut nodes = nodes();
    let url = url(&nodes);
    let survives_term = "trap 'echo term' TERM; echo held $$; while :; do sleep 0.02; done";
    let mut holder = Running::start(command_for(&url, &["run", "x", "--", "sh", "-c", survives_term]), "held ");
    let child = Pid::from_raw(holder.child_pid());
    nodes[0].freeze().unwrap();
    nodes[1].kill().unwrap();
    // No renewal succeeds from here on.
    let outage_start = Instant::now();
    until("the end of the job", || kill(child, None).is_err());
    assert!(
        outage_start.elapsed() < Duration::from_secs(5),
        "the job outlived its lease: {:?}",
        outage_start.elapsed()
    );
    assert_eq!(holder.next_line().as_deref(), Some("term"), "the job gets TERM before KILL");
    assert_eq!(holder.finish().0.code(), Some(76), "a hung server does not keep pilotman from exiting");
}

#[test]
fn secrets_of_nodes_are_used_and_never_shown() {
    if is_skipped("redis") {
        return;
    }
    let nodes = nodes();
    for node in &nodes {
        node.cli(&["ACL", "SETUSER", "job", "on", ">hunter2", "~*", "&*", "+@all"]).unwrap();
        node.cli(&["ACL", "SETUSER", "default", "resetpass"]).unwrap();
    }
    let ports: Vec<u16> = nodes.iter().map(Node::port).collect();
    let hosts = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect::<Vec<_>>().join(",");
    let node = |port: &u16| format!("node=redis%3A%2F%2Fjob%3Ahunter2%40127.0.0.1%3A{port}");
    let node_options = ports.iter().map(node).collect::<Vec<_>>().join("&");
    for url in [format!("redlock://job:hunter2@{hosts}"), format!("redlock://?{node_options}")] {
        let show = ["run", "-v", "x", "--", "sh", "-c", "env | sort"];
        let from_environment = command_for(&url, &show).output().unwrap();
        let with_argument = pilotman_command(&[&["--backend", url.as_str()], &show[..]].concat()).output().unwrap();
        for output in [&from_environment, &with_argument] {
            assert_eq!(code(output), 0, "{url}: {output:?}");
            assert!(!err(output).contains("hunter2") && !out(output).contains("hunter2"), "{url}: {output:?}");
            assert!(err(output).contains("***"), "{url}: {output:?}");
        }
        assert!(!err(&from_environment).contains("warning"), "{url}");
        assert!(err(&with_argument).contains("warning: the URL contains a password"), "{url}: {with_argument:?}");
    }
    let wrong = node_options.replace("hunter2", "hunter3");
    let output = command_for(&format!("redlock://?{wrong}"), &["run", "x", "--", "true"]).output().unwrap();
    assert_eq!(code(&output), 78, "{output:?}");
    assert!(!err(&output).contains("hunter3"), "{output:?}");
}
