//! Tests the command on a slow cluster, and with the configurations that kubectl accepts.

use std::fs;
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::Duration;

use pilotman_testkit::Process;
use pilotman_testkit::net::free_address;
use pilotman_testkit::proxy::Proxy;
use pilotman_testkit::servers::kubernetes::{ADMIN_TOKEN, Cluster};
use serde_json::{Value, json};

use crate::common::*;

const LEASES: &str = "apis/coordination.k8s.io";
const RBAC: &str = "apis/rbac.authorization.k8s.io";
const HOLD: &str = "echo held; exec sleep 600";

struct Namespace {
    cluster: Cluster,
    name: String,
}

impl Namespace {
    fn new() -> Option<Self> {
        super::cluster().map(|(cluster, name)| Self { cluster, name })
    }

    fn request(&self, method: &str, group: &str, resource: &str, body: &str) -> Value {
        let path = format!("/{group}/v1/namespaces/{}/{resource}", self.name);
        let (status, body) = self.cluster.request(method, &path, body).unwrap();
        assert!(status < 300, "{body}");
        serde_json::from_str(&body).unwrap()
    }

    fn lease(&self, name: &str) -> Value {
        self.request("GET", LEASES, &format!("leases/{name}"), "")
    }

    /// Returns the kubeconfig of the service account `app`, which may use only the Lease `leader`.
    fn restricted_user(&self) -> PathBuf {
        let leases = "apiGroups: [coordination.k8s.io], resources: [leases]";
        let rules = format!(
            "rules: [{{{leases}, verbs: [create]}}, {{{leases}, verbs: [get, update, watch], resourceNames: [leader]}}]"
        );
        let binding = "roleRef: {kind: Role, name: app}\nsubjects: [{kind: ServiceAccount, name: app}]";
        for (group, resource, rest) in
            [("api", "serviceaccounts", ""), (RBAC, "roles", &rules), (RBAC, "rolebindings", binding)]
        {
            self.request("POST", group, resource, &format!("metadata: {{name: app}}\n{rest}"));
        }
        let token = self.request("POST", "api", "serviceaccounts/app/token", "{spec: {}}");
        let path =
            self.cluster.write_kubeconfig(self.cluster.port(), token["status"]["token"].as_str().unwrap()).unwrap();
        until("the binding takes effect", || self.succeeds(&path, &["status", "leader"]));
        path
    }

    fn pilotman(&self, kubeconfig: &Path, arguments: &[&str]) -> Command {
        let mut command = pilotman_command(arguments);
        command.env("PILOTMAN_BACKEND", format!("kubernetes://{}", self.name)).env("KUBECONFIG", kubeconfig);
        command
    }

    fn succeeds(&self, kubeconfig: &Path, arguments: &[&str]) -> bool {
        self.pilotman(kubeconfig, arguments).output().unwrap().status.success()
    }

    fn assert_job_runs(&self, kubeconfig: &Path) {
        let output = self.pilotman(kubeconfig, &["run", "-n", "job", "--", "echo", "ran"]).output().unwrap();
        assert_eq!(out(&output), "ran\n", "{output:?}");
    }

    fn admin_config(&self) -> String {
        fs::read_to_string(self.cluster.kubeconfig()).unwrap()
    }
}

/// The cluster has no nodes, so the test starts the pods' commands itself, with the token of their service account.
#[test]
fn pods_of_the_guide_lead_in_turn_and_outlast_an_outage() {
    let (Some(namespace), scratch) = (Namespace::new(), Scratch::new()) else { return };
    let (_, page) = include_str!("../../../../../docs/kubernetes.md").split_once("## One leader").unwrap();
    let manifests = page.split_once("```yaml,tested\n").unwrap().1.split_once("```").unwrap().0;
    let places = [("api", "serviceaccounts"), (RBAC, "roles"), (RBAC, "rolebindings"), ("apis/apps", "deployments")];
    let post = |(manifest, (group, resource))| namespace.request("POST", group, resource, manifest);
    let objects: Vec<_> = manifests.split("---\n").zip(places).map(post).collect();
    let pod = &objects[3]["spec"]["template"]["spec"];
    let (account, container) = (pod["serviceAccountName"].as_str().unwrap(), &pod["containers"][0]);
    let token = namespace.request("POST", "api", &format!("serviceaccounts/{account}/token"), "{spec: {}}");
    let proxy = Proxy::in_front_of(namespace.cluster.port()).unwrap();
    let config = namespace.cluster.write_kubeconfig(proxy.port(), token["status"]["token"].as_str().unwrap()).unwrap();
    // A pod would find its namespace in a mounted file.
    let context = format!("user: test, namespace: {}}}", namespace.name);
    fs::write(&config, fs::read_to_string(&config).unwrap().replace("user: test}", &context)).unwrap();
    let in_pod = |line: &Value| {
        let words: Vec<_> = line.as_array().unwrap().iter().map(|word| word.as_str().unwrap()).collect();
        let [name, value] = ["name", "value"].map(|field| container["env"][0][field].as_str().unwrap());
        let mut command = scratch.pilotman(&words[1..]);
        command.env(name, value).env("KUBECONFIG", &config);
        command
    };
    let is_ready = || in_pod(&container["readinessProbe"]["exec"]["command"]).output().unwrap().status.success();
    until("the binding takes effect", is_ready);

    scratch.write_script("scheduler", "#!/bin/sh\necho $PILOTMAN_TOKEN >>terms\nexec sleep 600\n");
    proxy.refuse();
    // `-v` makes the standby's wait visible.
    let mut line = container["command"].clone();
    line.as_array_mut().unwrap().insert(2, "-v".into());
    let start = |log| Process::spawn("pilotman", in_pod(&line), &scratch.path(log)).unwrap();
    let mut first = start("first");
    first.wait_ready(TEST_TIMEOUT, || scratch.read("first").contains("trying again")).unwrap();
    proxy.accept_again().unwrap();
    first.wait_ready(TEST_TIMEOUT, || scratch.read("terms").lines().count() == 1).unwrap();

    let mut second = start("second");
    second.wait_ready(TEST_TIMEOUT, || scratch.read("second").contains("waiting for")).unwrap();
    assert!(is_ready());
    assert_eq!(scratch.read("terms").lines().count(), 1, "the standby has started the program");
    first.terminate().unwrap();
    second.wait_ready(TEST_TIMEOUT, || scratch.read("terms").lines().count() == 2).unwrap();
    second.terminate().unwrap();
}

#[test]
#[ignore = "long: leads for four leases"]
fn leader_stays_like_kube_scheduler_when_writes_take_four_seconds_in_real_time() {
    let Some(namespace) = Namespace::new() else { return };
    let (Namespace { cluster, name }, scratch) = (&namespace, Scratch::new());
    let dead_webhook = TcpListener::bind(free_address()).unwrap();
    let webhook = json!({ "metadata": { "name": name }, "webhooks": [{
        "name": "dead.pilotman.example",
        "clientConfig": { "url": format!("https://{}", dead_webhook.local_addr().unwrap()) },
        "namespaceSelector": { "matchLabels": { "kubernetes.io/metadata.name": name } },
        "rules": [{ "apiGroups": ["*"], "apiVersions": ["*"], "operations": ["*"], "resources": ["leases"] }],
        "timeoutSeconds": 4, "failurePolicy": "Ignore", "sideEffects": "None", "admissionReviewVersions": ["v1"],
    }]});
    let path = "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations";
    assert_eq!(cluster.request("POST", path, &webhook.to_string()).unwrap().0, 201);
    until("writes are slow", || {
        let start = std::time::Instant::now();
        namespace.request("POST", LEASES, "leases", "metadata: {generateName: test-}");
        start.elapsed() >= Duration::from_secs(4)
    });

    let scheduler = cluster.start_scheduler(name, "scheduler", 15).unwrap();
    let candidate = |index: usize| {
        let job = format!("echo {index} >> terms; exec sleep 600");
        let mut command = namespace.pilotman(&cluster.kubeconfig(), &["elect", "leader", "--", "sh", "-c", &job]);
        command.current_dir(scratch.path(""));
        Process::spawn("pilotman", command, &scratch.path(&format!("{index}.log"))).unwrap()
    };
    let mut candidates = vec![candidate(0), candidate(1)];
    until("a leader", || !scratch.read("terms").is_empty());
    candidates.push(candidate(2));
    thread::sleep(Duration::from_secs(37));
    assert!(fs::read_to_string(scheduler.log()).unwrap().contains("successfully acquired lease"));
    let assert_running = |processes: &mut [Process]| {
        for process in processes {
            assert_eq!(process.exit_status().unwrap(), None, "{}", fs::read_to_string(process.log()).unwrap());
        }
    };
    assert_running(&mut [scheduler]);
    assert_running(&mut candidates);
    let leader: usize = scratch.read("terms").trim().parse().expect("one term");

    signal(candidates[leader].id() as i32, nix::sys::signal::SIGTERM);
    candidates.remove(leader).wait_exit(TEST_TIMEOUT).unwrap();
    until("a successor", || scratch.read("terms").lines().count() > 1);
    thread::sleep(Duration::from_secs(15));
    assert_running(&mut candidates);
    assert_eq!(scratch.read("terms").lines().count(), 2);
}

#[test]
fn leader_reads_its_context_again_after_a_401() {
    let Some(namespace) = Namespace::new() else { return };
    let (old, scratch) = (namespace.restricted_user(), Scratch::new());
    let kubeconfig = scratch.write("kubeconfig", &fs::read_to_string(&old).unwrap());
    let mut leader =
        Running::start(namespace.pilotman(&kubeconfig, &["elect", "leader", "--", "sh", "-c", HOLD]), "held");
    scratch.write("kubeconfig", &namespace.admin_config().replace("current-context: test", "current-context: other"));
    namespace.request("DELETE", "api", "serviceaccounts/app", "");
    // The server remembers a valid token for 10 s.
    until("the old token is refused", || {
        thread::sleep(Duration::from_millis(500));
        !namespace.succeeds(&old, &["status", "leader"])
    });
    let renewed = || namespace.lease("leader")["spec"]["renewTime"].take();
    let before = renewed();
    until("a renewal", || {
        thread::sleep(Duration::from_millis(500));
        assert_eq!(leader.wrapper.try_wait().unwrap(), None);
        renewed() != before
    });
}

#[test]
fn job_takes_over_a_lease_that_was_created_empty() {
    let Some(namespace) = Namespace::new() else { return };
    let kubeconfig = namespace.cluster.kubeconfig();
    let created = namespace.request("POST", LEASES, "leases", "{metadata: {name: job}, spec: {}}");
    assert_eq!(created["metadata"]["managedFields"], Value::Null);
    // The holder is cut off, so it never releases.
    let proxy = pilotman_testkit::proxy::Proxy::in_front_of(namespace.cluster.port()).unwrap();
    let proxied = namespace.cluster.write_kubeconfig(proxy.port(), ADMIN_TOKEN).unwrap();
    let holder =
        Running::start(namespace.pilotman(&proxied, &["run", "--lease", "6s", "job", "sh", "-c", HOLD]), "held");
    proxy.refuse();
    proxy.stall_existing();
    assert_eq!(holder.finish().0.code(), Some(76));
    until("a takeover", || {
        thread::sleep(Duration::from_millis(500));
        namespace.succeeds(&kubeconfig, &["run", "-n", "job", "--", "true"])
    });
}

#[test]
fn job_takes_over_an_untracked_lease_of_another_program() {
    let Some(namespace) = Namespace::new() else { return };
    let mut lease = namespace.request("POST", LEASES, "leases", "{metadata: {name: job}, spec: {}}");
    lease["spec"] = json!({ "holderIdentity": "go-1", "leaseDurationSeconds": 2 });
    let held = namespace.request("PUT", LEASES, "leases/job", &lease.to_string());
    assert_eq!(held["metadata"]["managedFields"], Value::Null);
    until("a takeover", || {
        thread::sleep(Duration::from_millis(500));
        namespace.succeeds(&namespace.cluster.kubeconfig(), &["run", "-n", "job", "--", "true"])
    });
}

#[test]
fn leases_have_a_label_but_are_listed_without_it() {
    let Some(namespace) = Namespace::new() else { return };
    namespace.assert_job_runs(&namespace.cluster.kubeconfig());
    let mut lease = namespace.lease("job");
    assert_eq!(lease["metadata"]["labels"].take(), json!({ "pilotman/lock": "true" }));
    namespace.request("PUT", LEASES, "leases/job", &lease.to_string());
    assert!(out(&namespace.pilotman(&namespace.cluster.kubeconfig(), &["list"]).output().unwrap()).contains("job"));
}

#[test]
fn doctor_and_check_accept_a_role_with_resource_names() {
    let Some(namespace) = Namespace::new() else { return };
    let kubeconfig = namespace.restricted_user();
    let output = namespace.pilotman(&kubeconfig, &["doctor", "--json"]).output().unwrap();
    assert!(code(&output) == 0 && out(&output).contains("may update only these leases: leader"), "{output:?}");
    let url = format!("kubernetes://{}?kubeconfig={}", namespace.name, kubeconfig.display());
    pollster::block_on(pilotman::Locks::open(&url).unwrap().check()).unwrap();
}

#[test]
fn token_file_may_end_in_a_line_break() {
    let (Some(namespace), scratch) = (Namespace::new(), Scratch::new()) else { return };
    scratch.write("token", &format!("{ADMIN_TOKEN}\n"));
    let config = namespace.admin_config().replace(&format!("token: \"{ADMIN_TOKEN}\""), "tokenFile: token");
    namespace.assert_job_runs(&scratch.write("kubeconfig", &config));
}

#[test]
fn kubeconfig_variable_may_name_a_missing_file() {
    let (Some(namespace), scratch) = (Namespace::new(), Scratch::new()) else { return };
    let files = std::env::join_paths([scratch.path("absent"), namespace.cluster.kubeconfig()]).unwrap();
    namespace.assert_job_runs(Path::new(&files));
    let output = namespace.pilotman(&scratch.path("absent"), &["list"]).output().unwrap();
    assert!(code(&output) == 78 && err(&output).contains("absent"), "{output:?}");
}

/// Serves a SOCKS5 client that asks for `localhost` by name, and connects it to `port`.
fn serve_socks(mut client: TcpStream, port: u16) -> io::Result<u64> {
    let mut request = [0; 16];
    client.read_exact(&mut request[..3])?;
    client.write_all(&[5, 0])?;
    client.read_exact(&mut request)?;
    assert_eq!(&request[5..14], b"localhost");
    client.write_all(&[5, 0, 0, 1, 127, 0, 0, 1, 0, 0])?;
    forward(client, port)
}

fn forward(mut client: TcpStream, port: u16) -> io::Result<u64> {
    let mut server = TcpStream::connect(("127.0.0.1", port))?;
    let (mut replies, mut receiver) = (server.try_clone()?, client.try_clone()?);
    thread::spawn(move || io::copy(&mut replies, &mut receiver));
    io::copy(&mut client, &mut server)
}

#[test]
fn proxy_url_may_be_a_socks_tunnel_to_localhost() {
    let (Some(namespace), scratch) = (Namespace::new(), Scratch::new()) else { return };
    let ([proxy, silent], port) =
        ([(); 2].map(|()| TcpListener::bind(free_address()).unwrap()), namespace.cluster.port());
    let server = format!(
        "localhost:{}\", proxy-url: \"socks5://{}",
        silent.local_addr().unwrap().port(),
        proxy.local_addr().unwrap()
    );
    thread::spawn(move || {
        for client in proxy.incoming().flatten() {
            thread::spawn(move || serve_socks(client, port));
        }
    });
    let config = namespace.admin_config().replace(&format!("127.0.0.1:{port}"), &server);
    namespace.assert_job_runs(&scratch.write("kubeconfig", &config));
}

#[test]
fn proxy_variable_spares_loopback_and_no_proxy_with_any_tls_setting() {
    let (Some(namespace), scratch) = (Namespace::new(), Scratch::new()) else { return };
    // Only 127.0.0.1 is exempt by itself, so this relay stands for a distant server.
    let (relay, port) = (TcpListener::bind("127.0.0.2:0").unwrap(), namespace.cluster.port());
    let (local, distant) = (format!("127.0.0.1:{port}"), relay.local_addr().unwrap().to_string());
    thread::spawn(move || {
        for client in relay.incoming().flatten() {
            thread::spawn(move || forward(client, port));
        }
    });
    let silent_proxy = TcpListener::bind(free_address()).unwrap();
    for setting in ["tls-server-name: localhost", "insecure-skip-tls-verify: true"] {
        for (server, no_proxy, status) in [(&distant, "a.example,127.0.0.0/8", 0), (&local, "", 0), (&distant, "a", 78)]
        {
            let config = namespace.admin_config().replace("{server:", &format!("{{{setting}, server:"));
            let config = scratch.write("kubeconfig", &config.replace(&local, server));
            let mut job = namespace.pilotman(&config, &["run", "-n", "job", "--", "true"]);
            job.env("HTTPS_PROXY", format!("http://{}", silent_proxy.local_addr().unwrap())).env("NO_PROXY", no_proxy);
            let output = job.output().unwrap();
            assert_eq!(code(&output), status, "{setting}, {server}, {no_proxy}: {output:?}");
        }
    }
}

#[test]
fn pod_with_a_default_kubeconfig_gets_a_warning() {
    let scratch = Scratch::new();
    let is_warned = |url: &str, pod: &str, kubeconfig: &str| {
        // `name` reads no credentials, and doesn't connect.
        let mut command = pilotman_command(&["--backend", url, "name", "job"]);
        command.env("HOME", scratch.path("")).env("KUBERNETES_SERVICE_HOST", pod).env("KUBECONFIG", kubeconfig);
        let output = command.output().unwrap();
        assert_eq!(code(&output), 0, "{output:?}");
        err(&output).contains("the pod's own cluster")
    };
    assert!(!is_warned("kubernetes://", "127.0.0.1", ""));
    fs::create_dir(scratch.path(".kube")).unwrap();
    let file = scratch.write(".kube/config", "");
    assert!(is_warned("kubernetes://", "127.0.0.1", ""));
    assert!(!is_warned("kubernetes://", "", ""));
    assert!(!is_warned("kubernetes://", "127.0.0.1", file.to_str().unwrap()));
    assert!(!is_warned("kubernetes://?context=a", "127.0.0.1", ""));
}
