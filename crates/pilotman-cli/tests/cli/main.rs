//! Tests the command as users run it.

#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "postgres", feature = "redis"))]
mod acquire;
#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "azure"))]
mod azure;
#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "mysql", feature = "postgres", feature = "redis"))]
mod bad_replies;
#[cfg(unix)]
mod common;
#[cfg(unix)]
mod contention;
#[cfg(unix)]
mod cron;
#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "postgres"))]
mod deploys;
#[cfg(unix)]
mod diagnostics;
#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "redis"))]
mod distant;
#[cfg(unix)]
mod elect;
#[cfg(all(
    target_os = "linux",
    not(pilotman_portable),
    feature = "postgres",
    feature = "redis",
    feature = "zookeeper"
))]
mod elections;
#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "etcd"))]
mod etcd;
#[cfg(unix)]
mod exit_status;
#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "redis", feature = "zookeeper"))]
mod failover;
#[cfg(all(unix, feature = "redis"))]
mod first_steps;
#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "redis"))]
mod grace;
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
mod guardian;
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
mod home;
#[cfg(unix)]
mod inspection;
#[cfg(unix)]
mod job_check;
#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "postgres", feature = "redis"))]
mod job_clocks;
#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "postgres", feature = "redis"))]
mod job_list;
#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "redis"))]
mod job_outages;
#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "postgres", feature = "redis"))]
mod job_stalls;
#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "postgres", feature = "redis"))]
mod job_steps;
#[cfg(unix)]
mod jobs;
#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "os", feature = "postgres", feature = "redis"))]
mod kinds;
#[cfg(all(unix, feature = "redis", feature = "postgres", feature = "zookeeper"))]
mod labels;
#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "redis"))]
mod lease_rule;
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
mod leftovers;
#[cfg(unix)]
mod limits;
#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "redis"))]
mod load;
#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "postgres", feature = "redis"))]
mod long_wait;
#[cfg(unix)]
mod lost;
#[cfg(unix)]
mod mistakes;
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
mod mounts;
#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "mysql"))]
mod mysql;
#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "mysql", feature = "postgres"))]
mod neighbours;
#[cfg(unix)]
mod nested;
#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "os", feature = "postgres", feature = "redis"))]
mod operator;
#[cfg(unix)]
mod process_group;
#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "mysql", feature = "postgres"))]
mod prune;
#[cfg(all(unix, feature = "redis"))]
mod redis;
#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "redis"))]
mod redis_faults;
#[cfg(all(unix, feature = "redis"))]
mod redlock;
#[cfg(unix)]
mod refusals;
#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "azure", feature = "zookeeper"))]
mod rollback;
#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "redis"))]
mod round_trips;
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
mod sandbox;
#[cfg(unix)]
mod schedules;
#[cfg(unix)]
mod secrets;
#[cfg(unix)]
mod service;
#[cfg(unix)]
mod signals;
mod source;
#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "postgres", feature = "mysql"))]
mod sql;
#[cfg(all(unix, feature = "redis"))]
mod startup;
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
mod stops;
#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "kubernetes", feature = "s3"))]
mod stores;
#[cfg(unix)]
mod surroundings;
#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "postgres"))]
mod table;
#[cfg(unix)]
mod terminal;
#[cfg(unix)]
mod ticks;
#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "redis"))]
mod tls;
#[cfg(all(
    target_os = "linux",
    not(pilotman_portable),
    feature = "top",
    feature = "mysql",
    feature = "postgres",
    feature = "redis"
))]
mod top;

// With this `#[test]`, plain `cargo test` skips the tests whose servers are not installed.
#[cfg(unix)]
#[macro_use]
extern crate pilotman_testkit_macros;
