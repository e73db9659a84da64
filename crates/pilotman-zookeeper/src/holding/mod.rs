//! Keeps holds alive, and reports their loss. A hold lasts as long as its session and its node, so `session_manager`
//! and `keepalive` look after the session, and `renewal` and `observe` check the node.

mod keepalive;
pub(crate) mod observe;
pub(crate) mod renewal;
pub(crate) mod session_manager;
