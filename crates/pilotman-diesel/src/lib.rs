#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

#[cfg(any(feature = "bb8", feature = "deadpool"))]
mod asynchronous;
#[cfg(feature = "r2d2")]
pub mod blocking;
#[cfg(any(feature = "bb8", feature = "deadpool", feature = "r2d2"))]
mod database;

#[cfg(any(feature = "bb8", feature = "deadpool"))]
pub use asynchronous::{
    Adapter, AdvisoryGuard, admit, advisory_lock_in, advisory_lock_on, create_table, table_backend, table_backend_named,
};
#[cfg(any(feature = "bb8", feature = "deadpool", feature = "r2d2"))]
pub use database::Database;
pub use pilotman_session::sql::{AdvisoryLock, Wait};
