//! Runs the cross-version checks on each backend.

use pilotman_testkit::servers::kubernetes::Cluster;
use pilotman_testkit::servers::{Shared, is_skipped, minio, shared};
use pilotman_testkit_mssql::StandIn as MsSql;
use pilotman_testkit_oracle::StandIn as Oracle;

use crate::checks::{InspectionSupport, check};

/// Checks a backend on a testkit server, unless that server is skipped.
fn on_server(server: &str, kind: &str, inspection: InspectionSupport, url: impl FnOnce(&Shared) -> String) {
    if is_skipped(server) {
        return;
    }
    let server = shared(server).unwrap();
    check(kind, &url(&server), inspection);
}

/// Checks a store. The lease is long, as in [`with_long_lease`].
fn on_store(server: &str, kind: &str, url: impl FnOnce(&Shared) -> String) {
    on_server(server, kind, InspectionSupport::All, |server| {
        let url = url(server);
        crate::crowd::check(&url);
        format!("{url}{}lease=5m", if url.contains('?') { '&' } else { '?' })
    });
}

fn on_table(server: &str) {
    on_store(server, "table", |server| format!("{}?scope=lease", server.url()));
}

fn default_url(server: &Shared) -> String {
    server.url().to_owned()
}

/// Returns the URL with a lease that is longer than any wait in these tests. A test therefore fails if a waiter has to
/// wait for the lease to expire.
fn with_long_lease(server: &Shared) -> String {
    format!("{}?lease=5m", server.url())
}

#[test]
fn file() {
    let directory = tempfile::tempdir().unwrap();
    check("file", &format!("file://{}", directory.path().join("locks").display()), InspectionSupport::All);
}

#[test]
fn os() {
    check("os", "os://", InspectionSupport::All);
}

#[test]
fn redis() {
    on_server("redis", "redis", InspectionSupport::All, with_long_lease);
}

#[test]
fn redis_sentinel() {
    on_server("redis-sentinel", "redis", InspectionSupport::All, with_long_lease);
}

/// Locks can't be listed on a cluster.
#[test]
fn redis_cluster() {
    on_server("redis-cluster", "redis", InspectionSupport::OneLock, with_long_lease);
}

#[test]
fn redlock() {
    on_server("redlock", "redlock", InspectionSupport::All, |server| {
        let nodes: Vec<_> = server.ports().iter().map(|port| format!("127.0.0.1:{port}")).collect();
        format!("redlock://{}?longest-lease=5m&lease=5m", nodes.join(","))
    });
}

#[test]
fn postgres() {
    on_server("postgres", "postgres", InspectionSupport::All, default_url);
}

/// An ordinary user can't list the locks of MariaDB or MySQL.
#[test]
fn mariadb() {
    on_server("mariadb", "mysql", InspectionSupport::OneLockAndJobs, default_url);
}

#[test]
fn mysql() {
    on_server("mysql", "mysql", InspectionSupport::OneLockAndJobs, default_url);
}

#[test]
fn postgres_table() {
    on_table("postgres");
}

#[test]
fn mariadb_table() {
    on_table("mariadb");
}

#[test]
fn mysql_table() {
    on_table("mysql");
}

#[test]
fn kubernetes() {
    on_store("kubernetes", "kubernetes", |server| {
        let cluster = Cluster::of(server).unwrap();
        cluster.url(&cluster.create_namespace().unwrap())
    });
}

#[test]
fn s3() {
    on_store("minio", "s3", |server| minio::url(minio::port_of(server.url()).unwrap(), "released"));
}

#[test]
fn mongodb() {
    on_store("mongodb", "mongodb", default_url);
}

#[test]
fn mongodb_standalone() {
    on_store("mongodb-standalone", "mongodb", default_url);
}

#[test]
fn etcd() {
    on_server("etcd", "etcd", InspectionSupport::All, with_long_lease);
}

#[test]
fn zookeeper() {
    on_server("zookeeper", "zookeeper", InspectionSupport::All, default_url);
}

#[test]
fn azure() {
    on_server("azurite", "azure", InspectionSupport::All, default_url);
}

/// `backends` doesn't list Azure's store. It has all the capabilities of MongoDB's.
#[test]
fn azure_store() {
    on_store("azurite", "mongodb", |server| format!("{}&locking=etag&prefix=store/", server.url()));
}

#[test]
fn mssql() {
    let server = MsSql::start().unwrap();
    check("mssql", &format!("{}?tls=require", server.url()), InspectionSupport::All);
    assert_eq!(server.unknown_statements(), [""; 0]);
}

#[test]
fn oracle() {
    let server = Oracle::start().unwrap();
    check("oracle", &server.url(), InspectionSupport::All);
}
