//! Tests calls in which another program writes between the read and the write that relies on it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kube::client::{Body, ClientBuilder};
use kube::config::Kubeconfig;
use pilotman_kubernetes::Kubernetes;
use serde_json::json;
use tower::util::MapRequestLayer;

use crate::common::*;

#[tokio::test]
async fn prune_spares_a_lease_that_is_taken_after_the_listing() {
    let Some(namespace) = Namespace::new().map(Arc::new) else { return };
    let is_taken = Arc::new(AtomicBool::new(false));
    let (rival, has_taken) = (namespace.clone(), is_taken.clone());
    let overtake = MapRequestLayer::new(move |request: http::Request<Body>| {
        if request.method() == http::Method::DELETE {
            rival.edit("a", |lease| lease["spec"] = json!({ "holderIdentity": "go-1", "leaseDurationSeconds": 600 }));
            has_taken.store(true, Ordering::SeqCst);
        }
        request
    });
    let config = kube::Config::try_from(Kubeconfig::read_from(namespace.cluster.kubeconfig()).unwrap()).unwrap();
    let client = ClientBuilder::try_from(config).unwrap().with_layer(&overtake).build();
    let locks = pilotman_testkit::locks!(Kubernetes::client(client).namespace(&namespace.name).into_backend().unwrap());
    locks.mutex("a").acquire().await.unwrap().finish().await.unwrap();
    until("a deletion", async || {
        locks.prune(Duration::ZERO).await.unwrap();
        is_taken.load(Ordering::SeqCst)
    })
    .await;
    assert!(locks.mutex("a").try_acquire().await.unwrap().is_none(), "two holders");
}
