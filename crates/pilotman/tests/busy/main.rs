//! Tests that a busy program gets and keeps its locks, on every backend that has a server.
//!
//! A new backend needs one line in `backends!`, and one in `ordered_backends!` if it promises an order.
//!
//! Before a merge, `cargo xtask test` runs the tests that need the machine to themselves only on the default backends.
#![cfg(all(target_os = "linux", feature = "redis"))]
// Each case runs on its test's thread.
#![allow(clippy::future_not_send)]

mod contended;
mod crowd;
#[cfg(feature = "postgres")]
mod database;
mod late;
#[cfg(feature = "postgres")]
mod passwords;
#[cfg(feature = "postgres")]
mod quiet;
mod server;
mod turns;
mod whole_service;

use std::time::Duration;

use crowd::Start;
use server::Server;

/// Defines the same tests for each backend. A line has its feature, its server, an operation timeout, and the URL
/// options that shorten its lease. A crowd takes four timeouts, and a server that is slow by itself needs a longer one.
macro_rules! backends {
    ($($feature:literal $module:ident: $server:expr, $timeout:literal s, $options:literal $(, $cold:ident)?;)*) => {$(
        #[cfg(feature = $feature)]
        mod $module {
            use super::*;

            #[test]
            fn crowd_is_served_beside_a_leader_under_load_in_real_time() {
                if let Some(server) = $server {
                    crowd::on_slow_server(&server, Duration::from_secs($timeout), $options, Start::Warm);
                }
            }

            $(#[test]
            fn crowd_before_the_first_connection_is_served_under_load_in_real_time() {
                if let Some(server) = $server {
                    crowd::on_slow_server(&server, Duration::from_secs($timeout), $options, Start::$cold);
                }
            })?

            #[test]
            fn contended_names_do_not_block_a_free_lock_under_load_in_real_time() {
                if let Some(server) = $server {
                    contended::free_locks_are_granted(&server);
                }
            }
        }
    )*};
}

backends! {
    "azure" azure: Server::azurite(""), 3 s, "lease=15s";
    "azure" azure_store: Server::azurite("locking=etag"), 2 s, "lease=6s";
    "etcd" etcd: Server::etcd(), 2 s, "lease=6s", Cold;
    "kubernetes" kubernetes: Server::kubernetes(), 2 s, "lease=6s";
    "mongodb" mongodb: Server::shared("mongodb", "collection={unique}"), 2 s, "lease=6s";
    "mssql" mssql: Server::mssql(), 1 s, "heartbeat=2s";
    "mysql" mariadb: Server::shared("mariadb", ""), 1 s, "heartbeat=2s";
    "mysql" mariadb_table: Server::shared("mariadb", "scope=lease&lock-table={unique}"), 1 s, "lease=3s";
    "oracle" oracle: Server::oracle(), 1 s, "heartbeat=2s";
    "postgres" postgres: Server::shared("postgres", ""), 1 s, "heartbeat=2s";
    "postgres" postgres_table: Server::shared("postgres", "scope=lease&lock-table=public.{unique}"), 1 s, "lease=3s";
    "redis" quorum: Server::quorum(), 1 s, "lease=3s";
    "redis" redis: Server::redis(), 1 s, "lease=3s", Cold;
    "s3" s3: Server::s3(), 2 s, "lease=6s";
    "zookeeper" zookeeper: Server::shared("zookeeper", "directory=/{unique}"), 1 s, "session-timeout=3s", Cold;
}

/// Defines the tests of late polls for each backend whose requests run in the caller's future, with a plain URL.
macro_rules! direct_backends {
    ($($feature:literal $module:ident: $server:expr;)*) => {
        mod polled_late {$(
            #[cfg(feature = $feature)]
            mod $module {
                direct_backends!($server =>
                    slow_loop_gets_all_locks_in_real_time,
                    waits_outlast_a_blocked_worker_in_real_time,
                    expired_wait_keeps_no_lock_in_real_time,
                    paused_stream_is_named_as_the_cause_under_load_in_real_time
                );
            }
        )*}
    };
    ($server:expr => $($case:ident),*) => {
        use crate::Server;
        $(
            #[tokio::test]
            #[ignore = "long: outlasts several operation timeouts"]
            async fn $case() {
                if let Some(server) = $server {
                    pilotman_testkit::wait::with_timeout("the case ends", crate::late::$case(&server)).await;
                }
            }
        )*
    };
}

direct_backends! {
    "postgres" postgres: Server::shared("postgres", "");
    "redis" quorum: Server::quorum();
    "redis" redis: Server::redis();
}

/// Defines the test of a whole service for each backend that promises an order. Its URLs have no tuning options.
macro_rules! ordered_backends {
    ($($feature:literal $module:ident: $server:expr;)*) => {
        mod ordered {$(
            #[cfg(feature = $feature)]
            mod $module {
                use crate::{Server, turns};

                #[tokio::test(flavor = "multi_thread")]
                async fn each_replica_of_a_service_gets_its_turns_under_load_in_real_time() {
                    if let Some(server) = $server {
                        turns::each_replica_gets_a_quarter(&server.url(&server.ports)).await;
                    }
                }
            }
        )*}
    };
}

// PostgreSQL and MariaDB have this test in `quiet`, which also reads their logs.
ordered_backends! {
    "etcd" etcd: Server::etcd();
    "memory" memory: Server::memory();
    "mssql" mssql: Server::mssql();
    "redis" quorum: Server::quorum();
    "redis" redis: Server::redis();
    "zookeeper" zookeeper: Server::shared("zookeeper", "directory=/{unique}");
}

#[cfg(feature = "zookeeper")]
#[test]
#[ignore = "long: 20 000 tasks"]
fn huge_crowd_is_served_on_zookeeper_under_load_in_real_time() {
    if let Some(server) = Server::shared("zookeeper", "directory=/{unique}") {
        crowd::with_defaults(&server, 20_000, Start::Warm);
    }
}

#[test]
#[ignore = "long: 100 000 tasks"]
fn huge_crowd_is_served_on_a_quorum_under_load_in_real_time() {
    if let Some(server) = Server::quorum() {
        crowd::with_defaults(&server, 100_000, Start::Warm);
    }
}

#[test]
#[ignore = "long: 300 000 tasks"]
fn huge_crowd_before_the_first_connection_is_served_on_redis_under_load_in_real_time() {
    if let Some(server) = Server::redis() {
        crowd::with_defaults(&server, 300_000, Start::Cold);
    }
}
