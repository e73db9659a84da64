//! Redlock: locks on a quorum of independent Redis servers.
//!
//! A lock is held when more than half of the nodes have granted it, so it survives a minority that hangs, dies or
//! restarts empty. Use three or five nodes on separate machines, without replication between them. Waiters are served
//! in order, and each hold has a fencing token.
//!
//! ```no_run
//! use pilotman_core::Locks;
//! use pilotman_redis::{Redlock, RedlockBackend};
//!
//! async fn send_invoice() -> pilotman_core::Result<()> {
//!     let options = Redlock::from_url("redlock://10.0.0.1,10.0.0.2,10.0.0.3")?;
//!     let locks = Locks::new(RedlockBackend::new(options)?);
//!     let guard = locks.mutex("send-invoice:42").acquire().await?;
//!     // Send the invoice.
//!     guard.finish().await // fails if the lock was lost meanwhile
//! }
//! ```
//!
//! # Options
//!
//! [`Redlock`](crate::Redlock) has the options of the quorum, and [`RedisNode`](crate::RedisNode) those of each node.
//! Give all programs the same nodes and the same [`longest_lease`](crate::Redlock::longest_lease). A node that may have
//! lost locks, as in a restart, is in *quarantine* for that long: its votes for new locks don't count. The Redis user
//! needs `+info`, so that restarts can be detected.
//!
//! # What can give two holders
//!
//! A lock is forgotten if a majority of the nodes loses its data at once, or if one time source steps all their clocks.
//! While the holder has only a bare majority, it is enough that one node loses the lock. A holder that is paused for
//! longer than its lease also overlaps with the next one. Send the fencing token with each write, so that the resource
//! can reject the old holder.
//!
//! [`redlock.md`](https://docs.rs/crate/pilotman-redis/latest/source/redlock.md) lists every such case, and says how to
//! restart or replace nodes.
//!
//! # URLs
//!
#![doc = include_str!("url/redlock.md")]
