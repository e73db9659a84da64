//! The facts about a store that don't change while it runs.

use std::time::Duration;

/// What the protocol has to know about a [`Store`](crate::Store). Start with [`Settings::new`], and set what differs.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct Settings {
    /// The stable lower-case name of the technology, such as `"s3"`.
    pub kind: &'static str,
    /// How far a time of the store may be rounded down. The default is 1 s.
    pub clock_resolution: Duration,
    /// Whether [`Snapshot::now`](crate::Snapshot::now) is sure to come from the clock of
    /// [`Object::written`](crate::Object::written), which an HTTP header isn't. Otherwise a takeover from a dead holder
    /// first compares the two, with a write and a read.
    pub has_one_clock: bool,
    /// The shortest and the longest pause between two gets of a waiter, by default 20 ms and 1 s. `None` if the store
    /// implements [`changed`](crate::Store::changed).
    pub poll: Option<(Duration, Duration)>,
    /// The least time for which new attempts leave a busy lock alone now and then, so that distant processes can get a
    /// write in. It should cover four round trips. The default is 50 ms. The protocol raises it to 300 ms, or more if
    /// writes are slow.
    pub turn: Duration,
    /// The lease of a lock whose options set none. The default is 30 s.
    pub default_lease: Duration,
    /// Replaces the default operation timeout. It must not exceed a third of the default lease.
    pub default_timeout: Option<Duration>,
    /// How long the servers take at most to replace a leader that hangs, with their default settings. Set it if the store
    /// implements [`any_member_answers`](crate::Store::any_member_answers).
    pub failover: Option<Duration>,
    /// How many requests may run at once. Others wait their turn before their time limit starts. The default is 64.
    pub max_requests: usize,
    /// Whether the store implements [`delete`](crate::Store::delete). Without that, pruning removes nothing.
    pub can_delete: bool,
    /// Whether [`peek`](crate::Store::peek) is much faster than a get.
    pub can_peek: bool,
    /// Whether [`key`](crate::Store::key) accepts a key as a [physical name](pilotman_core::Name::physical).
    pub physical_names: bool,
    /// Whether requests [need the program's runtime](pilotman_core::Capabilities::needs_runtime).
    pub needs_runtime: bool,
    /// One sentence on anything that has not been verified against a real server.
    pub unverified: Option<&'static str>,
}

impl Settings {
    /// Returns the defaults, for a store of this [`kind`](Self::kind). They claim no optional feature.
    pub const fn new(kind: &'static str) -> Self {
        Self {
            kind,
            clock_resolution: Duration::from_secs(1),
            has_one_clock: false,
            poll: Some((Duration::from_millis(20), Duration::from_secs(1))),
            turn: Duration::from_millis(50),
            default_lease: Duration::from_secs(30),
            default_timeout: None,
            failover: None,
            max_requests: 64,
            can_delete: false,
            can_peek: false,
            physical_names: false,
            needs_runtime: false,
            unverified: None,
        }
    }
}
