//! Distributed locks on SQL Server and Azure SQL, by `sp_getapplock`.
//!
//! This backend has mutexes, semaphores, and reader-writer locks with upgradeable reads. A lock lasts as long as the
//! database session that took it, and the backend opens its own sessions. **It has not been tested on a real server.**
//!
//! Most programs depend on [`pilotman`](https://docs.rs/pilotman), with its feature `mssql`, and pass a URL such as
//! `mssql://app@db.example/shop` to `Locks::connect`. Also enable `tls`, unless your program's rustls has a crypto
//! provider. This crate has that feature too, and also works alone:
//!
//! ```no_run
//! use pilotman_core::Locks;
//! use pilotman_mssql::{MsSql, MsSqlBackend};
//!
//! async fn send_invoice() -> pilotman_core::Result<()> {
//!     let options = MsSql::from_url("mssql://app@db.example/shop?password-file=/etc/app/password")?;
//!     let locks = Locks::new(MsSqlBackend::new(options)?);
//!     let guard = locks.mutex("invoice:42").acquire().await?;
//!     // Send the invoice.
//!     guard.finish().await // fails if the lock was lost meanwhile
//! }
//! ```
//!
//! # Options
//!
//! [`MsSql`] has the options. These matter most:
//!
//! - [`ado`](MsSql::ado) reads an ADO.NET connection string instead of a URL.
//! - [`ca`](MsSql::ca) trusts a self-signed certificate. The server is verified by default.
//! - [`sessions`](MsSql::sessions) limits the number of waits, each of which occupies a worker thread of the server.
//!
//! [`lock_in`] and [`lock_on`] take a lock in your own tiberius transaction or connection.
//!
//! # What can give two holders
//!
//! If the session ends, for example because an administrator kills it, the server passes its locks on at once, possibly
//! before the holder knows. A failover does the same, because locks are not replicated. The module [`fence`] makes the
//! database reject the writes of such a holder.
//!
//! Each database has its own locks, so name the database in every client's URL.
//!
//! The [crate's README](https://crates.io/crates/pilotman-mssql) lists every such case, and has the permissions and
//! the limits.
//!
//! # URLs
//!
#![doc = include_str!("url.md")]
#![forbid(unsafe_code)]

// The modules:
// - `options`, `url`, `ado`: the options, URLs, and ADO.NET connection strings
// - `backend`: the backend's interface to the engine
// - `names`: maps lock names to `sp_getapplock` resource names
// - `request`: a request for one lock
// - `driver`: the interface of a driver; `wire`: its implementation with tiberius
// - `socket`, `transport`, `prelogin`, `tls`: the connection below the driver
// - `connect`: opens sessions
// - `defaults`: refuses a default database or schema that other clients may not share
// - `session`: the state of one session, and its calls to the server
// - `locking`: the acquire, wait and release operations that the session pool calls
// - `waiting`: waits that block on the server
// - `permits`: semaphores
// - `tokens`: fencing tokens
// - `records`: records of elections and jobs
// - `statements`: the SQL
// - `failure`: errors, and driver panics
// - `fence`: fenced writes
// - `inspect`, `doctor`: lock holders and configuration checks
// - `user_connection`: locking on caller-supplied connections and transactions
mod ado;
mod backend;
mod connect;
mod defaults;
mod doctor;
mod driver;
mod failure;
pub mod fence;
mod inspect;
mod locking;
mod names;
mod options;
mod permits;
mod prelogin;
mod records;
mod request;
mod session;
mod socket;
mod statements;
#[cfg(test)]
mod testing;
mod tls;
mod tokens;
mod transport;
mod url;
mod user_connection;
mod waiting;
mod wire;

pub use backend::MsSqlBackend;
pub use names::resource_name;
pub use options::{MsSql, TlsMode};
pub use pilotman_session::SessionOptions;
// Without TLS, the driver would send the password of a program's own connection in plain text.
#[doc(inline)]
pub use pilotman_session::Wait;
#[cfg(feature = "tls")]
pub use tiberius;
pub use url::URL_FORMAT;
pub use user_connection::{lock_in, lock_on, unlock_on};

#[cfg(doctest)]
#[doc = include_str!("../mssql.md")]
mod manual {}
