//! Acquires a lock: `waiting` runs an attempt, `queue_entry` follows its node to the front of the queue, and `grant`
//! turns that node into a hold. `rivals` refuses a writer's single attempt before it has a node.

pub(crate) mod grant;
mod queue_entry;
mod rivals;
pub(crate) mod waiting;
