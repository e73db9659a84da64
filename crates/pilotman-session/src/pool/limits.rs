//! The limits of the session pool, each with its reason.
//!
//! Users set two more, in [`SessionOptions`](crate::SessionOptions). `max_sessions` bounds all sessions, and
//! `max_waiting` those that wait for a lock. Nothing exceeds these two.
//!
//! Where aims conflict, exclusion comes first. Then no waiter may starve, then the pool saves connections, and last
//! comes the order of the waiters.

use std::time::Duration;

// Attempts

/// A session that has spent this long on one batch may be hung, so attempts use it only as a last resort.
pub(crate) const HANG_THRESHOLD: Duration = Duration::from_millis(500);
/// The most releases that share a round trip with other requests. More go ahead in batches with their own time limits.
pub(crate) const MAX_RELEASES_IN_ROUND: usize = 200;
/// How many silent sessions an attempt replaces if its caller waits. The engine would end the wait at the first error,
/// unless it has seen a rival.
pub(crate) const MAX_SILENT_SESSIONS: u32 = 2;
/// How many new sessions may turn an attempt away. If that many do, the cause is not in the sessions.
pub(crate) const MAX_USELESS_LOGINS: u32 = 3;
/// How long a session fails attempts with the refusal of its login. A later attempt logs in again, to see whether the
/// reason has passed.
pub(crate) const REFUSAL_LIFETIME: Duration = Duration::from_secs(1);
/// The most broken sessions that one operation tries, so that it ends even if `max_sessions` is practically unlimited.
pub(crate) const MAX_BROKEN_SESSIONS: usize = 1024;
/// Once a lock has holds on this many sessions, further readers or permits join those instead of taking an empty one. A
/// busy lock would otherwise occupy every session that a wait has opened, and each new wait would open another.
pub(crate) const SESSIONS_PER_LOCK: usize = 2;

// Waits

/// The first pause between two polls of a lock. Most holds are short.
pub(crate) const MIN_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The default for the longest pause between two polls, and so the longest time for which a free lock goes unnoticed.
pub(crate) const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How soon a waiter asks for a session again, if nothing will announce that it can have one.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// How long a waiter's first place is safe from the others. That is enough for a few short holds ahead of it.
pub(crate) const FIRST_STAY: Duration = Duration::from_millis(250);
/// The factor from one stay to the next. It is large because each displacement cancels a statement on the server.
pub(crate) const STAY_GROWTH: u32 = 4;
/// A waiter with a longer stay is probably a standby. Only in the rotating place may it keep shorter waits out.
pub(crate) const LONG_SAFE_STAY: Duration = Duration::from_secs(120);
/// The same for every other such place, because standbys take many minutes to outgrow [`LONG_SAFE_STAY`].
pub(crate) const SHORT_SAFE_STAY: Duration = Duration::from_secs(5);
/// How long a wait counts as new. It can outwait a first stay, but a burst of standbys is soon out of the way.
pub(crate) const NEW_WAIT_AGE: Duration = FIRST_STAY.saturating_mul(2);
/// How long places stay free for new waits once all waiters fit. Otherwise a standby would take the place of a busy
/// lock during each hold, and be displaced again.
pub(crate) const CROWD_MEMORY: Duration = Duration::from_secs(5);
/// How many sessions waits and holds may have beyond `max_waiting`. A lock stays on the session that has waited for it,
/// so each grant would add a session. Past this bound, a grant moves to a shared session, unless its lock is busy.
pub(crate) const EXTRA_SESSIONS_FOR_HOLDS: usize = 3;
/// Up to this `max_sessions`, waits that fit may take every session. A spare one would cost them much of their order.
pub(crate) const SMALL_POOL: usize = 4;
/// How long waiters don't log in for their turns after a refused password. The pause doubles without a limit, because
/// the server may lock the account.
pub(crate) const FIRST_PASSWORD_PAUSE: Duration = Duration::from_secs(30);
/// How many busy locks the pool remembers. Forgetting one costs it only a turn.
pub(crate) const MAX_BUSY_LOCKS: usize = 256;

// Visits

/// How many ordinary visits run at once. With two, one slow query doesn't hold up the others. More would cost each
/// replica connections whenever its jobs are due together.
pub(crate) const ORDINARY_VISIT_TURNS: usize = 2;
/// How many visits run at once, including lookups. A service may ask for the leader in each request that it handles.
pub(crate) const VISIT_TURNS: usize = 4;
/// How many more sessions visits occupy after their callers have given up. One lets a retry get past silent
/// connections.
pub(crate) const EXTRA_VISITED_SESSIONS: usize = 1;
/// How long a visit waits for a busy session without holds before it shares one, unless the operation timeout is short.
/// The attempts on that session may become holds, which a slow query would cost.
pub(crate) const SHARE_SESSION_AFTER: Duration = Duration::from_millis(500);
/// How long a visit waits for any session, unless the operation timeout is longer. The visits ahead of it end within a
/// heartbeat, and this is the default one.
pub(crate) const VISIT_SESSION_TIMEOUT: Duration = Duration::from_secs(5);

// A full server

/// How long a new session may be silent before the pool suspects a full pooler, unless the operation timeout is short.
/// The caller needs most of that timeout to go on with another session.
pub(crate) const QUEUED_LOGIN_AFTER: Duration = Duration::from_millis(500);
/// How many pings another session must then answer. The setup takes fewer round trips, so a slow network isn't taken
/// for a full pooler.
pub(crate) const QUEUED_LOGIN_PINGS: usize = 3;
/// How long the pool doesn't try to grow after a refused login. Each refusal costs the server work and a line of log.
pub(crate) const LOGIN_PAUSE: Duration = Duration::from_secs(1);
/// For this long, waiters ask a full server for room after each [`LOGIN_PAUSE`]. A burst of other clients, as during a
/// deploy, then costs them their order only while it lasts.
pub(crate) const BRIEF_SHORTAGE: Duration = Duration::from_secs(10);
/// The longest pause between two tries whether a full server has room for more waits. It is below
/// [`SHORTAGE_DURATION`], so that the shortage lasts for as long as the server refuses them.
pub(crate) const MAX_PROBE_PAUSE: Duration = Duration::from_secs(20);
/// The pause after a displacement that was declined, or has cost a session. The server needs about a second to free
/// that connection, and the pool another to ask for it.
pub(crate) const DISPLACEMENT_PAUSE: Duration = Duration::from_secs(2);
/// How long a shortage lasts after a refused login. A server that was full is likely to be full again soon.
pub(crate) const SHORTAGE_DURATION: Duration = Duration::from_secs(30);
/// How long a session stays idle during a shortage. Other clients need its connection.
pub(crate) const SHORTAGE_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
