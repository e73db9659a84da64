//! Detects restarts, promotions, flushes and clock steps.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pilotman_core::clock::Time;
use pilotman_core::unstable::logs;
use redis::{RedisResult, Value};

use super::{CHECK_INTERVAL, Conn, Exchange, Live, Node, Notice, exchange};
use crate::failure;
use crate::incident::{Incident, IncidentKind};
use crate::sync::lock;

/// A clock that deviates from its expected time by more than this has been stepped.
const CLOCK_STEP_THRESHOLD: Duration = Duration::from_millis(100);

/// The role and ids that a server reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ServerIdentity {
    pub(super) run_id: String,
    replication_id: String,
    /// The previous replication id, after a promotion.
    previous_replication_id: String,
    /// Whether the server is a primary.
    pub(super) primary: bool,
    /// `standalone`, `sentinel` or `cluster`.
    pub(super) mode: String,
}

impl ServerIdentity {
    /// Returns the identity in the format of `check_server.lua`.
    pub(super) fn for_scripts(&self) -> String {
        format!("{}|{}", self.run_id, self.previous_replication_id)
    }
}

/// Earlier observations of the server.
#[derive(Default)]
pub(super) struct Health(Mutex<History>);

#[derive(Default)]
struct History {
    server: String,
    identity: Option<ServerIdentity>,
    /// The value of our marker key, which a flush removes.
    marker: Option<Vec<u8>>,
    clock: Option<Reading>,
}

/// A reading of the server's clock, with the local times around it.
#[derive(Clone, Copy)]
struct Reading {
    /// Microseconds since the epoch, according to the server's clock.
    server_micros: i128,
    sent: Time,
    received: Time,
}

/// Queries a server's identity. If the user isn't allowed to run `INFO`, the identity has only the role and the mode,
/// or is unknown.
pub(super) async fn identify<C: Exchange>(connection: &C) -> RedisResult<Option<ServerIdentity>> {
    let section = |name: &str| {
        let mut cmd = redis::cmd("INFO");
        cmd.arg(name);
        async move { exchange(connection, &cmd).await }
    };
    let (server, replication) = tokio::join!(section("server"), section("replication"));
    let (server, replication) = match (server, replication) {
        (Err(error), _) | (_, Err(error)) if matches!(failure::code(&error), Some("NOPERM" | "NOCOMMAND")) => {
            logs::debug!(%error, "can't ask this server about restarts and promotions");
            if !C::IS_OURS {
                return Ok(None);
            }
            // Redis 6.0 requires the protocol version.
            return Ok(exchange(connection, redis::cmd("HELLO").arg(3)).await.ok().map(parse_hello));
        }
        (server, replication) => (text(server?), text(replication?)),
    };
    let field = |text: &str, name: &str| {
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        value.unwrap_or_default().trim().to_owned()
    };
    Ok(Some(ServerIdentity {
        run_id: field(&server, "run_id"),
        replication_id: field(&replication, "master_replid"),
        previous_replication_id: field(&replication, "master_replid2"),
        primary: field(&replication, "role") != "slave",
        // Valkey has renamed the field.
        mode: field(&server, if server.contains("redis_mode:") { "redis_mode" } else { "server_mode" }),
    }))
}

/// Parses the reply to `HELLO`.
fn parse_hello(value: Value) -> ServerIdentity {
    let fields = match value {
        Value::Map(fields) => fields,
        _ => Vec::new(),
    };
    let field = |name: &str| {
        let found = fields.iter().find(|(key, _)| text(key.clone()) == name);
        found.map(|(_, value)| text(value.clone())).unwrap_or_default()
    };
    ServerIdentity {
        run_id: String::new(),
        replication_id: String::new(),
        previous_replication_id: String::new(),
        primary: !["replica", "slave"].contains(&&*field("role")),
        mode: field("mode"),
    }
}

pub(super) fn text(value: Value) -> String {
    match value {
        Value::BulkString(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        Value::VerbatimString { text, .. } | Value::SimpleString(text) => text,
        _ => String::new(),
    }
}

impl Node {
    pub(super) fn report(&self, server: &str, kind: IncidentKind) {
        // The incident may have cost locks, and their holders don't know yet.
        let _held_back = logs::hold_back();
        let incident = Incident { server: server.to_owned(), kind };
        match incident.kind {
            IncidentKind::Disconnected => logs::info!(lock.backend = "redis", server, "{incident}"),
            _ => logs::warn!(
                lock.backend = "redis",
                server,
                incident = incident.kind.as_str(),
                "{incident}; locks may have been lost"
            ),
        }
        if let Some(observer) = &self.spec.observer {
            logs::shield(|| (observer.0)(&incident));
        }
        self.notice(Notice::Incident(incident.kind));
    }

    /// Compares the identity of a newly connected server with the previous one.
    pub(super) fn compare_identity(&self, server: &str, identity: Option<&ServerIdentity>) {
        let Some(identity) = identity else { return };
        let incident = {
            let mut history = lock(&self.health.0);
            let before = history.identity.replace(identity.clone());
            let is_other_address = std::mem::replace(&mut history.server, server.to_owned()) != server;
            // One server can have several addresses.
            let is_same_run = before.as_ref().is_some_and(|before| before.run_id == identity.run_id);
            let is_other_server = is_other_address && (!is_same_run || identity.run_id.is_empty());
            if is_other_server {
                history.clock = None;
            }
            match before {
                None => None,
                Some(before) if is_same_run && !is_other_server => {
                    // A new replication id alone doesn't prove a promotion: a primary also gets a new id when its first
                    // replica connects.
                    let promoted = before.replication_id != identity.replication_id
                        && identity.previous_replication_id == before.replication_id;
                    (promoted || !before.primary).then_some(IncidentKind::Promoted)
                }
                Some(_) if is_other_server => Some(IncidentKind::Promoted),
                Some(_) => {
                    // The data was reloaded or lost, so the old marker proves nothing.
                    history.marker = None;
                    Some(IncidentKind::Restarted)
                }
            }
        };
        if let Some(kind) = incident {
            self.report(server, kind);
        }
    }

    /// Creates the marker key that reveals a flush, unless it exists. Returns its value.
    pub(super) async fn ensure_flush_marker(&self, connection: &impl Exchange) -> Option<Vec<u8>> {
        let key = format!("{}mark", self.spec.key_format.internal_prefix());
        let mut set = redis::cmd("SET");
        let mut get = redis::cmd("GET");
        set.arg(&key).arg(format!("{:016x}", self.random())).arg("NX");
        get.arg(&key);
        let (set, get) = tokio::join!(exchange(connection, &set), exchange(connection, &get));
        if let Err(error) = set {
            // This happens if the server is out of memory, for example. A flush before the next check then goes
            // unnoticed.
            logs::debug!(%error, "can't write the flush marker");
        }
        if let Ok(Value::BulkString(marker)) = get { Some(marker) } else { None }
    }

    /// Call this after [`Self::compare_identity`], which forgets the marker of a server that has restarted.
    pub(super) fn remember_flush_marker(&self, marker: Option<Vec<u8>>) {
        if marker.is_some() {
            lock(&self.health.0).marker = marker;
        }
    }

    /// Starts a health check if one is due.
    pub(super) fn check_if_due(self: &Arc<Self>, live: &Arc<Live>, now: Time) {
        if matches!(live.conn, Conn::Cluster(_)) {
            return;
        }
        let last_check = live.last_check.load(Ordering::Relaxed);
        if now < Time::from_nanos(last_check).after(CHECK_INTERVAL)
            || live
                .last_check
                .compare_exchange(last_check, now.as_nanos(), Ordering::Relaxed, Ordering::Relaxed)
                .is_err()
        {
            return;
        }
        self.health_checked.notify_one();
        let node = self.clone();
        let live = live.clone();
        self.spawn(async move {
            let check = async {
                match &live.conn {
                    Conn::SingleServer(dispatcher) => node.check_health(&live, &dispatcher.connection).await,
                    Conn::Existing { forwarder, .. } => node.check_health(&live, forwarder).await,
                    Conn::Cluster(_) => {}
                }
            };
            if tokio::time::timeout(CHECK_INTERVAL, check).await.is_err() {
                logs::debug!(server = live.server, "a health check timed out");
            }
        });
    }

    async fn check_health(self: &Arc<Self>, live: &Live, connection: &impl Exchange) {
        let mut get = redis::cmd("GET");
        get.arg(format!("{}mark", self.spec.key_format.internal_prefix()));
        let time_cmd = redis::cmd("TIME");
        let sent = self.now();
        let (identity, marker, time) =
            tokio::join!(identify(connection), exchange(connection, &get), exchange(connection, &time_cmd));
        if let Ok(Value::Array(parts)) = time {
            self.read_clock(&live.server, &parts, sent);
        }
        match identity {
            Ok(Some(identity)) => {
                self.compare_identity(&live.server, Some(&identity));
                if !identity.primary {
                    // The server was demoted while the connection stayed open.
                    self.invalidate(live.generation);
                    return;
                }
            }
            Ok(None) => {}
            Err(error) => {
                logs::debug!(%error, server = live.server, "a health check failed");
                return;
            }
        }
        if let Conn::SingleServer(dispatcher) = &live.conn
            && live.needs_subscription.load(Ordering::Relaxed)
            && self.subscribe(&dispatcher.connection).await.is_ok()
        {
            live.needs_subscription.store(false, Ordering::Relaxed);
        }
        let was_flushed = match (&lock(&self.health.0).marker, &marker) {
            (Some(_), Ok(Value::Nil)) => true,
            (Some(ours), Ok(Value::BulkString(now))) => ours != now,
            _ => false,
        };
        if was_flushed {
            self.report(&live.server, IncidentKind::Flushed);
        }
        if was_flushed || matches!(marker, Ok(Value::Nil)) {
            self.remember_flush_marker(self.ensure_flush_marker(connection).await);
        }
    }

    /// Compares a server's clock with ours. `parts` is the reply to a `TIME` request sent at `sent`.
    fn read_clock(&self, server: &str, parts: &[Value], sent: Time) {
        let number = |at: usize| match parts.get(at)? {
            Value::BulkString(digits) => std::str::from_utf8(digits).ok()?.parse::<i64>().ok().map(i128::from),
            Value::Int(number) => Some(i128::from(*number)),
            _ => None,
        };
        let (Some(seconds), Some(micros)) = (number(0), number(1)) else { return };
        self.compare_clock(server, seconds * 1_000_000 + micros, sent, self.now());
    }

    /// Reports a step of the server's clock, given its time between `sent` and `received`.
    pub(crate) fn compare_clock(&self, server: &str, server_micros: i128, sent: Time, received: Time) {
        let now = Reading { server_micros, sent, received };
        let step = {
            let mut history = lock(&self.health.0);
            let is_current_server = history.server == server;
            if !is_current_server {
                return;
            }
            history.clock.replace(now).and_then(|before| before.step_to(now))
        };
        if let Some((by, forward)) = step {
            self.report(server, IncidentKind::ClockStepped { by, forward });
        }
    }

    /// Compares the clock of the currently connected server with ours.
    pub(crate) fn read_current_clock(&self, parts: &[Value], sent: Time) {
        let Some(live) = self.current() else { return };
        if !matches!(live.conn, Conn::Cluster(_)) {
            self.read_clock(&live.server, parts, sent);
        }
    }
}

impl Reading {
    /// Returns the size of a clock step between two readings, if any, and whether it was forward.
    fn step_to(self, later: Self) -> Option<(Duration, bool)> {
        let micros = |time: Time| i128::from(time.as_nanos() / 1000);
        let server_elapsed = later.server_micros - self.server_micros;
        // The server took each reading at some point between our request and its reply.
        let min_elapsed = micros(later.sent) - micros(self.received);
        let max_elapsed = micros(later.received) - micros(self.sent);
        // Clocks run at slightly different rates, and slewing changes a clock's rate by as much as 0.05 %. So tolerate
        // another 0.1 % of the elapsed time.
        let slack = CLOCK_STEP_THRESHOLD.as_micros() as i128 + max_elapsed.max(0) / 1000;
        let (by, forward) = match server_elapsed {
            _ if server_elapsed > max_elapsed + slack => (server_elapsed - max_elapsed, true),
            _ if server_elapsed < min_elapsed - slack => (min_elapsed - server_elapsed, false),
            _ => return None,
        };
        Some((Duration::from_micros(u64::try_from(by).unwrap_or(u64::MAX)), forward))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reading(server_ms: i128, sent_ms: u64, received_ms: u64) -> Reading {
        let time = |ms: u64| Time::from_nanos(ms * 1_000_000);
        Reading { server_micros: server_ms * 1000, sent: time(sent_ms), received: time(received_ms) }
    }

    #[test]
    fn clock_steps_are_told_apart_from_drift_and_latency() {
        let first = reading(1_000_000, 10, 12);
        assert_eq!(first.step_to(reading(1_001_000, 1010, 1012)), None);
        assert_eq!(first.step_to(reading(1_001_050, 1010, 1012)), None, "within the slack");
        assert_eq!(first.step_to(reading(1_001_000, 1010, 5000)), None, "a slow answer");
        let (by, forward) = first.step_to(reading(1_061_000, 1010, 1012)).unwrap();
        assert!(forward && by > Duration::from_secs(59));
        let (by, forward) = first.step_to(reading(941_000, 1010, 1012)).unwrap();
        assert!(!forward && by > Duration::from_secs(59));
    }
}
