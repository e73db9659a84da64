//! Locks and fenced writes through any client of PostgreSQL, MySQL or MariaDB. Needs the feature `table`.
//!
//! Wrap the client's types in your own, and implement as much as you need:
//!
//! | implement | for | to get |
//! |---|---|---|
//! | [`Client`] | a transaction | [`advisory_lock_in`], [`admit`] |
//! | also [`Connection`] | a connection from a pool | [`advisory_lock_on`] |
//! | also [`Pool`] | the pool | [`table_backend`] |
//!
//! The crates `pilotman-sqlx`, `pilotman-sqlx08` and `pilotman-diesel` do this for their clients. The repository's
//! `examples/clients` does it for sea-orm and deadpool-postgres.

pub(crate) mod advisory;
mod fence;
pub(crate) mod server_state;

pub use crate::Wait;
pub use crate::client::{Client, Connection, Database, Failure, Pool, Rows};
pub use crate::table::user_pool::{table_backend, table_backend_named};
pub use advisory::{AdvisoryGuard, AdvisoryLock, advisory_lock_in, advisory_lock_on};
pub use fence::{admit, create_table};
