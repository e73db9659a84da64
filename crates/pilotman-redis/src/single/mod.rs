//! Locks on one Redis: a server, a primary with replicas, or a cluster.
//!
//! The mutex builds on Redis's [lock pattern] for a single instance.
//!
//! [lock pattern]: https://redis.io/docs/latest/develop/clients/patterns/distributed-locks/index.html.md

// Each module imports only those listed after it:
// - `records`, `backend`, `renew`: the interface to the engine
// - `inspect`, `prune`: showing and force-releasing holds, and removing old records
// - `waiting`: waiting in the server's queue
// - `hold`: keeping a lock blocked after the server has lost it
// - `lock`: the arguments and replies of the scripts, for each primitive
mod backend;
mod hold;
mod inspect;
mod lock;
mod prune;
mod records;
mod renew;
mod waiting;

pub use backend::RedisBackend;
