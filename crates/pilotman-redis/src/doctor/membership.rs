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
pub(super) struct Record {
    /// Empty if the node has no record.
    text: String,
    /// The time on the server's clock, since the epoch.
    now: Duration,
    /// The server's current run id, if the user has permission to read it.
    run_id: Option<String>,
}

impl Record {
    /// Returns `None` if the server refuses the commands.
    pub(super) async fn read(
        node: &Node,
        connection: &ServerConnection,
        run_id: Option<String>,
    ) -> Result<Option<Self>> {
        let key = format!("{}quorum", node.spec.key_format.internal_prefix());
        let record = unless_refused(connection.ask(redis::cmd("GET").arg(key)).await)?;
        let micros = unless_refused(connection.ask(&redis::cmd("TIME")).await)?.as_ref().and_then(clock::parse_time);
        Ok(record.zip(micros).map(|(record, micros)| Self {
            text: text(&record).unwrap_or_default(),
            now: Duration::from_micros(micros.unsigned_abs()),
            run_id,
        }))
    }

    /// Returns whether the node might have voted. A node that was never used has no record, or a record whose nonce
    /// (the sixth field) is not 0.
    fn was_used(&self) -> bool {
        self.text.split('|').nth(5) == Some("0")
    }
}

impl Membership<'_> {
    /// Checks the records of all nodes, each given with the node's name.
    pub(super) fn check(&self, records: &[(&String, Record)]) -> Vec<Finding> {
        let is_first_use = !records.iter().any(|(_, record)| record.was_used());
        let check = |record: &Record| match record.text.is_empty() {
            true => self.pending_quarantine("is new or has lost its data").filter(|_| !is_first_use),
            false => self.report(record),
        };
        records.iter().filter_map(|(name, record)| Some(check(record)?.at(*name))).collect()
    }

    /// Returns a warning that the node might have lost locks, and that no client has quarantined it yet.
    fn pending_quarantine(&self, cause: &str) -> Option<Finding> {
        self.quarantine.then(|| {
            let message = format!("this node {cause}, so the next client will quarantine it for the longest lease");
            Finding::warning("membership", message)
                .advice("acquire any lock to start the quarantine now, and restart no other node until it has ended")
        })
    }

    fn report(&self, record: &Record) -> Option<Finding> {
        // The fields start with: set, run id, end of the quarantine, longest lease, last use.
        let (fields, now): (Vec<_>, _) = (record.text.split('|').collect(), record.now);
        let time = |at: usize| fields.get(at)?.parse().ok().map(Duration::from_millis);
        let (quarantine_left, longest, last_use) = (time(2)?.saturating_sub(now), time(3)?, time(4)?);
        let is_in_use = now.abs_diff(last_use) <= longest + Duration::from_secs(1);
        if is_in_use && fields[0] != self.set {
            let finding =
                Finding::problem("membership", "this node is in use by another set of nodes, so it won't vote");
            return Some(finding.advice("give all programs the same list of nodes, or the same quorum-name"));
        }
        if is_in_use && self.longest_lease.as_millis() > longest.as_millis() {
            let message = format!("this node is in use with a longest lease of {longest:?}, so it won't vote");
            return Some(Finding::problem("membership", message).advice("give all programs the same longest-lease"));
        }
        // The record has `-` if the client that wrote it lacked permission to read the run id.
        let has_other_run_id = fields[1] != "-" && record.run_id.as_ref().is_some_and(|run_id| run_id != fields[1]);
        if fields[0] == self.set && has_other_run_id {
            return self.pending_quarantine("was restarted or promoted");
        }
        (self.quarantine && !quarantine_left.is_zero()).then(|| {
            Finding::warning("membership", format!("this node is quarantined for another {quarantine_left:.0?}"))
                .advice("restart no other node until then")
        })
    }
}
