#![doc = include_str!("../oracle.md")]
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
#[doc(hidden)]
pub mod driver;
mod failure;
pub mod fence;
mod inspect;
mod locking;
mod logins;
mod names;
mod options;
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
