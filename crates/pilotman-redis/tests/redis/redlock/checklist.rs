//! A checklist of Redlock scenarios: those that RedLock.net tests, and those that other libraries leave untested.
//!
//! | scenario | tests |
//! |---|---|
//! | three of five or of six nodes up, overlap, sequence, race, renewal counts, crash, cancel, password, database, key
//! format, TLS, user-supplied client, no nodes | `parity` | | one node hangs | [`hung`] | | acquired at a second
//! attempt, then renewed (RedLock.net #97); an extension resurrects nothing (RedLock.net #48); out of memory or
//! read-only at a renewal; the shortest lease; 10 000 holds; a dropped guard | [`renewal`] | | the loss is reported
//! before another can acquire:
//! hung holder, clocks, restarts, promotion | [`loss`], `faults` | | ties on an even number of nodes; a crash among 100
//! 000 expiring keys; order with a node missing | [`waiting`] | | tokens across restarts, failovers and changing
//! majorities | [`tokens`] | | double release; release after expiry | [`release`] | | key format without a placeholder
//! | here; and `tests/redis/bad_input.rs`, since each node has a format of its own |

mod hung;
mod loss;
mod release;
mod renewal;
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
