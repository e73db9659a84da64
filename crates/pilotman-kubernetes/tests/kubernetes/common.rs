//! A namespace for one test.

use std::time::Duration;

use pilotman_core::{LockOptions, Locks};
use pilotman_kubernetes::Kubernetes;
use pilotman_testkit::servers::kubernetes::Cluster;
use pilotman_testkit::servers::shared_or_skip;
pub(crate) use pilotman_testkit::wait::until_async as until;
use serde_json::Value;

/// Long enough for a busy machine.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct Namespace {
    pub(crate) cluster: Cluster,
    pub(crate) name: String,
}

impl Namespace {
    /// Returns `None` if the tests of the server are skipped.
    pub(crate) fn new() -> Option<Self> {
        let cluster = Cluster::of(&shared_or_skip("kubernetes")?).unwrap();
        Some(Self { name: cluster.create_namespace().unwrap(), cluster })
    }

    pub(crate) fn options(&self) -> Kubernetes {
        Kubernetes::from_url(&self.cluster.url(&self.name)).unwrap()
    }

    pub(crate) fn locks(&self) -> Locks {
        open(self.options())
    }

    /// Sends a request for the Lease `name`, or for all if that is empty.
    pub(crate) fn request(&self, method: &str, name: &str, body: &str) -> (u16, Value) {
        let path = format!("/apis/coordination.k8s.io/v1/namespaces/{}/leases/{name}", self.name);
        let (status, body) = self.cluster.request(method, path.trim_end_matches('/'), body).unwrap();
        (status, serde_json::from_str(&body).unwrap())
    }

    pub(crate) fn lease(&self, name: &str) -> Value {
        self.request("GET", name, "").1
    }

    /// Creates a Lease, as another program would.
    pub(crate) fn create(&self, metadata: Value, spec: Value) {
        let (status, body) =
            self.request("POST", "", &serde_json::json!({ "metadata": metadata, "spec": spec }).to_string());
        assert_eq!(status, 201, "{body}");
    }

    /// Changes a Lease, as another program would.
    pub(crate) fn edit(&self, name: &str, change: impl Fn(&mut Value)) {
        loop {
            let mut lease = self.lease(name);
            change(&mut lease);
            match self.request("PUT", name, &lease.to_string()) {
                (409, _) => {}
                (status, body) => return assert_eq!(status, 200, "{body}"),
            }
        }
    }
}

/// Opens a backend with a time limit that a busy server keeps.
pub(crate) fn open(options: Kubernetes) -> Locks {
    let limits = LockOptions::default().operation_timeout(Duration::from_secs(4));
    Locks::builder(options.into_backend().unwrap()).options(limits).build()
}
