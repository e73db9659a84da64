//! Shares a few database sessions among many locks, for backends whose locks belong to a session.
//!
//! Use this crate to write a backend; applications should depend on [`pilotman`](https://docs.rs/pilotman) instead.
//! A backend implements [`Driver`] and [`Session`] for its database. [`Sessions`] does the rest:
//!
//! - **Dedicated sessions.** `Sessions` opens its own sessions, and never uses an application's connection pool.
//! - **Many holds on one session.** An attempt that doesn't wait runs on a session that already has holds. A wait runs
//!   only on a session without holds, so a release never queues behind a wait.
//! - **One task for each session.** The task runs the session's statements in order. If a caller drops its future, the
//!   statement still completes, and the engine then releases any lock that the statement acquired.
//! - **Loss detection.** The driver watches the socket if it can. A heartbeat detects servers that stop answering. When
//!   a session ends, all its holds are lost at once.
//! - **No unknown states.** If a statement isn't answered in time or can't be stopped, the session is closed, and the
//!   server is asked to terminate the session too.
//!
//! The backend creates one `Sessions`, and [`delegate_to_sessions!`] implements the locking methods of its `Backend`
//! with it:
//!
//! ```
//! use pilotman_session::{Driver, SessionOptions, Sessions};
//!
//! struct MyBackend<D: Driver> {
//!     sessions: Sessions<D>,
//! }
//!
//! impl<D: Driver> MyBackend<D> {
//!     fn new(driver: D) -> pilotman_core::Result<Self> {
//!         let mut options = SessionOptions::default();
//!         options.max_sessions = 20; // for a database that allows few connections
//!         Ok(Self { sessions: Sessions::new(driver, options)? })
//!     }
//! }
//! ```
//!
//! [`pilotman-mysql`](https://docs.rs/pilotman-mysql) is a whole backend of this kind.
//!
//! The items for hosts, certificates and secrets are re-exported from [`pilotman_connect`].

#![forbid(unsafe_code)]

// Modules:
// - `driver`: the traits that a backend implements for its database
// - `backend`: the methods shared by all session-based backends
// - `options`: limits, idle timeout and heartbeat
// - `sessions`: the functions that a backend calls: attempts, releases, upgrades
// - `waits`: waiting for a lock on the server, and resuming after a failure
// - `force_release`: waits until killed sessions have lost their lock
// - `pool`: all sessions: choosing one, opening more
// - `registry`: the open sessions, shared by the pool and their tasks
// - `connect_gate`: decides who may open a session
// - `session_handle`: the shared state of one session
// - `task`: the task that runs a session's statements
// - `statement_cache`: decides when a session prepares a statement
// - `records`: the keys of election and job records in a table
// - `tokens`: keeps fencing tokens increasing if the server's counter goes back
// - `environment`: the engine's clock and randomness
// - `setters`, `object_name`: shared option setters; table and sequence names
// - `table`: leases in a table, which need no session
// - `sql`: the table, advisory locks and fences through the user's own client
// - `names`: maps names to the advisory locks of PostgreSQL and MySQL
// - `fence`: validation for fenced writes
mod backend;
mod connect_gate;
mod driver;
mod environment;
pub mod fence;
mod force_release;
#[cfg(feature = "table")]
#[doc(hidden)]
pub mod names;
mod object_name;
mod options;
mod pool;
mod records;
mod registry;
mod session_handle;
mod sessions;
mod setters;
#[cfg(feature = "table")]
pub mod sql;
mod statement_cache;
#[cfg(feature = "table")]
#[doc(hidden)]
pub mod table;
mod task;
mod tokens;
mod url;
mod waits;

pub use driver::{Attempted, Driver, Granted, Request, Session, Stop, allow_inline};
pub use environment::EnvironmentCell;
pub use object_name::ObjectNames;
pub use options::SessionOptions;
#[cfg(feature = "tls")]
pub use pilotman_connect::{CertificateCheck, Certificates, install_crypto_provider};
pub use pilotman_connect::{
    Host, STANDBY_ADVICE, Source, catch_panic, catch_panic as calmly, connect_any, connect_timed_out, first_success,
    host_and_port,
};
pub use records::{RECORD_READ_LIMIT, from_hex, hex, listed_job, record_id};
pub use sessions::{SessionHold, Sessions};
pub use statement_cache::CachedStatement;
pub use tokens::{TokenFloor, Tokens};
pub use url::{SESSION_OPTIONS, database_in_path, take_sessions};

/// Used by [`delegate_to_sessions`].
#[doc(hidden)]
pub use pilotman_core as core;

#[doc(no_inline)]
pub use self::Driver as SessionFactory;
