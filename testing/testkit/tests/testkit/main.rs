//! Tests of the servers and processes that tests start and break.

#[cfg(target_os = "linux")]
mod azurite;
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
mod zookeeper;
