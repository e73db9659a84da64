//! Tests that the default timeouts suit a distant server, and the release of many locks.

use std::process::Stdio;
use std::time::Duration;

use pilotman::blocking::Locks;
use pilotman::{JobOutcome, Primitive};
use pilotman_testkit::proxy::Proxy;
use pilotman_testkit::servers::redis::Node;
use pilotman_testkit::servers::shared;

use crate::common::*;

const ROUND_TRIP: Duration = Duration::from_millis(300);
const HOUR: Duration = Duration::from_secs(60 * 60);

/// A server with a distant client and a near one.
struct Distant {
    url: String,
    near: Locks,
    proxies: Vec<Proxy>,
}

impl Distant {
    /// `url_for` returns the URL with other ports in place of `ports`.
    fn new(ports: &[u16], url_for: impl Fn(&[u16]) -> String) -> Self {
        let proxies: Vec<_> = ports.iter().map(|port| Proxy::in_front_of(*port).unwrap()).collect();
        for proxy in proxies.iter() {
            proxy.delay(ROUND_TRIP / 2, ROUND_TRIP / 2);
        }
        let near = Locks::connect(&with_option(&url_for(ports), "operation-timeout=30s")).unwrap();
        Self { url: url_for(&proxies.iter().map(Proxy::port).collect::<Vec<_>>()), near, proxies }
    }

    /// For a URL with one address.
    fn at(url: &str) -> Self {
        let (start, rest) = url.split_once("127.0.0.1:").unwrap();
        let (port, end) = rest.split_at(rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len()));
        Self::new(&[port.parse().unwrap()], |ports| format!("{start}127.0.0.1:{}{end}", ports[0]))
    }

    /// Returns a name that no other test uses.
    fn name(&self) -> String {
        format!("distant-{}-{}", std::process::id(), self.proxies[0].port())
    }

    #[track_caller]
    fn assert_free(&self, name: &str) {
        self.near.mutex(name).try_acquire().unwrap().expect("the lock is still held").release().unwrap();
    }

    /// Each step has a new client, which must connect first.
    fn check_library(&self) {
        let name = self.name();
        let step = |work: &dyn Fn(&Locks)| {
            let locks = Locks::connect(&self.url).unwrap();
            work(&locks);
            assert!(locks.round_trip() >= ROUND_TRIP, "{:?}", locks.round_trip());
            assert_eq!(locks.close_and_report(Duration::ZERO), [""; 0]);
            self.assert_free(&name);
        };
        step(&|locks| drop(locks.mutex(&name).acquire().unwrap()));
        step(&|locks| drop(locks.mutex(&name).fenced().unwrap().try_acquire().unwrap().unwrap()));
        if self.near.capabilities().records {
            let job = |locks: &Locks| locks.mutex(&name).job().at_least(HOUR).run(|_, _| ()).unwrap();
            step(&|locks| assert!(matches!(job(locks), JobOutcome::Ran(()))));
            step(&|locks| assert!(matches!(job(locks), JobOutcome::SkippedRecent(_))));
            step(&|locks| drop(locks.election(&name).campaign("far").unwrap()));
        }
    }

    fn check_command(&self) {
        let name = self.name();
        let job = ["run", "--skip-if-held", "--at-least", "1h"];
        let mut calls = vec![(&["run"][..], "ran\n"), (&["run", "--token"], "ran\n")];
        if self.near.capabilities().records {
            calls.extend([(&job[..], "ran\n"), (&job, ""), (&["elect"], "ran\n")]);
        }
        for (options, printed) in calls {
            let mut command = pilotman_command(&[options, &[&name, "--", "echo", "ran"]].concat());
            let output = command.env("PILOTMAN_BACKEND", &self.url).output().unwrap();
            assert_eq!((code(&output), out(&output).as_str()), (0, printed), "{options:?}: {output:?}");
            let is_skip = |line: &str| printed.is_empty() && line.starts_with("pilotman: skipped");
            assert!(err(&output).lines().all(is_skip), "{options:?}: {output:?}");
            self.assert_free(&name);
        }
    }
}

/// Declares the tests of a backend. `$start` returns the server, if the test owns it, and its [`Distant`].
macro_rules! distant {
    ($($backend:ident: $feature:literal, $start:expr;)+) => {$(
        #[cfg(feature = $feature)]
        mod $backend {
            use super::*;

            #[test]
            #[ignore = "long: waits for many slow round trips"]
            fn library() {
                let (_server, distant) = $start;
                distant.check_library();
            }

            #[test]
            #[ignore = "long: waits for many slow round trips"]
            fn command() {
                let (_server, distant) = $start;
                distant.check_command();
            }
        }
    )+};
}

fn on_shared(name: &str) -> ((), Distant) {
    ((), Distant::at(shared(name).unwrap().url()))
}

distant! {
    redis: "redis", on_shared("redis");
    postgres: "postgres", on_shared("postgres");
    postgres_transactions: "postgres",
        ((), Distant::at(&with_option(shared("postgres").unwrap().url(), "scope=transaction")));
    postgres_table: "postgres", ((), Distant::at(&with_option(shared("postgres").unwrap().url(), "scope=lease")));
    mariadb: "mysql", on_shared("mariadb");
    etcd: "etcd", on_shared("etcd");
    zookeeper: "zookeeper", on_shared("zookeeper");
    azure: "azure", on_shared("azurite");
    s3: "s3", on_shared("minio");
    kubernetes: "kubernetes", {
        use pilotman_testkit::servers::kubernetes::{ADMIN_TOKEN, Cluster};
        let cluster = Cluster::of(&shared("kubernetes").unwrap()).unwrap();
        let kubeconfig = |port| cluster.write_kubeconfig(port, ADMIN_TOKEN).unwrap();
        let url_for = |ports: &[u16]| format!("kubernetes://default?kubeconfig={}", kubeconfig(ports[0]).display());
        ((), Distant::new(&[cluster.port()], url_for))
    };
    redlock: "redis", {
        let nodes: Vec<_> = (0..3).map(|_| Node::start(&[]).unwrap()).collect();
        let distant = Distant::new(&nodes.iter().map(Node::port).collect::<Vec<_>>(), |ports| {
            let hosts: Vec<_> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
            format!("redlock://{}?quorum-name=distant", hosts.join(","))
        });
        (nodes, distant)
    };
    mssql: "mssql", {
        let server = pilotman_testkit_mssql::StandIn::start().unwrap();
        let distant = Distant::at(&format!("{}?tls=require", server.url()));
        (server, distant)
    };
    oracle: "oracle", {
        let server = pilotman_testkit_oracle::StandIn::start().unwrap();
        let distant = Distant::at(&server.url());
        (server, distant)
    };
}

#[test]
#[ignore = "long: acquires 10 000 locks, and releases them slowly"]
fn all_of_many_names_are_released() {
    let server = Node::start(&[]).unwrap();
    let proxy = Proxy::in_front_of(server.port()).unwrap();
    let names: Vec<_> = (0..10_000).map(|number| format!("n{number}")).collect();
    let job = ["run", "--json", "--all", &names.join(","), "--", "sh", "-c", "echo held; read -r _ || true"];
    let (scratch, mut command) = (Scratch::new(), pilotman_command(&job));
    command.env("PILOTMAN_BACKEND", format!("redis://127.0.0.1:{}?lease=10m", proxy.port()));
    command.stdin(Stdio::piped()).stderr(std::fs::File::create(scratch.path("events")).unwrap());
    let mut running = Running::start(command, "held");
    let locks = Locks::connect(&format!("redis://127.0.0.1:{}?operation-timeout=30s", server.port())).unwrap();
    let is_held = |name: &&String| !locks.inspect(name, Primitive::Mutex).unwrap().holders.is_empty();
    assert!(is_held(&&names[0]));
    // All batches together now take longer than the command waits for a silent server.
    proxy.delay(Duration::ZERO, Duration::from_millis(50));
    drop(running.wrapper.stdin.take());
    assert!(running.finish().0.success());
    assert_eq!(names.iter().filter(is_held).count(), 0);
    assert!(!scratch.read("events").contains("unreleased"));
}
