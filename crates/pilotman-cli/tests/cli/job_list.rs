//! Tests that `jobs` needs few round trips for many jobs, and no right to write.

use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use pilotman::blocking::Locks;
use pilotman_testkit::proxy::{Proxy, RoundTrips};
use pilotman_testkit::servers::postgres::Postgres;
use pilotman_testkit::servers::redis::Node;
use serde_json::Value;

use crate::common::*;

const JOBS: usize = 240;
const MAX_ROUND_TRIPS: usize = 35;
/// A round trip ends when the command is idle, and the server has been silent for this long.
const PAUSE: Duration = Duration::from_millis(80);

/// Runs many jobs at `url`, and keeps one more running. Half of the names are ones that backends clean or hash.
fn run_jobs(url: &str) -> (Vec<String>, Running) {
    let name = |number: usize| format!("{}-{number:04}", if number < JOBS / 2 { "job" } else { "l'été" });
    let mut names: Vec<_> = (0..JOBS).map(name).collect();
    let url = with_option(url, "operation-timeout=30s");
    let locks = &Locks::from(pilotman::Locks::open(&url).unwrap());
    let run = move |name: &String| assert!(!locks.mutex(name).job().tick("a").run(|_, _| ()).unwrap().is_skipped());
    std::thread::scope(|scope| {
        for names in names.chunks(JOBS / 8) {
            scope.spawn(move || names.iter().for_each(run));
        }
    });
    let mut busy = pilotman_command(&["run", "--tick", "a", "running", "sh", "-c", "echo held; exec sleep 600"]);
    busy.env("PILOTMAN_BACKEND", url);
    names.push("running".into());
    (names, Running::start(busy, "held"))
}

/// Lists the jobs, and then names them. `reader` returns a read-only URL with other ports in place of `ports`.
fn check((names, running): (Vec<String>, Running), ports: &[u16], reader: impl Fn(&[u16]) -> String) {
    let proxies: Vec<_> = ports.iter().map(|port| Proxy::in_front_of(*port).unwrap()).collect();
    let url = with_option(&reader(&Vec::from_iter(proxies.iter().map(Proxy::port))), "operation-timeout=30s");
    let state = |name: &String| if name == "running" { "running" } else { "succeeded" };
    let expected: Vec<_> = names.iter().map(|name| (name.as_str(), state(name))).collect();
    for named in [&[][..], &names] {
        let counter = RoundTrips::new(PAUSE);
        for proxy in &proxies {
            proxy.count_round_trips(&counter);
        }
        let mut command = pilotman_command(&["jobs", "--check", "--json"]);
        command.args(named).env("PILOTMAN_BACKEND", &url);
        let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        counter.wait_for_process(child.id());
        let output = child.wait_with_output().unwrap();
        assert_eq!((code(&output), err(&output).as_str()), (0, ""));

        let jobs: Vec<Value> = serde_json::from_slice(&output.stdout).unwrap();
        let shown = jobs.iter().map(|job| (job["name"].as_str().unwrap(), job["state"].as_str().unwrap()));
        assert_eq!(Vec::from_iter(shown), expected);
        assert!(jobs.iter().all(|job| job["last_run"]["ago_ms"].as_f64().unwrap() < 3_600_000.0), "{jobs:?}");
        let count = counter.count();
        println!("{count} round trips with {} names", named.len());
        assert!(count <= MAX_ROUND_TRIPS);
    }
    signal(running.wrapper_pid(), nix::sys::signal::Signal::SIGTERM);
    running.finish();
}

#[test]
fn read_only_directory_is_enough() {
    let scratch = Scratch::new();
    assert_eq!(code(&scratch.run(&["run", "--tick", "a", "ended", "true"])), 0);
    let _running = scratch.hold("busy", &["--tick", "a"]);
    let chmod =
        |mode| assert!(Command::new("chmod").args(["-R", mode]).arg(scratch.path("")).status().unwrap().success());
    chmod("a=rX");
    // Root may write anyway. Another user may lack permission for the binary's directory.
    let binary = std::fs::File::open(env!("CARGO_BIN_EXE_pilotman")).unwrap();
    let mut command = Command::new(format!("/proc/self/fd/{}", binary.as_raw_fd()));
    if nix::unistd::geteuid().is_root() {
        command.uid(65534).gid(65534);
    }
    let output = command.args(["--backend", &scratch.url(), "jobs", "--check"]).current_dir("/").output().unwrap();
    chmod("u+w");
    assert!(code(&output) == 0 && out(&output).contains("running") && out(&output).contains("succeeded"), "{output:?}");
}

fn redis_with_reader() -> Node {
    let node = Node::start(&[]).unwrap();
    let rules = "ACL SETUSER reader on >pw ~* &* +@read +@scripting +@connection +subscribe +pubsub|numsub +time +info";
    assert_eq!(node.cli(&Vec::from_iter(rules.split(' '))).unwrap().text(), Some("OK"));
    node
}

#[test]
fn reader_lists_many_jobs_in_few_round_trips_on_redis_under_load_in_real_time() {
    let node = redis_with_reader();
    let jobs = run_jobs(&node.url());
    check(jobs, &[node.port()], |ports| format!("redis://reader:pw@127.0.0.1:{}", ports[0]));
}

#[test]
fn reader_lists_many_jobs_in_few_round_trips_on_quorum_under_load_in_real_time() {
    let nodes = [(); 3].map(|()| redis_with_reader());
    let url = |user: &str, ports: &[u16]| {
        let hosts: Vec<_> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        format!("redlock://{user}{}?quorum-name=jobs", hosts.join(","))
    };
    let ports = nodes.each_ref().map(Node::port);
    let jobs = run_jobs(&url("", &ports));
    check(jobs, &ports, |ports| url("reader:pw@", ports));
}

#[test]
fn reader_lists_many_jobs_in_few_round_trips_on_postgres_and_its_table_under_load_in_real_time() {
    let server = Postgres::start(&[]).unwrap();
    server.sql("create role reader login password 'pw' in role pg_read_all_data").unwrap();
    for scope in ["", "?scope=lease"] {
        let jobs = run_jobs(&(server.url() + scope));
        check(jobs, &[server.port()], |ports| format!("postgres://reader:pw@127.0.0.1:{}/postgres{scope}", ports[0]));
    }
}

#[cfg(feature = "mysql")]
#[test]
fn reader_lists_many_jobs_in_few_round_trips_on_mariadb_and_its_table_under_load_in_real_time() {
    use pilotman_testkit::servers::mysql::{Flavour, MySql};

    let server = MySql::start(Flavour::MariaDb, &[]).unwrap();
    server.sql("CREATE USER reader IDENTIFIED BY 'pw'; GRANT SELECT ON locks.* TO reader").unwrap();
    for scope in ["", "?scope=lease"] {
        let jobs = run_jobs(&(server.url() + scope));
        check(jobs, &[server.port()], |ports| format!("mysql://reader:pw@127.0.0.1:{}/locks{scope}", ports[0]));
    }
}

#[cfg(feature = "kubernetes")]
#[test]
fn reader_lists_many_jobs_in_few_round_trips_on_kubernetes_under_load_in_real_time() {
    use pilotman_testkit::servers::kubernetes::Cluster;

    let Some(server) = pilotman_testkit::servers::shared_or_skip("kubernetes") else { return };
    let cluster = Cluster::of(&server).unwrap();
    let namespace = cluster.create_namespace().unwrap();
    let post = |group: &str, resource: &str, rest: &str| {
        let path = format!("/{group}/v1/namespaces/{namespace}/{resource}");
        let (status, body) = cluster.request("POST", &path, &format!("metadata: {{name: reader}}\n{rest}")).unwrap();
        assert!(status < 300, "{body}");
        serde_json::from_str::<Value>(&body).unwrap()
    };
    let rbac = "apis/rbac.authorization.k8s.io";
    post("api", "serviceaccounts", "");
    post(rbac, "roles", "rules: [{apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, list]}]");
    post(rbac, "rolebindings", "roleRef: {kind: Role, name: reader}\nsubjects: [{kind: ServiceAccount, name: reader}]");
    let token = post("api", "serviceaccounts/reader/token", "spec: {}")["status"]["token"].take();
    let jobs = run_jobs(&cluster.url(&namespace));
    check(jobs, &[cluster.port()], |ports| {
        let config = cluster.write_kubeconfig(ports[0], token.as_str().unwrap()).unwrap();
        format!("kubernetes://{namespace}?kubeconfig={}", config.display())
    });
}

/// `looking_writes_nothing` tests the rights.
#[cfg(feature = "s3")]
#[test]
fn reader_lists_many_jobs_in_few_round_trips_on_s3_under_load_in_real_time() {
    use pilotman_testkit::servers::minio;

    let Some(server) = pilotman_testkit::servers::shared_or_skip("minio") else { return };
    let (port, prefix) = (minio::port_of(server.url()).unwrap(), pilotman_testkit::unique());
    let jobs = run_jobs(&minio::url(port, &prefix));
    check(jobs, &[port], |ports| minio::url(ports[0], &prefix));
}

/// Checks a backend without a read-only user. `place` returns a URL for a place with the given name.
#[cfg(any(feature = "azure", feature = "etcd", feature = "zookeeper"))]
fn check_shared(server: &str, place: fn(&str, String) -> String) {
    let Some(server) = pilotman_testkit::servers::shared_or_skip(server) else { return };
    let url = place(server.url(), pilotman_testkit::unique());
    let port = url.split_once("127.0.0.1:").unwrap().1.split(['/', '?']).next().unwrap().parse().unwrap();
    let jobs = run_jobs(&url);
    check(jobs, &[port], |ports| url.replace(&format!(":{port}"), &format!(":{}", ports[0])));
}

#[cfg(feature = "azure")]
#[test]
fn reader_lists_many_jobs_in_few_round_trips_on_azure_under_load_in_real_time() {
    check_shared("azurite", |url, name| with_option(url, &format!("prefix={name}")));
}

#[cfg(feature = "etcd")]
#[test]
fn reader_lists_many_jobs_in_few_round_trips_on_etcd_under_load_in_real_time() {
    check_shared("etcd", |url, name| format!("{url}/{name}"));
}

#[cfg(feature = "zookeeper")]
#[test]
fn reader_lists_many_jobs_in_few_round_trips_on_zookeeper_under_load_in_real_time() {
    check_shared("zookeeper", |url, name| with_option(url, &format!("directory=/{name}")));
}
