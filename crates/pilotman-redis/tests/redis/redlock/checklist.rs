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
//! - This file: a key format without a placeholder. The key format is an option of each node, so the single-node
//!   tests in `tests/redis/bad_input.rs` cover this too.

mod hung;
mod loss;
mod release;
mod renewal;
mod split;
mod tokens;
mod waiting;

use pilotman_core::ErrorKind;
use pilotman_redis::RedisNode;

use crate::common::assert_error;

#[test]
fn key_format_without_placeholder_is_rejected() {
    let formats = ["redlock:", "", "{}{0}", "x{1}"];
    for format in formats {
        let error = RedisNode::endpoint("10.0.0.1").unwrap().key_format(format).unwrap_err();
        assert_error(&error, ErrorKind::Misconfigured, &["placeholder", "redlock:{}"]);
    }
}
