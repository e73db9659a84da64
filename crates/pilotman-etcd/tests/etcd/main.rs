//! Tests the backend on real servers. Each test owns its cluster, so it can look at all keys and leases.
#![cfg(target_os = "linux")]

mod access;
mod cluster;
mod common;
mod doctor;
mod etcdctl;
mod failover;
mod late;
mod outages;
mod overtaken;
mod protocol;
mod requests;
mod tls;
