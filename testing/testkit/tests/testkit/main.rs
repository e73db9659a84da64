//! Tests the test kit's server, process and proxy helpers.

#[cfg(target_os = "linux")]
mod azurite;
#[cfg(target_os = "linux")]
mod etcd;
#[cfg(target_os = "linux")]
mod mysql;
#[cfg(target_os = "linux")]
mod postgres;
#[cfg(unix)]
mod processes;
mod proxy;
#[cfg(target_os = "linux")]
mod redis;
#[cfg(target_os = "linux")]
mod stores;
#[cfg(target_os = "linux")]
mod zookeeper;
