#![doc = include_str!("../mssql.md")]
#![forbid(unsafe_code)]

// The modules:
// - `options`, `url`, `ado`: the options, URLs, and ADO.NET connection strings
// - `backend`: the backend's interface to the engine
// - `names`: maps lock names to `sp_getapplock` resource names
// - `request`: a request for one lock
// - `driver`: the interface of a driver; `wire`: its implementation with tiberius
// - `socket`, `transport`, `prelogin`, `tls`: the connection below the driver
// - `connect`: opens sessions
// - `session`: the state of one session, and its calls to the server
// - `locking`: the acquire, wait and release operations that the session pool calls
// - `waiting`: waits that block on the server
// - `permits`: semaphores
// - `tokens`: fencing tokens
// - `statements`: the SQL
// - `failure`: errors, and driver panics
// - `fence`: fenced writes
// - `inspect`, `doctor`: lock holders and configuration checks
// - `user_connection`: locking on caller-supplied connections and transactions
mod ado;
mod backend;
mod connect;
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
pub use tiberius;
pub use url::URL_FORMAT;
pub use user_connection::{Wait, lock_in, lock_on, unlock_on};
