//! Distributed locks on Redis or Valkey 6.0 or newer: one server, Sentinel, a cluster, or a [quorum](redlock) of
//! independent servers.
//!
//! This backend has mutexes, reader-writer locks, semaphores, elections and jobs. A hold is a *lease*: it expires after
//! 30 s unless it is renewed, which happens in the background. Waiters are served in order, and each hold has a fencing
//! token.
//!
//! Most programs depend on [`pilotman`](https://docs.rs/pilotman), with its feature `redis`, and pass a URL such as
//! `redis://127.0.0.1` to `Locks::connect`. For TLS, also enable `tls`, unless your program's rustls has a crypto
//! provider. This crate has that feature too, and also works alone:
//!
//! ```no_run
//! use pilotman_core::Locks;
//! use pilotman_redis::{RedisBackend, RedisNode};
//!
//! async fn send_invoice() -> pilotman_core::Result<()> {
//!     let options = RedisNode::from_url("redis://127.0.0.1:6379?prefix=app:")?;
//!     let locks = Locks::new(RedisBackend::new(options)?);
//!     let guard = locks.mutex("send-invoice:42").acquire().await?;
//!     // Send the invoice.
//!     guard.finish().await // fails if the lock was lost meanwhile
//! }
//! ```
//!
//! # Options
//!
//! [`RedisNode`] has the options. These matter most:
//!
//! - [`prefix`](RedisNode::prefix) keeps the keys of locks apart from your other data.
//! - [`wait_on_disk`](RedisNode::wait_on_disk) lets locks survive a crash of the server, and
//!   [`wait_replicas`](RedisNode::wait_replicas) a failover.
//! - [`connection`](RedisNode::connection) uses a connection that your program already has.
//!
//! # What can give two holders
//!
//! Redis forgets a lock if it evicts the key, restarts without its data, or fails over to a replica that lacks the key.
//! The holder then reports its loss, and the lock stays blocked until its guard is dropped. But a process that has just
//! started can beat the holder to a restarted server. A holder that is paused for longer than its lease also overlaps
//! with the next one. The module [`fence`] makes Redis reject the writes of such holders.
//!
//! The [crate's README](https://crates.io/crates/pilotman-redis) lists every such case, and has the permissions and
//! the limits.
//!
//! # URLs
//!
#![doc = include_str!("url.md")]
#![forbid(unsafe_code)]

// Each module imports only those listed after it, except that the backends ask `url` for the identity of a URL:
// - `url`, `redlock`, `fence`: URLs, the public names of the quorum, and fenced writes
// - `single`, `quorum`: locks on one Redis, and Redlock on several nodes; neither uses the other
// - `doctor`: configuration checks
// - `common`: the parts of locking that `single` and `quorum` share
// - `node`: one server, replica set or cluster: connections, primary discovery, health and replicas
// - `push`, `process`: notifications from servers, and this process's name on them
// - `dotnet`, `scripts`: the atomic server-side scripts, whose sources are `scripts/*.lua`
// - `options`, `forwarder`, `incident`: connection options, and a connection of the program
// - `keys`, `slots`: names, keys and cluster slots
// - `lease`, `values`, `failure`: lease limits, script values and errors
mod common;
mod doctor;
mod dotnet;
mod failure;
pub mod fence;
mod forwarder;
mod incident;
mod keys;
mod lease;
mod node;
mod options;
mod process;
mod push;
mod quorum;
pub mod redlock;
mod scripts;
mod single;
mod slots;
mod url;
mod values;

pub use incident::{Incident, IncidentKind};
pub use options::RedisNode;
pub use quorum::{NodeStatus, QuorumStatus, QuorumWatch, Redlock, RedlockBackend};
/// The Redis driver, re-exported so that callers can use the same major version as this crate.
pub use redis;
pub use single::RedisBackend;
pub use url::{REDLOCK_URL_FORMAT, URL_FORMAT};

#[cfg(doctest)]
#[doc = include_str!("../redis.md")]
mod manual {}

#[cfg(doctest)]
#[doc = include_str!("../redlock.md")]
mod redlock_manual {}
