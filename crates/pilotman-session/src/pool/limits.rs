//! The limits of the session pool, each with its reason.
//!
//! Users set two more, in [`SessionOptions`](crate::SessionOptions). `max_sessions` bounds all sessions, and
//! `max_waiting` those that wait for a lock. Nothing exceeds these two.
//!
//! Where aims conflict, exclusion comes first. Then no waiter may starve, then the pool saves connections, and last
//! comes the order of the waiters.

use std::time::Duration;

// Attempts

/// A session that has spent this long on one command may be hung, so attempts use it only as a last resort.
pub(crate) const HANG_THRESHOLD: Duration = Duration::from_millis(500);
/// How many silent sessions an attempt replaces if its caller waits. The engine would end the wait at the first error,
/// unless it has seen a rival.
pub(crate) const MAX_SILENT_SESSIONS: u32 = 2;
/// How many new sessions may turn an attempt away. If that many do, the cause is not in the sessions.
pub(crate) const MAX_USELESS_LOGINS: u32 = 3;
/// The most broken sessions that one operation tries, so that it ends even if `max_sessions` is practically unlimited.
pub(crate) const MAX_BROKEN_SESSIONS: usize = 1024;

// Waits

/// The poll interval of a waiter that has no session to wait on. Jitter can double it.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(250);

// Visits

/// How many visits run at once. With two, one slow query doesn't hold up the others.
pub(crate) const VISIT_TURNS: usize = 2;
/// How many sessions visits occupy, including the visits whose callers have given up. The extra one lets a retry get
/// past silent connections.
pub(crate) const VISITED_SESSIONS: usize = VISIT_TURNS + 1;
/// How long a visit waits for a busy session without holds before it shares one, unless the operation timeout is short.
/// The attempts on that session may become holds, which a slow query would cost.
pub(crate) const SHARE_SESSION_AFTER: Duration = Duration::from_millis(500);
/// How long a visit waits for any session, unless the operation timeout is longer. The visits ahead of it end within a
/// heartbeat, and this is the default one.
pub(crate) const VISIT_SESSION_TIMEOUT: Duration = Duration::from_secs(5);

// A full server

/// How long the pool doesn't try to grow after a refused login. Each refusal costs the server work and a line of log.
pub(crate) const LOGIN_PAUSE: Duration = Duration::from_secs(1);
/// How long a shortage lasts after a refused login. A server that was full is likely to be full again soon.
pub(crate) const SHORTAGE_DURATION: Duration = Duration::from_secs(30);
/// How long a session stays idle during a shortage. Other clients need its connection.
pub(crate) const SHORTAGE_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
