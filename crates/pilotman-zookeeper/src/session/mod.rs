//! One session: opening it, its deadline, and the nodes and watches that belong to it.

pub(crate) mod connect;
pub(crate) mod node_state;
pub(crate) mod reconnection;
pub(crate) mod session_deadline;
pub(crate) mod session_limits;
pub(crate) mod state;
pub(crate) mod watch_budget;
