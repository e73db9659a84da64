//! Locks on one Redis: a server, a primary with replicas, or a cluster.

// Each module imports only those listed after it:
// - `records`, `backend`: the interface to the engine
// - `inspect`, `prune`: showing and force-releasing holds, and removing old records
// - `waiting`: waiting in the server's queue
// - `lock`: the arguments and replies of the scripts, for each primitive
mod backend;
mod inspect;
mod lock;
mod prune;
mod records;
mod waiting;

pub use backend::RedisBackend;
