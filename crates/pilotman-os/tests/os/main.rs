//! Integration tests for the os backend.

#[cfg(target_os = "linux")]
mod dying;
#[cfg(target_os = "linux")]
mod joining;
#[cfg(any(target_os = "linux", windows))]
mod kill;
#[cfg(target_os = "linux")]
mod linux;
#[cfg(target_os = "linux")]
mod order;
#[cfg(any(target_os = "linux", windows))]
mod panics;
#[cfg(target_os = "linux")]
mod removed;
#[cfg(target_os = "linux")]
mod sandbox;
#[cfg(target_os = "linux")]
mod stopped;
#[cfg(target_os = "linux")]
mod users;
#[cfg(windows)]
mod windows;
