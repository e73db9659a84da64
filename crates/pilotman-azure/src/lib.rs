//! Distributed locks on Azure Storage, as leases on blobs.
//!
//! This backend has mutexes, elections and jobs. A lease expires after 30 s unless it is renewed, which happens in the
//! background. Waiters poll, so use another backend for heavily contended locks. **It was tested only on the emulator
//! Azurite.**
//!
//! Most programs depend on [`pilotman`](https://docs.rs/pilotman), with its feature `azure`, and pass a URL such as
//! `azblob://locks?account=contoso&auth=entra` to `Locks::connect`. This crate also works alone:
//!
//! ```no_run
//! use pilotman_core::Locks;
//! use pilotman_azure::{AzureBackend, AzureBlob};
//!
//! async fn send_invoice() -> pilotman_core::Result<()> {
//!     let options = AzureBlob::from_url("azblob://locks?account=contoso&auth=entra")?;
//!     let locks = Locks::new(AzureBackend::new(options)?);
//!     let guard = locks.mutex("invoice:42").acquire().await?;
//!     // Send the invoice.
//!     guard.finish().await // fails if the lock was lost meanwhile
//! }
//! ```
//!
//! # Options
//!
//! [`AzureBlob`] has the options. These matter most:
//!
//! - [`entra`](AzureBlob::entra), [`account_key`](AzureBlob::account_key) and [`sas`](AzureBlob::sas) are the ways to
//!   log in.
//! - [`keep_blobs`](AzureBlob::keep_blobs) leaves the blobs of released locks in place. Set it if the account has soft
//!   delete or versioning, or you pay for each deleted blob for days.
//! - [`container_client`](AzureBlob::container_client) uses an SDK client that your program already has. Turn that
//!   client's retries off.
//!
//! # What can give two holders
//!
//! If somebody breaks the lease or removes the container, the holder finds out only at its next renewal, within a third
//! of the lease. A holder that is paused for longer than its lease also overlaps with the next one, and a failover to
//! another region may lose leases. The module [`fence`] makes a blob reject the writes of such holders.
//!
//! The [crate's README](https://crates.io/crates/pilotman-azure) lists every such case, and has the permissions, the
//! limits and what was not tested.
//!
//! # URLs
//!
#![doc = include_str!("url.md")]
#![forbid(unsafe_code)]

// Modules:
// - `options`, `url`, `connection_string`: container location, credentials and blob settings
// - `backend`: implements the engine's `Backend` trait
// - `names`: maps lock names to blob names
// - `store`: SDK clients, and setup before the first attempt
// - `http`, `shared_key`, `sas`, `identity`, `bearer`: transport and authorization of requests
// - `answer`: distinguishes service responses from proxy responses
// - `blob`: requests on a lock's blob
// - `hold`: acquires and releases leases, and creates and deletes their blobs
// - `in_flight`: running attempts, which continue when their callers give up
// - `tokens`: fencing tokens, counted in blob metadata
// - `records`: election and job records
// - `retry`: request retries
// - `watch`: detects the loss of infinite leases
// - `failure`: error conversion
// - `fence`: fenced writes
// - `inspect`, `doctor`: holder listings and configuration checks
mod answer;
mod backend;
mod bearer;
mod blob;
mod connection_string;
mod doctor;
mod failure;
pub mod fence;
mod hold;
mod http;
mod identity;
mod in_flight;
mod inspect;
mod names;
mod options;
mod prune;
mod records;
mod retry;
mod sas;
mod shared_key;
mod store;
mod tokens;
mod unsettled;
mod url;
mod watch;

pub use azure_core;
pub use azure_identity;
pub use azure_storage_blob;
pub use backend::AzureBackend;
pub use options::AzureBlob;
pub use url::URL_FORMAT;

#[cfg(doctest)]
#[doc = include_str!("../azure.md")]
mod manual {}
