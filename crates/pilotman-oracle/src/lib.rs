#![doc = include_str!("../oracle.md")]
#![forbid(unsafe_code)]

// Modules:
// - `options`: the database, and the use of its locks
// - `backend`: the interface of the engine
// - `names`: from names of locks to names of DBMS_LOCK
// - `request`: a lock as requested from a session
// - `connect`: opens sessions
// - `worker`: the thread of a session, because drivers block
// - `driver`: the interface of drivers, and two implementations
// - `session`: the state of one session, and its calls to the server
// - `locking`: acquires, waits and releases, as the session pool calls them
// - `control`: ends unreachable sessions
// - `tokens`: fencing tokens
// - `statements`: the PL/SQL, and functions that read its results
// - `failure`: errors for callers
// - `fence`: fenced writes
// - `inspect`, `doctor`: holders, and checks of the configuration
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
