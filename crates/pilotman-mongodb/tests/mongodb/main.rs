//! Tests the backend on real servers.
#![cfg(target_os = "linux")]

mod access;
mod common;
mod documents;
mod failover;
mod members;
mod network;
mod races;
mod requests;
mod standalone;
mod urls;
