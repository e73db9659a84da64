//! Session pool options: size limits, idle timeout and heartbeat.

use std::time::Duration;

/// Limits and timeouts for the sessions of one backend.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SessionOptions {
    /// The maximum number of sessions that are open at the same time. Default: 64.
    pub max_sessions: usize,
    /// The maximum number of sessions that wait for locks at the same time. If there are more waits, they take turns on
    /// these sessions and poll in between, so that others can overtake them. Default: 6.
    pub max_waiting: usize,
    /// How long a session without holds stays open. Default: 60 s.
    pub idle: Duration,
    /// How many sessions without holds stay open even after `idle`. Default: 1.
    pub warm: usize,
    /// How long the server may take to answer a statement before the session is closed. A session with holds is pinged
    /// when the server has been silent for half this time. So if the server hangs, the holds are reported as lost
    /// within two heartbeats. Default: 5 s.
    pub heartbeat: Duration,
}

impl SessionOptions {
    /// Returns how many seconds a waiter has to *claim* a lock: to confirm the server's grant with another statement.
    /// After that time, the server takes the lock back, so that a suspended process doesn't block the others. The value
    /// is the heartbeat, rounded up and clamped to between 2 and 59 s.
    pub fn claim_seconds(&self) -> u64 {
        self.heartbeat.as_secs().saturating_add((self.heartbeat.subsec_nanos() > 0).into()).clamp(2, 59)
    }
}

impl Default for SessionOptions {
    fn default() -> Self {
        Self {
            max_sessions: 64,
            max_waiting: 6,
            idle: Duration::from_secs(60),
            warm: 1,
            heartbeat: Duration::from_secs(5),
        }
    }
}
