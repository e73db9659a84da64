#![doc = include_str!("../mysql.md")]
#![forbid(unsafe_code)]

// The modules:
// - `options`: connection and lock settings
// - `backend`: the backend's interface to the engine
// - `request`: a request for one lock
// - `connect`, `proxy`: opens sessions, and refuses unsafe ones
// - `login`, `tls`, `tunnel`: the login and its encryption
// - `control`: kills statements and sessions from a separate connection
// - `session`: the state of one session, and its calls to the server
// - `locking`: the acquire, wait and release operations that the session pool calls
// - `tokens`: fencing tokens
// - `records`: records of elections and jobs
// - `table`: leases in a table
// - `statements`: the SQL, and how results are read
// - `failure`: errors, and driver panics
// - `fence`: fenced writes
// - `inspect`, `doctor`: lock holders and configuration checks
mod backend;
mod connect;
mod control;
mod doctor;
mod failure;
pub mod fence;
mod inspect;
mod locking;
mod login;
mod options;
mod proxy;
mod records;
mod request;
mod session;
mod statements;
mod table;
mod tls;
mod tokens;
#[cfg(unix)]
mod tunnel;
mod url;

use pilotman_session::names::mysql as names;

pub use backend::MySqlBackend;
pub use mysql_async;
pub use options::{MySql, Scope, TlsMode};
pub use pilotman_session::SessionOptions;
pub use table::CREATE_LOCK_TABLE;
pub use url::URL_FORMAT;
