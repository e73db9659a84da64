//! Models of the difficult protocols. The tests explore them exhaustively at small sizes.
//!
//! | test | what is explored |
//! |---|---|
//! | `local_queue` | a lock's in-process queue, under every interleaving of its callers |
//! | `redis_hand_off` | the hand-off of a mutex on one Redis server: queue, notifications, leases, faults |
//! | `redis_write_back` | how a holder keeps its lock blocked after one Redis server has lost it |
//! | `redlock_quorum` | the hand-off on a quorum (votes, yielding, renewals, faults), and split votes of single attempts |
//! | `redlock_tokens` | whether a quorum's tokens keep increasing, even if a node loses its counter |
//! | `redlock_quarantine` | how nodes join a quorum, and when a node that lost its data can safely vote again |
#![forbid(unsafe_code)]

pub mod explore;
pub mod hand_off;
pub mod list;
pub mod quarantine;
pub mod quorum;
pub mod split;
pub mod tokens;
pub mod write_back;
