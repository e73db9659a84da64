//! Runs a program for the releases on every backend, on servers that have no optional feature turned on.

#[path = "../../../../testing/compat/servers/claims.rs"]
mod program;

use std::time::Duration;

use pilotman_testkit::unique;

use crate::server::{Server, with_options};

async fn run(url: &str) {
    // The tests run beside others, which can delay any answer.
    let url = with_options(url, "operation-timeout=20s");
    let name = unique();
    tokio::time::timeout(Duration::from_secs(120), program::use_what_is_claimed(&url, &name)).await.unwrap().unwrap();
}

/// A line has the backend's feature, the test's name and its server.
macro_rules! backends {
    ($($(#[$attribute:meta])* $feature:literal $name:ident: $server:expr;)*) => {$(
        #[cfg(feature = $feature)]
        #[tokio::test(flavor = "multi_thread")]
        $(#[$attribute])*
        async fn $name() {
            let Some(server) = $server else { return };
            run(&server.url(&server.ports)).await;
        }
    )*};
}

backends! {
    "azure" azure: Server::shared("azurite", "prefix={unique}/");
    "azure" azure_store: Server::shared("azurite", "prefix={unique}/&locking=etag");
    "etcd" etcd: Server::etcd();
    "kubernetes" kubernetes: Server::kubernetes();
    "mongodb" mongodb: Server::shared("mongodb", "collection={unique}");
    "mssql" mssql: Server::mssql();
    #[ignore = "long: only the full tier has MySQL"]
    "mysql" mysql: Server::shared("mysql", "record-table={unique}");
    "oracle" oracle: Server::oracle();
    "postgres" postgres: Server::shared("postgres", "record-table=public.{unique}");
    "postgres" postgres_table: Server::shared("postgres", "scope=lease&lock-table=public.{unique}");
    "redis" redis: Server::redis();
    "redis" redlock: Server::quorum();
    "s3" s3: Server::s3();
    "zookeeper" zookeeper: Server::shared("zookeeper", "directory=/{unique}");
}

/// The test kit turns the performance schema on. That is the default of MySQL, but not of MariaDB.
#[cfg(feature = "mysql")]
#[tokio::test(flavor = "multi_thread")]
async fn mariadb() {
    use pilotman_testkit::servers::is_skipped;
    use pilotman_testkit::servers::mysql::{Encryption, Flavour, MySql};

    if is_skipped("mariadb") {
        return;
    }
    let server = MySql::start_with(Flavour::MariaDb, Encryption::Off, &["--performance-schema=OFF"]).unwrap();
    for url in [server.admin_url(), server.url(), with_options(&server.url(), "scope=lease")] {
        run(&url).await;
    }
}
