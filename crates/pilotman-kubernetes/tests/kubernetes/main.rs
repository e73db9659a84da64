//! Tests the backend on kube-apiserver.
#![cfg(target_os = "linux")]

mod access;
mod common;
mod leases;
mod network;
mod races;
mod requests;
