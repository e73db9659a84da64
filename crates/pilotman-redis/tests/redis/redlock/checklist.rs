//! A checklist of Redlock scenarios: those that RedLock.net tests, and those that other libraries leave untested.
//!
//! - `votes`: only three of five (or six) nodes are up; overlapping and racing acquires.
//! - `nodes`: password, database, key format and TLS; a user-supplied client.
//! - The conformance suite: sequential acquires, renewals, a crashed holder and cancellation.
//! - [`hung`]: one node hangs.
//! - [`renewal`]: a lock acquired on the second attempt is renewed (RedLock.net #97); a renewal never re-creates a hold
//!   (RedLock.net #48); a node is out of memory or read-only during a renewal; the shortest lease; 10 000 holds; a
//!   dropped guard.
//! - [`loss`], `faults`: a loss is reported before another client can acquire the lock (hung holder, clocks, restarts,
//!   promotion).
//! - [`waiting`]: ties on an even number of nodes; a holder's crash while the nodes have 100 000 expiring keys; the
//!   order of waiters while a node is down.
//! - [`tokens`]: tokens across restarts, failovers and changing majorities.
//! - [`release`]: double release; release after expiry.
//! - The single server's `bad_input`: a key format without a placeholder, which is an option of each node.

mod hung;
mod loss;
mod release;
mod renewal;
mod split;
mod tokens;
mod waiting;
