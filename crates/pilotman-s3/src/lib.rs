//! Distributed locks in an S3 bucket, by conditional writes.
//!
//! This backend has mutexes, reader-writer locks, semaphores, elections and jobs. Each lock is one small object. A hold
//! expires after 30 s unless it is renewed, which happens in the background. Waiters poll, so use another backend for
//! heavily contended locks. **It was tested on MinIO, but not on Amazon S3.**
//!
//! Most programs depend on [`pilotman`](https://docs.rs/pilotman), with its feature `s3`, and pass a URL such as
//! `s3://reports/locks?region=eu-west-1` to `Locks::connect`. Also enable `tls`, unless your program's rustls has a
//! crypto provider. This crate has that feature too, and also works alone:
//!
//! ```no_run
//! use pilotman_core::Locks;
//! use pilotman_s3::S3;
//!
//! async fn send_invoice() -> pilotman_core::Result<()> {
//!     let options = S3::from_url("s3://reports/locks?region=eu-west-1")?;
//!     let locks = Locks::new(options.into_backend()?);
//!     let guard = locks.mutex("invoice:42").acquire().await?;
//!     // Send the invoice.
//!     guard.finish().await // fails if the lock was lost meanwhile
//! }
//! ```
//!
//! # Options
//!
//! [`S3`] has the options. These matter most:
//!
//! - [`region`](S3::region) is for Amazon, and [`endpoint`](S3::endpoint) for another server.
//! - [`access_key`](S3::access_key) sets the credentials. By default, they come from `AWS_ACCESS_KEY_ID` and its
//!   companions, or from the role of the machine or pod. `AWS_PROFILE` is ignored.
//! - [`object_store`](S3::object_store) uses a store that your program already has.
//!
//! # What can give two holders
//!
//! Never delete the object of a lock, by hand or by a lifecycle rule. All clients must write to the same bucket,
//! without replication or a cache in between. A holder that is paused for longer than its lease overlaps with the next
//! one. Send the fencing token with each write, so that the resource can reject the old holder.
//!
//! The [crate's README](https://crates.io/crates/pilotman-s3) lists every such case, and has the permissions and
//! the limits.
//!
//! # URLs
//!
#![doc = include_str!("url.md")]
#![forbid(unsafe_code)]

// Modules:
// - `options`, `url`: the bucket and the credentials
// - `client`: builds the S3 client, and captures the status and the time of its responses
// - `failure`: converts errors
// - `store`: implements `Store`
// - `clock`: estimates the time of a user's own store
// - `names`: maps lock names to object keys
// - `probe`: checks that the store honours conditions
mod client;
mod clock;
mod failure;
mod names;
mod options;
mod probe;
mod store;
mod url;
mod versioning;

pub use object_store;
pub use options::S3;
pub use url::URL_FORMAT;

#[cfg(doctest)]
#[doc = include_str!("../s3.md")]
mod manual {}
