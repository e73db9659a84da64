#![doc = include_str!("../postgres.md")]
#![forbid(unsafe_code)]

// Where what lives:
// - `options`: which database, and how its locks are used
// - `backend`: PostgreSQL as the engine sees it
// - `key`: the numbers of advisory locks, and how names become them
// - `request`: one lock as a session is asked for it
// - `connect`, `wire`: opening sessions; what stands in the way of safe ones
// - `pooler`: whether a session is our own
// - `session`: the state of one session, and its calls to the server
// - `locking`: acquires, waits and releases, as the session pool calls them
// - `waiting`: waits on the server
// - `permits`: semaphores
// - `tokens`: fencing tokens
// - `statements`: the SQL
// - `failure`: what errors mean
// - `inspect`, `doctor`: who holds what; is it set up safely
// - `fence`: fenced writes
// - `user_connection`: locks in connections and transactions of the user's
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
mod tokens;
mod url;
mod user_connection;
mod waiting;
mod wire;

pub use backend::PostgresBackend;
pub use key::PostgresKey;
pub use options::{Postgres, Scope, TlsMode};
pub use pilotman_session::SessionOptions;
pub use tokio_postgres;
pub use url::URL_FORMAT;
pub use user_connection::{Wait, lock_in, lock_on, unlock_on};
