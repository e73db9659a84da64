//! Tests that kube-apiserver and MinIO start, and keep their data across a restart.

use pilotman_testkit::servers::is_skipped;
use pilotman_testkit::servers::kubernetes::Kubernetes;
use pilotman_testkit::servers::minio::{self, Minio};

#[test]
fn api_server_keeps_its_data_across_a_restart() {
    if is_skipped("kubernetes") {
        return;
    }
    let mut server = Kubernetes::start().unwrap();
    let path = format!("/api/v1/namespaces/{}", server.cluster().create_namespace().unwrap());
    server.api_server().kill().unwrap();
    assert!(server.cluster().request("GET", &path, "").is_err());
    server.restart().unwrap();
    assert_eq!(server.cluster().request("GET", &path, "").unwrap().0, 200);
}

#[test]
fn minio_keeps_its_data_across_a_restart() {
    if is_skipped("minio") {
        return;
    }
    let mut server = Minio::start().unwrap();
    let port = server.port();
    assert_eq!(minio::port_of(&minio::url(port, "a")), Some(port));
    assert_eq!(minio::request(port, "PUT", "/locks/a", "text").unwrap().0, 200);
    server.restart().unwrap();
    assert_eq!(minio::request(port, "GET", "/locks/a", "").unwrap(), (200, "text".to_owned()));
}
