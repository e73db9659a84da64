//! Distributed locks on PostgreSQL 12 or newer, as advisory locks or as rows of a table.
//!
//! This backend has mutexes, reader-writer locks, semaphores, elections and jobs. By default, a lock is an advisory
//! lock, which lasts as long as the database session that took it. The backend opens its own sessions, and one of them
//! carries many locks. Waiters are served in order while their process waits for at most `max-waiting` names, and keeps
//! few locks that it has waited for.
//!
//! Most programs depend on [`pilotman`](https://docs.rs/pilotman), with its feature `postgres`, and pass a URL such as
//! `postgres://app@db.example/shop` to `Locks::connect`. Also enable `tls`, unless your program's rustls has a crypto
//! provider. This crate has that feature too, and also works alone:
//!
//! ```no_run
//! use pilotman_core::Locks;
//! use pilotman_postgres::{Postgres, PostgresBackend};
//!
//! async fn send_invoice() -> pilotman_core::Result<()> {
//!     let options = Postgres::from_url("postgres://app@db.example/shop?password-file=/etc/app/password")?;
//!     let locks = Locks::new(PostgresBackend::new(options)?);
//!     let guard = locks.mutex("invoice:42").acquire().await?;
//!     // Send the invoice.
//!     guard.finish().await // fails if the lock was lost meanwhile
//! }
//! ```
//!
//! # Options
//!
//! [`Postgres`] has the options. These matter most:
//!
//! - [`scope`](Postgres::scope) can keep locks as leases in a table, which work behind a pooler in transaction mode,
//!   such as PgBouncer.
//! - [`tls`](Postgres::tls), or `sslmode=verify-full` in a URL, checks the server's certificate. By default, the
//!   backend continues without TLS if the handshake fails.
//! - [`sessions`](Postgres::sessions) limits the number of connections.
//!
//! [`lock_in`] and [`lock_on`] take a lock in your own tokio-postgres transaction or connection. For sqlx, use
//! [`pilotman-sqlx`](https://docs.rs/pilotman-sqlx).
//!
//! # What can give two holders
//!
//! If the session ends, for example because an administrator kills it, the server passes its locks on at once, possibly
//! before the holder knows. A failover does the same, because locks are not replicated. The module [`fence`] makes the
//! database reject the writes of such a holder.
//!
//! Each database has its own locks, so name the database in every client's URL. Advisory locks and locks in the table
//! don't exclude each other, so choose one way for each name.
//!
//! The [crate's README](https://crates.io/crates/pilotman-postgres) lists every such case, and has the permissions and
//! the limits.
//!
//! # URLs
//!
#![doc = include_str!("url.md")]
#![forbid(unsafe_code)]

// The modules:
// - `options`, `url`: the options, and their form in URLs
// - `backend`: the backend's interface to the engine
// - `key`: maps names to keys of advisory locks
// - `request`: a request for one lock
// - `connect`, `wire`: opens connections, and refuses unsafe ones
// - `tls`, `authentication`: the checks of the server's certificate, and the protection of the password
// - `database`, `schemas`: refuses a database or a name that differs between clients
// - `session`: the state of one session, and its calls to the server
// - `locking`: the acquire, wait and release operations that the session pool calls
// - `round`, `batch`: pipelines all that waits for a session, and groups its attempts
// - `exclusive`: prepared and batched statements for exclusive locks
// - `pooler`: detects sessions that a pooler shares
// - `waiting`: waits on the server
// - `permits`, `reads`: semaphores and read locks, of which a session can have several holds
// - `tokens`: fencing tokens
// - `records`, `hold_transaction`: records of elections and jobs, also inside a hold's transaction
// - `table`: leases in a table
// - `statements`: the SQL
// - `failure`: errors for callers
// - `inspect`, `doctor`: lock holders and configuration checks
// - `fence`: fenced writes
// - `user_connection`: locking on caller-supplied connections and transactions
mod authentication;
mod backend;
mod batch;
mod connect;
mod database;
mod doctor;
mod exclusive;
mod failure;
pub mod fence;
mod hold_transaction;
mod inspect;
mod key;
mod lock_timeout;
mod locking;
mod options;
mod permits;
mod pooler;
mod reads;
mod records;
mod request;
mod round;
mod schemas;
mod session;
mod statements;
mod table;
mod tls;
mod tokens;
mod url;
mod user_connection;
mod waiting;
mod wire;

pub use backend::PostgresBackend;
pub use key::PostgresKey;
pub use options::{Postgres, Scope, TlsMode};
pub use pilotman_session::SessionOptions;
#[doc(inline)]
pub use pilotman_session::Wait;
pub use table::CREATE_LOCK_TABLE;
pub use tokio_postgres;
pub use url::URL_FORMAT;
pub use user_connection::{lock_in, lock_on, unlock_on};

#[cfg(doctest)]
#[doc = include_str!("../postgres.md")]
mod manual {}
