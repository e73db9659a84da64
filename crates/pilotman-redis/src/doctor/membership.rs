//! Checks that a quorum node would vote for this client. That depends on the node's *membership record*, which names
//! the node set that it belongs to. `membership.lua` defines the record and its rules.

use std::time::Duration;

use pilotman_core::Result;
use pilotman_core::backend::Finding;

use super::clock;
use super::server_info::{text, unless_refused};
use crate::node::{Node, ServerConnection};

/// The client's settings that a node's record must allow.
pub(crate) struct Membership<'a> {
    /// The id of the client's node set.
    pub(crate) set: &'a str,
    pub(crate) longest_lease: Duration,
    pub(crate) quarantine: bool,
}

/// A node's membership record, and the state of its server.
pub(crate) struct Record {
    /// Empty if the node has no record.
    text: String,
    /// The time on the server's clock, since the epoch.
    now: Duration,
    /// The server's current run id, if the user has permission to read it.
    run_id: Option<String>,
    /// A cluster is never quarantined.
    is_cluster: bool,
}

impl Record {
    pub(crate) fn new(node: &Node, text: String, now: Duration, run_id: Option<String>) -> Self {
        Self { text, now, run_id, is_cluster: node.spec.is_clustered() }
    }

    /// Returns `None` if the server refuses the commands.
    pub(super) async fn read(
        node: &Node,
        connection: &ServerConnection,
        run_id: Option<String>,
    ) -> Result<Option<Self>> {
        let key = format!("{}quorum", node.spec.key_format.internal_prefix());
        let record = unless_refused(connection.ask(redis::cmd("GET").arg(key)).await)?;
        let micros = unless_refused(connection.ask(&redis::cmd("TIME")).await)?.as_ref().and_then(clock::parse_time);
        Ok(record.zip(micros).map(|(record, micros)| {
            Self::new(node, text(&record).unwrap_or_default(), Duration::from_micros(micros.unsigned_abs()), run_id)
        }))
    }

    /// Returns whether the node might have voted. A node that was never used has no record, or is still in its first
    /// quarantine, in which the nonce (the sixth field) is not 0.
    pub(crate) fn was_used(&self) -> bool {
        self.text.split('|').nth(5).is_some_and(|nonce| nonce == "0" || self.quarantine_left().is_zero())
    }

    /// Returns whether the node is quarantined, or will be once a client notices the cause.
    pub(crate) fn may_have_lost_locks(&self) -> bool {
        !self.is_cluster && (self.text.is_empty() || self.has_other_run_id() || !self.quarantine_left().is_zero())
    }

    fn has_other_run_id(&self) -> bool {
        // The record has `-` if the client that wrote it lacked permission to read the run id.
        let recorded = self.text.split('|').nth(1).filter(|recorded| *recorded != "-");
        recorded.zip(self.run_id.as_deref()).is_some_and(|(recorded, current)| recorded != current)
    }

    fn quarantine_left(&self) -> Duration {
        self.time(2).unwrap_or_default().saturating_sub(self.now)
    }

    /// Parses a field in ms. The fields start with: set, run id, end of the quarantine, longest lease, last use.
    fn time(&self, field: usize) -> Option<Duration> {
        self.text.split('|').nth(field)?.parse().ok().map(Duration::from_millis)
    }
}

impl Membership<'_> {
    /// Returns a finding for each node that won't vote. Each record is given with its node's name.
    pub(super) fn check(&self, records: &[(&String, Record)], all_answered: bool) -> Vec<Finding> {
        // Unused nodes vote at once, but only if a client can reach all of them.
        let is_first_use = all_answered && !records.iter().any(|(_, record)| record.was_used());
        let check =
            |record: &Record| self.conflict(record).or_else(|| self.quarantine(record).filter(|_| !is_first_use));
        records.iter().filter_map(|(name, record)| Some(check(record)?.at(*name))).collect()
    }

    /// Reports a node that is in use with other settings.
    fn conflict(&self, record: &Record) -> Option<Finding> {
        let longest = record.time(3)?;
        let last_use = record.time(4)?;
        if record.now.abs_diff(last_use) > longest + Duration::from_secs(1) {
            return None;
        }
        if !self.has_member(record) {
            let finding =
                Finding::problem("membership", "this node is in use by another set of nodes, so it won't vote");
            return Some(finding.advice("give all programs the same list of nodes, or the same quorum-name"));
        }
        (self.longest_lease.as_millis() > longest.as_millis()).then(|| {
            let longest = pilotman_core::unstable::spell_duration(longest);
            let message = format!("this node is in use with a longest lease of {longest}, so it won't vote");
            Finding::problem("membership", message).advice("give all programs the same longest-lease")
        })
    }

    fn has_member(&self, record: &Record) -> bool {
        record.text.split('|').next() == Some(self.set)
    }

    /// Reports a node that is quarantined, or that the next client will quarantine.
    fn quarantine(&self, record: &Record) -> Option<Finding> {
        let cause = match record.quarantine_left() {
            _ if !self.quarantine || record.is_cluster => return None,
            _ if record.text.is_empty() => "is new or has lost its data",
            _ if self.has_member(record) && record.has_other_run_id() => "was restarted or promoted",
            Duration::ZERO => return None,
            left => {
                let finding =
                    Finding::warning("membership", format!("this node is quarantined for another {left:.0?}"));
                return Some(finding.advice("restart no other node until then"));
            }
        };
        let message = format!("this node {cause}, so the next client will quarantine it for the longest lease");
        let advice = "acquire any lock to start the quarantine now, and restart no other node until it has ended";
        Some(Finding::warning("membership", message).advice(advice))
    }
}
