//! Runs one example on every backend with a server, with the URLs that the manual's table shows.

#[expect(dead_code, reason = "the tests don't call `main`")]
#[path = "../../examples/everything.rs"]
mod example;

use std::time::Duration;

use pilotman::{BackendInfo, Locks};
use pilotman_core::unstable::MutexExt;

use crate::server::{Server, with_options};

/// Returns the options that the list adds to a backend's example URL, and the one for holds across steps.
fn listed(backend: &BackendInfo) -> (&'static str, Option<&'static str>) {
    let rest = include_str!("everything.txt").lines().find_map(|line| line.strip_prefix(backend.example_url));
    let mut words = rest.unwrap_or_else(|| panic!("everything.txt lacks {}", backend.example_url)).split(' ');
    (words.next().unwrap().trim_start_matches(['?', '&']), words.next())
}

#[test]
fn listed_option_adds_holds_across_steps() {
    for backend in pilotman::backends() {
        let Some(plain) = backend.capabilities.as_ref().filter(|capabilities| !capabilities.local) else { continue };
        if let (_, Some(option)) = listed(&backend) {
            let open = |url: &str| Locks::open(url).unwrap();
            assert!(!plain.detach && open(&with_options(backend.example_url, option)).capabilities().detach);
            let refusal = open(backend.example_url).mutex("deploy").check_detach(Duration::from_secs(60)).unwrap_err();
            assert!(refusal.advice().unwrap().contains(option), "{refusal}");
        }
    }
}

#[tokio::test]
async fn refusal_names_the_listed_option() {
    for backend in pilotman::backends() {
        let Some(plain) = backend.capabilities.as_ref().filter(|capabilities| !capabilities.local) else { continue };
        let ((option, _), locks) = (listed(&backend), Locks::open(backend.example_url).unwrap());
        assert_eq!(option.is_empty(), plain.rw_lock && plain.semaphore, "{}", backend.kind);
        let kinds = [pilotman::Primitive::Read, pilotman::Primitive::Permit(2.try_into().unwrap())];
        for primitive in kinds.into_iter().filter(|primitive| !plain.supports(*primitive)) {
            let refusal = locks.lock("x", primitive).try_acquire().await.unwrap_err();
            assert!(refusal.advice().unwrap().contains(option), "{refusal}");
        }
    }
}

/// A line has the backend's feature, its kind and its server.
macro_rules! backends {
    ($($feature:literal $kind:ident: $server:expr;)*) => {
        $(
            #[cfg(feature = $feature)]
            #[tokio::test(flavor = "multi_thread")]
            async fn $kind() {
                let Some(server) = $server else { return };
                let backend = pilotman::backends().into_iter().find(|backend| backend.kind == stringify!($kind));
                let url = with_options(&server.url(&server.ports), listed(&backend.unwrap()).0);
                tokio::time::timeout(Duration::from_secs(120), example::use_everything(&url)).await.unwrap().unwrap();
            }
        )*

        #[test]
        fn every_backend_with_a_server_is_tested() {
            for backend in pilotman::backends() {
                let has_server = backend.capabilities.is_some_and(|capabilities| !capabilities.local);
                assert!(!has_server || [$(stringify!($kind)),*].contains(&backend.kind), "{}", backend.kind);
            }
        }
    };
}

backends! {
    "azure" azure: Server::shared("azurite", "prefix={unique}/");
    "etcd" etcd: Server::etcd();
    "kubernetes" kubernetes: Server::kubernetes();
    "mongodb" mongodb: Server::shared("mongodb", "collection={unique}");
    "mssql" mssql: Server::mssql();
    "mysql" mysql: Server::shared("mariadb", "lock-table={unique}");
    "oracle" oracle: Server::oracle();
    "postgres" postgres: Server::shared("postgres", "");
    "postgres" table: Server::shared("postgres", "scope=lease&lock-table=public.{unique}");
    "redis" redis: Server::redis();
    "redis" redlock: Server::quorum();
    "s3" s3: Server::s3();
    "zookeeper" zookeeper: Server::shared("zookeeper", "directory=/{unique}");
}
