//! Distributed locks on Apache ZooKeeper 3.5 or newer, as ephemeral sequential nodes.
//!
//! This backend has mutexes, reader-writer locks, semaphores, elections and jobs. Waiters are served in order, and each
//! hold has a fencing token. All locks of a `Locks` share one ZooKeeper session, and end with it.
//!
//! Most programs depend on [`pilotman`](https://docs.rs/pilotman), with its feature `zookeeper`, and pass a URL such as
//! `zookeeper://zk1.example,zk2.example` to `Locks::connect`. This crate also works alone:
//!
//! ```no_run
//! use pilotman_core::Locks;
//! use pilotman_zookeeper::{ZooKeeper, ZooKeeperBackend};
//!
//! async fn send_invoice() -> pilotman_core::Result<()> {
//!     let options = ZooKeeper::from_url("zookeeper://zk1.example,zk2.example,zk3.example/app")?;
//!     let locks = Locks::new(ZooKeeperBackend::new(options)?);
//!     let guard = locks.mutex("invoice:42").acquire().await?;
//!     // Send the invoice.
//!     guard.finish().await // fails if the lock was lost meanwhile
//! }
//! ```
//!
//! # Options
//!
//! [`ZooKeeper`] has the options. These matter most:
//!
//! - [`session_timeout`](ZooKeeper::session_timeout) is about how long a dead process keeps its locks. Holds survive
//!   only a much shorter outage: see "Choose the lease" in the manual (`docs/leases.md`).
//! - [`layout`](ZooKeeper::layout) chooses whether locks are shared with Curator or, by default, with .NET's
//!   DistributedLock.
//! - [`tls`](ZooKeeper::tls) protects passwords, which `digest` sends in plain text.
//!
//! # What can give two holders
//!
//! A holder that is paused for longer than its session timeout overlaps with the next one. So does a holder whose node
//! somebody deletes, until it finds out. Send the fencing token with each write, so that the resource can reject the
//! old holder. Clients with different layouts don't exclude each other at all.
//!
//! The [crate's README](https://crates.io/crates/pilotman-zookeeper) lists every such case, and has the permissions and
//! the limits.
//!
//! # URLs
//!
#![doc = include_str!("url.md")]
#![forbid(unsafe_code)]

// Each module imports only those listed after it, except that `backend` asks `url` for the identity of a URL:
// - `url`: parses URLs
// - `records`, `backend`: the interface to the engine
// - `admin`: inspecting, force-releasing and pruning locks, and `doctor`
// - `acquire`: attempts and waits
// - `holding`: keeping the session alive, and detecting a loss
// - `nodes`: creating, reading and deleting nodes
// - `session`: opening a session, and its state
// - `connection`: addresses, TLS and login
// - `options`, `failure`: configuration, and errors
// - `naming`: paths, names and order of nodes; no I/O
mod acquire;
mod admin;
mod backend;
mod connection;
mod failure;
mod holding;
mod naming;
mod nodes;
mod options;
mod records;
mod session;
mod url;

pub use backend::ZooKeeperBackend;
pub use naming::layout::Layout;
pub use options::ZooKeeper;
pub use options::acl::AccessControl;
pub use url::URL_FORMAT;
/// The underlying ZooKeeper driver. Upgrading it to a new major version is a breaking change for this crate.
pub use zookeeper_client;

#[cfg(doctest)]
#[doc = include_str!("../zookeeper.md")]
mod manual {}
