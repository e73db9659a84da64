//! Distributed locks on Oracle Database, by `DBMS_LOCK`.
//!
//! This backend has mutexes, reader-writer locks with upgradeable reads, semaphores, elections and jobs. A lock lasts
//! as long as the database session that took it, and the backend opens its own sessions. The user needs `EXECUTE` on
//! `SYS.DBMS_LOCK`. **It has not been tested on a real server**, and its default driver is a beta.
//!
//! Most programs depend on [`pilotman`](https://docs.rs/pilotman), with its feature `oracle`, and pass a URL such as
//! `oracle://app@db.example/SHOP` to `Locks::connect`. This crate also works alone:
//!
//! ```no_run
//! use pilotman_core::Locks;
//! use pilotman_oracle::{Oracle, OracleBackend};
//!
//! async fn send_invoice() -> pilotman_core::Result<()> {
//!     let options = Oracle::from_url("oracle://app@db.example:1521/SHOP?password-file=/etc/app/password")?;
//!     let locks = Locks::new(OracleBackend::new(options)?);
//!     let guard = locks.mutex("invoice:42").acquire().await?;
//!     // Send the invoice.
//!     guard.finish().await // fails if the lock was lost meanwhile
//! }
//! ```
//!
//! # Options
//!
//! [`Oracle`] has the options. These matter most:
//!
//! - [`prefix`](Oracle::prefix) keeps applications apart. All users of a database share one set of locks.
//! - [`token_sequence`](Oracle::token_sequence) gives several users one sequence of fencing tokens. By default each
//!   schema has its own, and their tokens can't be compared. The [table](Oracle::record_table) for elections and jobs
//!   is in the same schema, so users who share a job must set this option.
//! - [`wallet`](Oracle::wallet) supplies certificates, and turns TLS on. Without one, add `tls=true` to the URL.
//!
//! # What can give two holders
//!
//! If the session ends, for example because an administrator kills it, the server passes its locks on at once, possibly
//! before the holder knows. A failover does the same, because locks are not replicated. The module [`fence`] makes the
//! database reject the writes of such a holder.
//!
//! Each pluggable database has its own locks. Don't use pooled servers (DRCP) or transparent failover, which separate a
//! client from its session.
//!
//! The [crate's README](https://crates.io/crates/pilotman-oracle) lists every such case, and has the permissions and
//! the limits.
//!
//! # URLs
//!
#![doc = include_str!("url.md")]
#![forbid(unsafe_code)]

// Modules:
// - `options`: connection and lock settings
// - `backend`: implements the engine's `Backend` trait
// - `url`: parses `oracle://` URLs
// - `names`: maps lock names to DBMS_LOCK names
// - `request`: lock requests and their modes
// - `connect`: opens sessions
// - `logins`: limits concurrent logins and session threads
// - `worker`: one thread per session, because the drivers block
// - `driver`: the driver interface and its two implementations
// - `session`: the state of one session, and its calls to the server
// - `locking`: acquire, wait and release operations for the session pool
// - `permits`: semaphores
// - `refusals`: the servers and sequences that are refused
// - `records`: the table for elections and jobs
// - `control`: kills unreachable sessions from a separate connection
// - `tokens`: fencing tokens
// - `statements`: the PL/SQL, and functions that read its results
// - `failure`: error conversion
// - `fence`: fenced writes
// - `inspect`, `doctor`: holder listings and configuration checks
mod backend;
mod connect;
mod control;
mod doctor;
mod driver;
#[cfg(all(test, feature = "thin"))]
mod failover_tests;
mod failure;
pub mod fence;
mod inspect;
mod locking;
mod logins;
mod names;
mod options;
mod permits;
mod records;
mod refusals;
mod request;
mod session;
mod statements;
mod tokens;
mod url;
mod worker;

pub use backend::OracleBackend;
pub use options::Oracle;
#[cfg(feature = "odpi")]
pub use oracle;
#[cfg(feature = "thin")]
pub use oracledb;
pub use pilotman_session::SessionOptions;
pub use url::URL_FORMAT;

#[cfg(doctest)]
#[doc = include_str!("../oracle.md")]
mod manual {}
