//! Tests the backend on real servers.
#![cfg(target_os = "linux")]

mod access;
mod common;
mod documents;
mod failover;
mod network;
mod requests;
mod urls;
