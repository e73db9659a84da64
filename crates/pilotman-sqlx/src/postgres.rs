//! Locks on your pool, and locks and fenced writes in your transactions, on PostgreSQL.

mod fence;
mod lock;
mod table;

pub use fence::{admit, create_table};
pub use lock::{Wait, lock_in};
pub use table::{CREATE_LOCK_TABLE, table_backend, table_backend_named};
