//! Distributed locks and leader election on Kubernetes Leases.
//!
//! This backend has mutexes, reader-writer locks, semaphores, elections and jobs, and needs no server but the cluster's
//! own. A hold expires after 15 s unless it is renewed, which happens in the background. The service account needs
//! `get`, `create` and `update` on `leases`, and waiters poll unless it also has `watch`.
//!
//! Your program must select a version of the Kubernetes API, for example with
//! `cargo add k8s-openapi@0.29 --features earliest`.
//!
//! Most programs depend on [`pilotman`](https://docs.rs/pilotman), with its feature `kubernetes`, and pass a URL such
//! as `kubernetes://` to `Locks::connect`. Also enable `tls`, unless your program's rustls has a crypto provider. This
//! crate has that feature too, and also works alone:
//!
//! ```no_run
//! use pilotman_core::Locks;
//! use pilotman_kubernetes::Kubernetes;
//!
//! async fn send_invoice() -> pilotman_core::Result<()> {
//!     let locks = Locks::new(Kubernetes::new().namespace("shop").into_backend()?);
//!     let guard = locks.mutex("invoice:42").acquire().await?;
//!     // Send the invoice.
//!     guard.finish().await // fails if the lock was lost meanwhile
//! }
//! ```
//!
//! # Options
//!
//! [`Kubernetes`] has the options. These matter most:
//!
//! - [`namespace`](Kubernetes::namespace) says where the Leases are. The default is the namespace of the pod or the
//!   context.
//! - [`kubeconfig`](Kubernetes::kubeconfig) selects another cluster than the one in which the pod runs.
//! - [`client`](Kubernetes::client) uses a kube-rs client that your program already has.
//!
//! # What can give two holders
//!
//! Each namespace has its own locks. If somebody deletes or edits a held Lease, the holder finds out only at its next
//! renewal. A holder that is paused for longer than its lease also overlaps with the next one. Send the fencing token
//! with each write, so that the resource can reject the old holder.
//!
//! The [crate's README](https://crates.io/crates/pilotman-kubernetes) lists every such case, and has the permissions and
//! the limits.
//!
//! # URLs
//!
#![doc = include_str!("url.md")]
#![forbid(unsafe_code)]

// Modules:
// - `options`, `url`: the cluster and the namespace
// - `config`: finds the configuration
// - `connect`: builds the client
// - `pool`: replaces the client after silence or a 401
// - `api`: sends requests, and converts failures
// - `store`: implements `Store`
// - `lease`: the layout of a Lease, shared with client-go
// - `names`: maps lock names to Lease names
// - `doctor`: checks the permissions
mod api;
mod config;
mod connect;
mod doctor;
mod lease;
mod names;
mod options;
mod pool;
mod store;
mod url;

pub use kube;
pub use options::Kubernetes;
pub use url::URL_FORMAT;

#[cfg(doctest)]
#[doc = include_str!("../kubernetes.md")]
mod manual {}
