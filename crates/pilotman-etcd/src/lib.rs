//! Distributed locks on etcd 3.4 or newer, with etcd's own leases and watches.
//!
//! This backend has mutexes, reader-writer locks, semaphores, elections and jobs. Waiters are served in order, and each
//! hold has a fencing token. A mutex shares its queue with `etcdctl lock` and with the `Mutex` of Go's `concurrency`
//! package. Building it needs no `protoc`.
//!
//! Most programs depend on [`pilotman`](https://docs.rs/pilotman), with its feature `etcd`, and pass a URL such as
//! `etcd://etcd1,etcd2,etcd3/app` to `Locks::connect`. For TLS, also enable `tls`, unless your program's rustls has a
//! crypto provider. This crate has that feature too, and also works alone:
//!
//! ```no_run
//! use pilotman_core::Locks;
//! use pilotman_etcd::{Etcd, EtcdBackend};
//!
//! async fn send_invoice() -> pilotman_core::Result<()> {
//!     let locks = Locks::new(EtcdBackend::new(Etcd::from_url("etcd://etcd1,etcd2,etcd3/app")?));
//!     let guard = locks.mutex("invoice:42").acquire().await?;
//!     // Send the invoice.
//!     guard.finish().await // fails if the lock was lost meanwhile
//! }
//! ```
//!
//! # What can give two holders
//!
//! A holder that is paused for longer than its lease overlaps with the next one. So does a holder whose key somebody
//! deletes, until it finds out. Send the fencing token with each write, so that the resource can reject the old holder.
//!
//! The [crate's README](https://crates.io/crates/pilotman-etcd) lists every such case, and has the permissions and
//! the limits.
//!
//! # URLs
//!
#![doc = include_str!("url.md")]
#![forbid(unsafe_code)]

// Each module imports only those listed after it, except that `records` implements a trait for the backend:
// - `url`: parses URLs
// - `backend`: the interface to the engine
// - `records`, `admin`, `doctor`: elections and jobs, what an operator does, and checks of the cluster
// - `acquire`, `hold`: waiting for a lock, and watching a hold
// - `contender`: the lease and the key of one attempt
// - `layout`: the keys, and who holds a lock; no I/O
// - `client`: repeats requests, and chooses the member
// - `connection`, `stream`, `login`: gRPC with one member, and the token for all
// - `options`, `failure`, `messages`: configuration, errors, and etcd's API
mod acquire;
mod admin;
mod backend;
mod client;
mod connection;
mod contender;
mod doctor;
mod failure;
mod hold;
mod layout;
mod login;
mod messages;
mod options;
mod records;
mod stream;
mod url;

pub use backend::EtcdBackend;
pub use options::Etcd;
pub use url::URL_FORMAT;

use pilotman_core::unstable::lock as locked;

#[cfg(doctest)]
#[doc = include_str!("../etcd.md")]
mod manual {}
