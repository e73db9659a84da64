//! Locks and fenced writes in your transactions on PostgreSQL.

mod fence;
mod lock;

pub use fence::{admit, create_table};
pub use lock::{Wait, lock_in};
