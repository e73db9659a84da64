#![doc = include_str!("../redis.md")]
#![forbid(unsafe_code)]

// Modules:
// - `options`: connection options
// - `keys`, `slots`: names, keys and cluster slots
// - `scripts`, `scripts/*.lua`: the atomic server-side scripts
// - `lock`: the arguments and replies of those scripts, per primitive
// - `waiting`: waiting in the queue
// - `push`: notifications from servers
// - `node`, `node/*`: one server, replica set or cluster: connections, primary discovery, health and replicas
// - `inspect`: inspection and force release
// - `quorum`, `quorum/*`: Redlock on several nodes
// - `doctor`: configuration checks
// - `fence`: fenced writes
// - `failure`: errors
mod backend;
mod doctor;
mod dotnet;
mod failure;
pub mod fence;
mod free_turns;
mod incident;
mod inspect;
mod keys;
mod lock;
mod node;
mod options;
mod process;
mod prune;
mod push;
mod quorum;
mod records;
mod scripts;
mod slots;
mod url;
mod waiting;

#[doc = include_str!("../redlock.md")]
pub mod redlock {}

pub use backend::RedisBackend;
pub use incident::{Incident, IncidentKind};
pub use options::RedisNode;
pub use quorum::{NodeStatus, QuorumStatus, QuorumWatch, Redlock, RedlockBackend};
/// The Redis driver, re-exported so that callers can use the same major version as this crate.
pub use redis;
pub use url::{REDLOCK_URL_FORMAT, URL_FORMAT};
