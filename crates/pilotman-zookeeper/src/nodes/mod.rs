//! Creates, reads and deletes the nodes of locks and records.

pub(crate) mod attempt_node;
pub(crate) mod dry_run;
pub(crate) mod parents;
pub(crate) mod reads;
pub(crate) mod records;
