//! Tests credentials, permissions and mistakes in the configuration.

use std::fs;
use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine};
use pilotman_core::backend::Severity;
use pilotman_core::{ErrorKind, Locks};
use pilotman_kubernetes::Kubernetes;
use pilotman_testkit::certificates::Certificates;
use pilotman_testkit::servers::kubernetes::ADMIN_TOKEN;
use serde_json::{Value, json};

use crate::common::*;

/// Applies the page's manifests, and returns the locks of their service account.
fn deploy(namespace: &Namespace, change: impl Fn(&str) -> String) -> Locks {
    let page = include_str!("../../../../docs/kubernetes.md").split_once("## One leader").unwrap().1;
    let manifests = change(page.split_once("```yaml,tested\n").unwrap().1.split_once("```").unwrap().0);
    let post = |group: &str, resource: &str, body: &str| {
        let path = format!("/{group}/v1/namespaces/{}/{resource}?fieldValidation=Strict", namespace.name);
        let (status, body) = namespace.cluster.request("POST", &path, body).unwrap();
        assert_eq!(status, 201, "{body}");
        serde_json::from_str::<Value>(&body).unwrap()
    };
    const RBAC: &str = "apis/rbac.authorization.k8s.io";
    let places = [("api", "serviceaccounts"), (RBAC, "roles"), (RBAC, "rolebindings"), ("apis/apps", "deployments")];
    for (manifest, (group, resource)) in manifests.split("---\n").zip(places) {
        post(group, resource, manifest);
    }
    let token = post("api", "serviceaccounts/scheduler/token", "{spec: {}}");
    let cluster = &namespace.cluster;
    open(
        namespace
            .options()
            .kubeconfig(cluster.write_kubeconfig(cluster.port(), token["status"]["token"].as_str().unwrap()).unwrap()),
    )
}

/// Returns the locks of the administrator's kubeconfig after a replacement in its text.
fn with_kubeconfig(namespace: &Namespace, old: &str, new: &str) -> Locks {
    let path = namespace.cluster.write_kubeconfig(namespace.cluster.port(), ADMIN_TOKEN).unwrap();
    let text = fs::read_to_string(&path).unwrap();
    assert!(text.contains(old), "{text}");
    fs::write(&path, text.replace(old, new)).unwrap();
    open(Kubernetes::new().kubeconfig(path))
}

fn with_user(namespace: &Namespace, user: &str) -> Locks {
    with_kubeconfig(namespace, &format!("{{token: \"{ADMIN_TOKEN}\"}}"), user)
}

async fn complaints(locks: &Locks) -> Vec<String> {
    let findings = locks.diagnose().await.unwrap();
    findings.iter().filter(|finding| finding.severity != Severity::Fine).map(ToString::to_string).collect()
}

#[tokio::test]
async fn role_of_the_page_satisfies_doctor() {
    let Some(namespace) = Namespace::new() else { return };
    let locks = deploy(&namespace, str::to_owned);
    until("the binding takes effect", async || locks.check().await.is_ok()).await;
    assert_eq!(complaints(&locks).await, [""; 0]);
    locks.mutex("a").acquire().await.unwrap().finish().await.unwrap();
}

#[tokio::test]
async fn doctor_names_each_missing_verb() {
    let Some(namespace) = Namespace::new() else { return };
    let locks = deploy(&namespace, |text| text.replace("[get, create, update, watch, list, delete]", "[patch]"));
    let complaints = complaints(&locks).await.join("\n");
    for verb in ["get", "create", "update", "watch", "list", "delete"] {
        assert!(complaints.contains(&format!("may not {verb} leases")), "{complaints}");
    }
    let error = locks.mutex("a").try_acquire().await.unwrap_err();
    assert!(error.kind() == ErrorKind::Misconfigured && error.to_string().contains("Role"), "{error}");
}

#[tokio::test]
async fn three_verbs_suffice_for_waiting() {
    let Some(namespace) = Namespace::new() else { return };
    let locks = deploy(&namespace, |text| text.replace(", watch, list, delete]", "]"));
    until("the binding takes effect", async || locks.check().await.is_ok()).await;
    namespace.create(json!({ "name": "a" }), json!({ "holderIdentity": "go-1", "leaseDurationSeconds": 2 }));
    locks.mutex("a").acquire_timeout(TEST_TIMEOUT).await.unwrap().finish().await.unwrap();
}

#[tokio::test]
async fn context_supplies_the_namespace() {
    let Some(namespace) = Namespace::new() else { return };
    let locks = with_kubeconfig(&namespace, "user: test}", &format!("user: test, namespace: {}}}", namespace.name));
    let _guard = locks.mutex("a").acquire().await.unwrap();
    assert_eq!(namespace.request("GET", "a", "").0, 200);
}

#[tokio::test]
async fn each_kind_of_credential_is_sent() {
    let Some(namespace) = Namespace::new() else { return };
    let files = Certificates::of(namespace.cluster.kubeconfig().parent().unwrap());
    let [certificate, key] =
        [&files.client, &files.client_key].map(|path| BASE64_STANDARD.encode(fs::read(path).unwrap()));
    for user in [
        json!({ "client-certificate": files.client, "client-key": files.client_key }),
        json!({ "client-certificate-data": certificate, "client-key-data": key }),
    ] {
        // This user has no Role.
        let error = with_user(&namespace, &user.to_string()).check().await.unwrap_err();
        assert!(error.to_string().contains("User \"pilotman test client\" cannot get"), "{error}");
    }
    let version = "client.authentication.k8s.io/v1";
    let output = json!({ "apiVersion": version, "kind": "ExecCredential", "status": { "token": ADMIN_TOKEN } });
    let plugin = json!({ "exec": { "apiVersion": version, "command": "echo", "args": [output.to_string()] } });
    with_user(&namespace, &plugin.to_string()).check().await.unwrap();
    with_kubeconfig(&namespace, "server:", "tls-server-name: localhost, server:").check().await.unwrap();
}

/// Returns locks whose credential plugin first issues an expired token. Each later run executes `refresh`, and then
/// issues a lasting token.
fn with_refresh(namespace: &Namespace, directory: &Path, refresh: &str) -> Locks {
    let version = "client.authentication.k8s.io/v1";
    let [expired, lasting] = ["2001", "2200"].map(|year| {
        let status = json!({ "token": ADMIN_TOKEN, "expirationTimestamp": format!("{year}-01-01T00:00:00Z") });
        json!({ "apiVersion": version, "kind": "ExecCredential", "status": status })
    });
    let script = format!("if [ -e \"$0\" ]; then {refresh}; echo '{lasting}'; else touch \"$0\"; echo '{expired}'; fi");
    let arguments = json!(["-c", script, directory.join("has-run")]);
    let plugin = json!({ "exec": { "apiVersion": version, "command": "sh", "args": arguments } });
    with_user(namespace, &plugin.to_string())
}

#[tokio::test]
async fn failed_refresh_of_a_token_shows_no_secret() {
    let (Some(namespace), directory) = (Namespace::new(), tempfile::tempdir().unwrap()) else { return };
    let error = with_refresh(&namespace, directory.path(), "echo hunter2; exit 1").check().await.unwrap_err();
    let text = format!("{error} {error:?}");
    assert!(text.contains("credential plugin") && !text.contains("hunter2"), "{text}");
}

#[tokio::test]
async fn refresh_may_take_longer_than_a_request() {
    let (Some(namespace), directory) = (Namespace::new(), tempfile::tempdir().unwrap()) else { return };
    let locks = with_refresh(&namespace, directory.path(), "sleep 5");
    for _ in 0..5 {
        if locks.check().await.is_ok() {
            return;
        }
    }
    panic!("each request discards the refresh that it has started");
}

#[tokio::test]
async fn mistakes_are_explained_without_secrets() {
    let Some(namespace) = Namespace::new() else { return };
    let other = tempfile::tempdir().unwrap();
    let [ca, other_ca] =
        [Certificates::of(namespace.cluster.kubeconfig().parent().unwrap()), Certificates::make(other.path()).unwrap()]
            .map(|files| files.ca.display().to_string());
    let (cluster, closed_port) = (&namespace.cluster, pilotman_testkit::net::free_ports(1).unwrap()[0]);
    let plugin = "{exec: {apiVersion: v1, command: sh, args: [-c, 'echo hunter2; exit 1']}}";
    for (locks, expected) in [
        (open(namespace.options().namespace("absent")), "create the namespace"),
        (open(namespace.options().context("absent")), "context: absent"),
        (open(namespace.options().kubeconfig("/absent")), "/absent"),
        (open(namespace.options().kubeconfig(cluster.write_kubeconfig(closed_port, "hunter2").unwrap())), "refused"),
        (with_user(&namespace, "{token: hunter2}"), "answered 401"),
        (with_user(&namespace, "{token: hunter2: [}"), "not valid YAML"),
        (with_user(&namespace, plugin), "credential plugin"),
        (with_kubeconfig(&namespace, &ca, &other_ca), "certificate is not trusted"),
    ] {
        let error = locks.mutex("a").try_acquire().await.unwrap_err();
        let text = format!("{error} {error:?} {locks:?}");
        assert!(text.contains(expected) && !text.contains("hunter2"), "{expected}: {text}");
    }
}

#[test]
fn invalid_urls_are_refused() {
    for url in ["kubernetes://host:6443", "kubernetes://a/b", "kubernetes://u:hunter2@a", "kubernetes://api.example"] {
        let error = pilotman_kubernetes::URL_FORMAT.open(url).unwrap_err();
        assert!(error.kind() == ErrorKind::Misconfigured && !error.to_string().contains("hunter2"), "{url}: {error}");
    }
}
