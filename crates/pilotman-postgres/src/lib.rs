#![doc = include_str!("../postgres.md")]
#![forbid(unsafe_code)]

// The modules:
// - `options`, `url`: the options, and their form in URLs
// - `backend`: the backend's interface to the engine
// - `key`: maps names to keys of advisory locks
// - `request`: a request for one lock
// - `connect`, `wire`: opens connections, and refuses unsafe ones
// - `session`: the state of one session, and its calls to the server
// - `locking`: the acquire, wait and release operations that the session pool calls
// - `exclusive`: prepared and batched statements for exclusive locks
// - `pooler`: detects sessions that a pooler shares
// - `waiting`: waits on the server
// - `permits`: semaphores
// - `tokens`: fencing tokens
// - `records`: records of elections and jobs
// - `table`: leases in a table
// - `statements`: the SQL
// - `failure`: errors for callers
// - `inspect`, `doctor`: lock holders and configuration checks
// - `fence`: fenced writes
// - `user_connection`: locking on caller-supplied connections and transactions
mod backend;
mod connect;
mod doctor;
mod exclusive;
mod failure;
pub mod fence;
mod inspect;
mod key;
mod locking;
mod options;
mod permits;
mod pooler;
mod records;
mod request;
mod session;
mod statements;
mod table;
mod tokens;
mod url;
mod user_connection;
mod waiting;
mod wire;

pub use backend::PostgresBackend;
pub use key::PostgresKey;
pub use options::{Postgres, Scope, TlsMode};
pub use pilotman_session::SessionOptions;
pub use table::CREATE_LOCK_TABLE;
pub use tokio_postgres;
pub use url::URL_FORMAT;
pub use user_connection::{Wait, lock_in, lock_on, unlock_on};
