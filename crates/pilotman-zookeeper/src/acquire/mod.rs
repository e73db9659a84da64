//! Acquires a lock: `waiting` runs an attempt, `queue_entry` follows its node to the front of the queue, and `grant`
//! turns that node into a hold.

pub(crate) mod grant;
mod queue_entry;
pub(crate) mod waiting;
