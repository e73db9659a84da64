//! Distributed locks on MySQL and MariaDB, by `GET_LOCK` or as rows of a table.
//!
//! By default, a lock lasts as long as the database session that took it. The backend opens its own sessions, and one
//! of them carries many locks. It has mutexes, elections and jobs. Waiters are served in order while their process
//! waits for at most `max-waiting` names, and keeps few locks that it has waited for. Locks in a table add
//! reader-writer locks and semaphores.
//!
//! Most programs depend on [`pilotman`](https://docs.rs/pilotman), with its feature `mysql`, and pass a URL such as
//! `mysql://app@db.example/shop` to `Locks::connect`. Also enable `tls`, unless your program's rustls has a crypto
//! provider. This crate has that feature too, and also works alone:
//!
//! ```no_run
//! use pilotman_core::Locks;
//! use pilotman_mysql::{MySql, MySqlBackend};
//!
//! async fn send_invoice() -> pilotman_core::Result<()> {
//!     let options = MySql::from_url("mysql://app@db.example/shop?password-file=/etc/app/password")?;
//!     let locks = Locks::new(MySqlBackend::new(options)?);
//!     let guard = locks.mutex("invoice:42").acquire().await?;
//!     // Send the invoice.
//!     guard.finish().await // fails if the lock was lost meanwhile
//! }
//! ```
//!
//! # Options
//!
//! [`MySql`] has the options. These matter most:
//!
//! - [`prefix`](MySql::prefix) keeps applications apart. All databases and users of a server share one set of
//!   `GET_LOCK` names.
//! - [`scope`](MySql::scope) can keep locks as leases in a table, which need no session.
//! - [`tls`](MySql::tls), or `ssl-mode=verify-identity` in a URL, checks the server's certificate. By default, the
//!   backend continues without TLS if the handshake fails.
//!
//! # What can give two holders
//!
//! If the session ends, for example because an administrator kills it, the server passes its locks on at once, possibly
//! before the holder knows. A failover does the same, because locks are not replicated. The module [`fence`] makes the
//! database reject the writes of such a holder.
//!
//! Each writable server has its own `GET_LOCK` locks, so they are refused on Galera, and in Group Replication with
//! several primaries. Those locks and locks in the table don't exclude each other, so choose one way for each name.
//!
//! The [crate's README](https://crates.io/crates/pilotman-mysql) lists every such case, and has the permissions and
//! the limits.
//!
//! # URLs
//!
#![doc = include_str!("url.md")]
#![forbid(unsafe_code)]

// The modules:
// - `options`: connection and lock settings
// - `backend`: the backend's interface to the engine
// - `request`: a request for one lock
// - `connect`, `proxy`: opens sessions, and refuses unsafe ones
// - `cluster`: refuses a cluster whose members have separate locks
// - `tidb`: limits the holds on TiDB
// - `variables`: the server variables that those two read
// - `login`, `tls`, `tunnel`: the login and its encryption
// - `control`: kills statements and sessions from a separate connection
// - `stranded`: locks that the server may keep after the process has exited
// - `session`: the state of one session, and its calls to the server
// - `locking`: the acquire, wait and release operations that the session pool calls
// - `neighbours`: recognizes holders on the lock table, and the sessions of other databases
// - `tokens`: fencing tokens
// - `prune`: removes old tokens
// - `list`: all locks of the server
// - `records`: records of elections and jobs
// - `table`: leases in a table
// - `statements`: the SQL, and how results are read
// - `failure`: errors, and driver panics
// - `fence`: fenced writes
// - `inspect`, `doctor`: lock holders and configuration checks
mod backend;
mod cluster;
mod connect;
mod control;
mod doctor;
mod failure;
pub mod fence;
mod inspect;
mod list;
mod locking;
mod login;
mod neighbours;
mod options;
mod proxy;
mod prune;
mod records;
mod request;
mod session;
mod statements;
mod stranded;
mod table;
mod tidb;
mod tls;
mod tokens;
#[cfg(unix)]
mod tunnel;
mod url;
mod variables;

use pilotman_session::unstable::names::mysql as names;

pub use backend::MySqlBackend;
pub use mysql_async;
pub use options::{MySql, Scope, TlsMode};
pub use pilotman_session::SessionOptions;
pub use table::CREATE_LOCK_TABLE;
pub use url::URL_FORMAT;

#[cfg(doctest)]
#[doc = include_str!("../mysql.md")]
mod manual {}
