//! Maps a lock to the paths of its nodes, and the names of those nodes back to holders and waiters. No I/O.

pub(crate) mod layout;
pub(crate) mod names;
pub(crate) mod path;
pub(crate) mod queue;
mod sequence;
pub(crate) mod zk_lock;
