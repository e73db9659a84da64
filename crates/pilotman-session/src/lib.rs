//! Keeps the locks of [`pilotman`](https://docs.rs/pilotman) in an SQL database. The crate has two jobs:
//!
//! - **Applications** use its module `sql` to lock through their own database client. That needs the feature `table`.
//! - **Backends** whose locks belong to a session use its session pool.
//!
//! To connect with a URL, you need only `pilotman`.
//!
//! # Locks on your own client
//!
//! The *lock table* keeps each lock in one row, so a hold occupies no connection. It works on PostgreSQL and MySQL, also
//! behind a pooler, and it is what those backends use with `scope=lease`. `sql::table_backend` runs it on your pool. The
//! module also has advisory locks and fences for your own transactions.
//!
//! [`pilotman-sqlx`](https://docs.rs/pilotman-sqlx) and [`pilotman-diesel`](https://docs.rs/pilotman-diesel) do this for
//! their clients. For any other client, implement the traits in `sql`.
//!
//! # The session pool
//!
//! The pool shares a few database sessions among many locks. A backend implements [`Driver`] and [`Session`] for its
//! database. [`Sessions`] does the rest:
//!
//! - **Dedicated sessions.** `Sessions` opens its own sessions, and never uses an application's connection pool.
//! - **Many holds on one session.** An attempt that doesn't wait runs on a session that already has holds. A wait runs
//!   only on a session without holds, so a release never queues behind a wait.
//! - **Few connections.** Other queries, such as records and listings, queue for two sessions without holds.
//!   Inspections and questions for the leader may use four.
//! - **One task for each session.** If the driver can, the task sends all waiting requests in one round trip.
//!   Otherwise releases, tokens and attempts take turns. If a caller drops its future, a running statement still
//!   completes, and the engine then releases any lock that the statement acquired.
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
//! [`pilotman_connect`] has the items for hosts, certificates and secrets.

#![forbid(unsafe_code)]

// Each module imports only those listed after it:
// - `sql`: the table, advisory locks and fences through the user's own client
// - `table`: leases in a table, which need no session
// - `cluster`: the MySQL clusters whose members don't share session locks
// - `client`: the traits of such a client, its requests and its errors
// - `backend`, `setters`, `url`: the methods, option setters and URL options that all database backends share
// - `record_table`: reads, writes, lists and prunes the records of elections and jobs
// - `permits`: semaphores, for databases that have only plain locks
// - `pool`: the session pool, on which `Sessions` runs attempts, waits and releases
// - `driver`: the traits that a backend implements for its database
// - `successor`: ends the sessions on an old primary
// - `stop`: the signal that ends a wait
// - `connection_limit`, `row_lock`: how a driver says that the server is full, or a record is locked
// - `options`: limits, idle timeout and heartbeat
// - `environment`, `callers`: the engine's clock and randomness, and the timeouts of a session's callers
// - `statement_cache`: decides when a session prepares a statement
// - `tokens`: keeps fencing tokens increasing if the server's counter goes back
// - `records`: the keys of election and job records in a table
// - `names`, `object_name`: the names of advisory locks, and of tables and sequences
// - `fence`: validation for fenced writes
// - `wait`: how long to wait on the user's own connection
mod backend;
mod callers;
#[cfg(feature = "table")]
mod client;
#[cfg(feature = "table")]
mod cluster;
mod connection_limit;
mod driver;
mod environment;
pub mod fence;
#[cfg(feature = "table")]
mod names;
mod object_name;
mod options;
pub mod permits;
mod pool;
pub mod record_table;
mod records;
mod row_lock;
mod search_path;
mod setters;
mod silence;
#[cfg(feature = "table")]
pub mod sql;
mod statement_cache;
mod stop;
mod successor;
#[cfg(feature = "table")]
mod table;
mod tokens;
#[doc(hidden)]
pub mod unstable;
mod url;
mod wait;

pub use connection_limit::ConnectionLimit;
pub use driver::{
    Attempted, Driver, Granted, HoldLimit, Minted, QueueTimer, Request, Round, RoundResults, Session, UnlockReply,
};
pub use environment::EnvironmentCell;
pub use object_name::ObjectNames;
pub use options::SessionOptions;
pub use pool::{Lookups, SessionHold, Sessions, VisitKind};
pub use records::{RECORD_READ_LIMIT, listed_job, record_id};
pub use statement_cache::CachedStatement;
pub use stop::Stop;
pub use tokens::{TokenFloor, Tokens};
pub use url::{SESSION_OPTIONS, database_in_path, take_sessions};
pub use wait::Wait;
