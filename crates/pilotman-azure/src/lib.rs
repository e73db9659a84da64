//! Distributed locks on Azure Storage, as leases on blobs or by conditional writes.
//!
//! By default, a lock is a blob lease, which gives you mutexes, elections and jobs. With `locking=etag`, a lock is the
//! content of a blob, which adds reader-writer locks, semaphores and holds across steps. **The two kinds don't exclude
//! each other**, so all clients must use the same kind.
//!
//! A hold expires after 30 s unless it is renewed, which happens in the background. Waiters poll, so use another
//! backend for heavily contended locks. **It was tested only on the emulator Azurite.**
//!
//! Most programs depend on [`pilotman`](https://docs.rs/pilotman), with its feature `azure`, and pass a URL such as
//! `azblob://locks?account=contoso&auth=entra` to `Locks::connect`. Also enable `tls`, unless your program's rustls has
//! a crypto provider. This crate has that feature too, and also works alone:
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
//! - [`etag_locking`](AzureBlob::etag_locking) is `locking=etag`.
//! - [`keep_blobs`](AzureBlob::keep_blobs) leaves the blobs of released leases in place. Set it if the account has soft
//!   delete or versioning, or you pay for each deleted blob for days.
//! - [`container_client`](AzureBlob::container_client) uses an SDK client that your program already has. Turn that
//!   client's retries off.
//!
//! # What can give two holders
//!
//! If somebody breaks the lease, or removes the lock's blob or the container, the holder finds out only at its next
//! renewal, within a third of the lease. A holder that is paused for longer than its lease also overlaps with the next
//! one, and a failover to another region may lose holds. The module [`fence`] makes a blob reject the writes of such
//! holders.
//!
//! The [crate's README](https://crates.io/crates/pilotman-azure) lists every such case, and has the permissions and
//! the limits.
//!
//! # URLs
//!
#![doc = include_str!("url.md")]
#![forbid(unsafe_code)]

// Each module imports only those listed after it, except that `lease_backend` asks `url` for an identity:
// - `url`, `fence`: URLs, and fenced writes
// - `backend`: chooses between the next two
// - `etag`: `locking=etag`, as a store of `pilotman-store`
// - `records`, `lease_backend`: `locking=lease`
// - `doctor`, `other_locking`, `prune`, `inspect`: checking the setup, and removing, listing and force-releasing locks
// - `in_flight`: running attempts, which continue when their callers give up
// - `watch`: detects the loss of infinite leases
// - `hold`: acquires and releases leases, and creates and deletes their blobs
// - `tokens`, `lease`: fencing tokens, and the other metadata of a held blob
// - `setup`, `retry`: what runs before the first attempt, and request retries
// - `store`: SDK clients, and the state that locks share
// - `unsettled`: the lease ids that may hold a blob without a guard
// - `skipped`: warnings about the blobs that listing and pruning leave out
// - `blob`, `names`: the requests on a lock's blob, and its name
// - `rejection`: why the service rejects a credential
// - `options`, `connection_string`: container location, credentials and blob settings
// - `identity`, `bearer`, `shared_key`, `sas`, `http`: authorization and transport of requests
// - `failure`, `answer`: error conversion, and telling the service's responses from a proxy's
mod answer;
mod backend;
mod bearer;
mod blob;
mod connection_string;
mod doctor;
mod etag;
mod failure;
pub mod fence;
mod hold;
mod http;
mod identity;
mod in_flight;
mod inspect;
mod lease;
mod lease_backend;
mod names;
mod options;
mod other_locking;
mod prune;
mod records;
mod rejection;
mod retry;
mod sas;
mod setup;
mod shared_key;
mod skipped;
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
