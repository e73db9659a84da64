//! Tests of the `pilotman` crate, the facade over the backend crates: addresses, options, and the backends that they
//! open.

mod addresses;
#[cfg(all(target_os = "linux", feature = "file", feature = "postgres", feature = "redis"))]
mod backfill;
#[cfg(all(
    target_os = "linux",
    feature = "file",
    feature = "memory",
    feature = "postgres",
    feature = "redis",
    feature = "schedule"
))]
mod broken_log;
mod builder;
#[cfg(all(target_os = "linux", feature = "redis", feature = "schedule"))]
mod claims;
#[cfg(all(target_os = "linux", feature = "redis", feature = "zookeeper"))]
mod corrected_clock;
#[cfg(all(target_os = "linux", feature = "zookeeper"))]
mod driver_logs;
#[cfg(all(target_os = "linux", feature = "redis"))]
mod everything;
#[cfg(all(unix, feature = "redis"))]
mod exit;
#[cfg(all(target_os = "linux", feature = "redis", feature = "schedule"))]
mod job_outages;
#[cfg(all(target_os = "linux", feature = "postgres", feature = "redis", feature = "schedule"))]
mod job_rights;
#[cfg(all(target_os = "linux", feature = "file", feature = "redis"))]
mod leave_free;
#[cfg(feature = "memory")]
mod memory;
#[cfg(feature = "mssql")]
mod mssql;
mod normalization;
#[cfg(all(unix, feature = "memory", feature = "redis", feature = "zookeeper"))]
mod observers;
mod paths;
mod properties;
#[cfg(all(unix, feature = "redis"))]
mod redis;
#[cfg(all(target_os = "linux", feature = "redis"))]
mod refused_writers;
mod registry;
#[cfg(all(unix, feature = "file", feature = "postgres", feature = "redis", feature = "schedule"))]
mod replicas;
#[cfg(all(target_os = "linux", feature = "redis", feature = "schedule"))]
mod scheduled_prune;
#[cfg(all(target_os = "linux", feature = "redis"))]
#[allow(dead_code, reason = "the tests of busy programs use the rest")]
#[path = "../busy/server.rs"]
mod server;
#[cfg(all(feature = "file", feature = "postgres", feature = "redis"))]
mod slips;
