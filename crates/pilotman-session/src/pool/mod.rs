//! The session pool: opens sessions, chooses one for each request, and runs its statements.

// Each module imports only those listed after it:
// - `waits`: waiting for a lock on the server, and resuming after a failure
// - `force_release`: waits until killed sessions have lost their lock
// - `sessions`: the functions that a backend calls: attempts, releases, upgrades
// - `reservations`: sessions for waits and for other queries, and how many they get
// - `selection`: all sessions: choosing one, opening more
// - `connect_gate`: decides who may open a session
// - `task`: the task that runs a session's statements
// - `registry`: the open sessions, shared by the pool and their tasks
// - `shortage`: remembers that the server is full
// - `session_handle`: the shared state of one session
mod connect_gate;
mod force_release;
mod registry;
mod reservations;
mod selection;
mod session_handle;
mod sessions;
mod shortage;
mod task;
mod waits;

pub use sessions::{SessionHold, Sessions};
