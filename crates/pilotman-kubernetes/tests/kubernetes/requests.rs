//! Counts the requests that a user's own client sends.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use kube::client::{Body, ClientBuilder};
use kube::config::Kubeconfig;
use pilotman_core::Locks;
use pilotman_kubernetes::Kubernetes;
use tower::util::MapRequestLayer;

use crate::common::*;

/// The verbs of the requests so far.
type Log = Arc<Mutex<Vec<String>>>;

fn counted(namespace: &Namespace) -> (Locks, Log) {
    let config = kube::Config::try_from(Kubeconfig::read_from(namespace.cluster.kubeconfig()).unwrap()).unwrap();
    let log = Log::default();
    let requests = log.clone();
    let count = MapRequestLayer::new(move |request: http::Request<Body>| {
        let is_watch = request.uri().query().is_some_and(|query| query.contains("watch=true"));
        requests.lock().unwrap().push(if is_watch { "WATCH".to_owned() } else { request.method().to_string() });
        request
    });
    let client = ClientBuilder::try_from(config).unwrap().with_layer(&count).build();
    (open(Kubernetes::client(client).namespace(&namespace.name)), log)
}

fn take(log: &Log) -> Vec<String> {
    std::mem::take(&mut log.lock().unwrap())
}

#[tokio::test]
async fn hold_takes_three_requests_for_a_new_name_and_two_for_a_used_one() {
    let Some(namespace) = Namespace::new() else { return };
    let (locks, log) = counted(&namespace);
    for expected in [&["GET", "POST", "PUT"][..], &["PUT", "PUT"]] {
        locks.mutex("a").lease(Duration::from_secs(600)).acquire().await.unwrap().finish().await.unwrap();
        assert_eq!(take(&log), expected);
    }
}

#[tokio::test]
async fn waiter_watches_and_takes_the_lock_with_one_write() {
    let Some(namespace) = Namespace::new() else { return };
    let (lease, (locks, log)) = (Duration::from_secs(600), counted(&namespace));
    let guard = namespace.locks().mutex("a").lease(lease).acquire().await.unwrap();
    let waiter = tokio::spawn(async move { locks.mutex("a").lease(lease).acquire_timeout(TEST_TIMEOUT).await });
    until("a watch", async || take(&log).contains(&"WATCH".to_owned())).await;
    guard.finish().await.unwrap();
    let _guard = waiter.await.unwrap().unwrap();
    assert_eq!(take(&log), ["PUT"]);
}
