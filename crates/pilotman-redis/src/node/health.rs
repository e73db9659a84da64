//! Reports incidents, and detects those that a server's identity or clock shows.

use std::sync::Mutex;
use std::time::Duration;

use pilotman_core::clock::Time;
use pilotman_core::unstable::{lock, logs};
use redis::Value;

use super::identity::ServerIdentity;
use super::{Conn, Node, Notice};
use crate::incident::{Incident, IncidentKind};

/// A clock that deviates from its expected time by more than this has been stepped.
const CLOCK_STEP_THRESHOLD: Duration = Duration::from_millis(100);

/// Earlier observations of the server.
#[derive(Default)]
pub(super) struct Health(Mutex<History>);

#[derive(Default)]
struct History {
    server: String,
    identity: Option<ServerIdentity>,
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
                Some(_) => Some(IncidentKind::Restarted),
            }
        };
        if let Some(kind) = incident {
            self.report(server, kind);
        }
    }

    /// Compares a server's clock with ours. `parts` is the reply to a `TIME` request sent at `sent`.
    pub(super) fn read_clock(&self, server: &str, parts: &[Value], sent: Time) {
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
