//! The parts of locking that are the same on one Redis and on each node of a quorum.

pub(crate) mod foreign;
pub(crate) mod free_turns;
pub(crate) mod holders;
pub(crate) mod kind;
pub(crate) mod listing;
pub(crate) mod pacing;
pub(crate) mod prune;
pub(crate) mod records;
pub(crate) mod scan;
pub(crate) mod timeout;
