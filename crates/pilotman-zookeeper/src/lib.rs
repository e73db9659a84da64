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
//! - [`session_timeout`](ZooKeeper::session_timeout) is about how long a dead process keeps its locks. Choose at least
//!   four times the longest outage that holds should survive.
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
//! The [crate's README](https://crates.io/crates/pilotman-zookeeper) lists every such case, and has the permissions,
//! the limits and what was not tested.
//!
//! # URLs
//!
#![doc = include_str!("url.md")]
#![forbid(unsafe_code)]

// Modules:
// - `options`, `host`, `acl`, `sasl`: configuration
// - `names`, `path`, `zk_lock`: from names to paths
// - `layout`, `sequence`, `queue`, `node_state`: names, order and state of nodes; no I/O
// - `session_manager`, `connect`, `tcp`, `tls`, `tunnel`, `tasks`: opening the session
// - `session`, `session_deadline`, `session_limits`, `keepalive`, `watch_budget`: keeping the session alive
// - `attempt_node`, `parents`, `reads`: creating, deleting and reading nodes
// - `waiting`, `queue_entry`, `grant`: acquiring
// - `renewal`, `observe`: detecting a loss
// - `records`: elections and jobs
// - `inspect`, `doctor`, `four_letter`: administration
mod acl;
mod attempt_node;
mod backend;
mod connect;
mod doctor;
mod dry_run;
mod failure;
mod four_letter;
mod grant;
mod host;
mod inspect;
mod keepalive;
mod layout;
mod names;
mod node_state;
mod observe;
mod options;
mod parents;
mod path;
mod prune;
mod queue;
mod queue_entry;
mod reads;
mod reconnection;
mod records;
mod renewal;
mod sasl;
mod sequence;
mod session;
mod session_deadline;
mod session_limits;
mod session_manager;
mod sync;
mod tasks;
mod tcp;
mod tls;
mod tunnel;
mod url;
mod waiting;
mod watch_budget;
mod zk_lock;

pub use acl::AccessControl;
pub use backend::ZooKeeperBackend;
pub use layout::Layout;
pub use options::ZooKeeper;
pub use url::URL_FORMAT;
/// The underlying ZooKeeper driver. Upgrading it to a new major version is a breaking change for this crate.
pub use zookeeper_client;

#[cfg(doctest)]
#[doc = include_str!("../zookeeper.md")]
mod manual {}
