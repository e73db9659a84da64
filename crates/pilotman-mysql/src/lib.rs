#![doc = include_str!("../mysql.md")]
#![forbid(unsafe_code)]

// The modules:
// - `options`: the options
// - `backend`: the backend's interface to the engine
// - `names`: maps names to lock names of the server
// - `request`: a request for one lock
// - `connect`, `proxy`: opens sessions, and refuses unsafe ones
// - `login`, `tls`, `tunnel`: the login and its encryption
// - `control`: connections that end statements and sessions of other connections
// - `session`: the state of one session, and its calls to the server
// - `locking`: the acquire, wait and release operations that the session pool calls
// - `tokens`: fencing tokens
// - `records`: records of elections and jobs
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
mod names;
mod options;
mod proxy;
mod records;
mod request;
mod session;
mod statements;
mod tls;
mod tokens;
#[cfg(unix)]
mod tunnel;
mod url;

pub use backend::MySqlBackend;
pub use mysql_async;
pub use options::{MySql, TlsMode};
pub use pilotman_session::SessionOptions;
pub use url::URL_FORMAT;
