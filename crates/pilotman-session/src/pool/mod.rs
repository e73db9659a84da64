//! The session pool: opens sessions, chooses one for each request, and runs its statements.

// Each module imports only those listed after it:
// - `waits`: waiting for a lock on the server, and resuming after a failure
// - `ticket`: gets one waiter a place and a session
// - `force_release`: waits until killed sessions have lost their lock
// - `sessions`: the functions that a backend calls: attempts, releases, upgrades
// - `selection`: carries out the choice of a session
// - `logins`: opens sessions
// - `state`: the pool itself
// - `places`: decides which waiters may wait on the server
// - `visit_turns`: the queue of a backend's own queries
// - `lookups`: the reads that can share a query
// - `turn_logins`: paces the logins for waiters' turns after a refusal
// - `connect_gate`: decides who may open a session
// - `task`: the task that runs a session's statements
// - `registry`: the open sessions, shared by the pool and their tasks
// - `shortage`: remembers that the server is full
// - `session_handle`: the shared state of one session
// - `choice`: decides which session serves a request
// - `hold_limit`: reports a hold as lost before the server frees it for its age
// - `limits`: the limits, with their reasons
mod choice;
mod connect_gate;
mod force_release;
mod hold_limit;
mod limits;
mod logins;
mod lookups;
mod places;
mod registry;
mod selection;
mod session_handle;
mod sessions;
mod shortage;
mod state;
mod task;
mod ticket;
mod turn_logins;
mod visit_turns;
mod waits;

pub use lookups::Lookups;
pub use sessions::{SessionHold, Sessions};
pub use visit_turns::VisitKind;
