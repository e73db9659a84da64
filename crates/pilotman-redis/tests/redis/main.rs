//! Tests the Redis backend with faulty servers, faulty networks, and other programs that use the same keys. Each test
//! has its own server.
#![cfg(target_os = "linux")]

mod common;

mod bad_input;
mod batches;
mod breaking;
mod cached_data;
mod cluster;
mod confirm;
mod connections;
mod crashes;
mod discovery;
mod doctor;
mod dotnet;
mod eviction;
mod existing;
mod failover;
mod fence;
mod foreign;
mod free_turns;
mod full;
mod healthy;
mod hung;
mod incidents;
mod late_messages;
mod leases;
mod lost_replies;
mod others;
mod promotion;
mod redlock;
mod rejected_waits;
mod resets;
mod runtimes;
mod setup;
mod shared;
mod slow_logins;
mod threads;
mod tls;
mod tokens;
mod trust;
mod unanswered;
mod waiters;
