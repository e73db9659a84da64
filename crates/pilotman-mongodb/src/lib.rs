//! Distributed locks on MongoDB, by conditional writes.
//!
//! **These locks and those of .NET's `DistributedLock.MongoDB` don't exclude each other.**
//!
//! This backend has mutexes, reader-writer locks, semaphores, elections and jobs. Each lock is one small document. A
//! hold expires after 60 s unless it is renewed, which happens in the background. In a replica set, a majority
//! confirms every write, so holds survive a failover. A standalone server works too.
//!
//! Most programs depend on [`pilotman`](https://docs.rs/pilotman), with its feature `mongodb`, and pass a URL such as
//! `mongodb://db1,db2,db3/shop` to `Locks::connect`. This crate also works alone:
//!
//! ```no_run
//! use pilotman_core::Locks;
//! use pilotman_mongodb::MongoDb;
//!
//! async fn send_invoice() -> pilotman_core::Result<()> {
//!     let options = MongoDb::from_url("mongodb://db1,db2,db3/shop")?;
//!     let locks = Locks::new(options.into_backend()?);
//!     let guard = locks.mutex("invoice:42").acquire().await?;
//!     // Send the invoice.
//!     guard.finish().await // fails if the lock was lost meanwhile
//! }
//! ```
//!
//! # Options
//!
//! [`MongoDb`] has the options:
//!
//! - [`from_url`](MongoDb::from_url) takes a connection string, and opens separate connections for the locks.
//! - [`database`](MongoDb::database) uses a client that your program already has.
//! - [`collection`](MongoDb::collection) names the collection of the locks.
//!
//! # What can give two holders
//!
//! Never delete the document of a lock, by hand or by a TTL index. Keep the clocks of the members synchronized. A
//! holder that is paused for longer than its lease overlaps with the next one. Send the fencing token with each write,
//! so that the resource can reject the old holder.
//!
//! The [crate's README](https://crates.io/crates/pilotman-mongodb) lists every such case, and has the permissions and
//! the limits.
//!
//! # URLs
//!
#![doc = include_str!("url.md")]
#![forbid(unsafe_code)]

// Modules:
// - `options`, `url`: the servers, the credentials and the collection
// - `connection`: creates the client, and sends commands
// - `task`: ends the commands that nobody waits for
// - `deployment`: tells a standalone server from a replica set
// - `members`: tells a failover from an outage
// - `failure`: converts errors
// - `store`: implements `Store`
// - `doctor`: checks the replica set and the user's rights
mod connection;
mod deployment;
mod doctor;
mod failure;
mod members;
mod options;
mod store;
mod task;
mod url;

pub use mongodb;
pub use options::MongoDb;
pub use url::URL_FORMAT;

#[cfg(doctest)]
#[doc = include_str!("../mongodb.md")]
mod manual {}
