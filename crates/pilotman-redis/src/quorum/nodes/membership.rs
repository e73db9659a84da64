//! Maintains each node's membership record, which reveals two faults: a client with a different node list, and a node
//! that has lost locks.
//!
//! A node without a record may have lost locks, so its new record starts a quarantine and carries the client's random
//! nonce. If every node still has a nonce, no node was ever used. A client then *claims* each node by replacing the
//! node's nonce with the client's own, and *lifts* (ends) the quarantines.
//!
//! Nodes that restart empty in turn would look the same. So a holder that *witnesses* such a restart removes the nonce.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use pilotman_core::clock::Time;
use pilotman_core::unstable::{logs, spell_duration};
use pilotman_core::{Error, Result};
use redis::Value;

use super::Quorum;
use crate::common::timeout::within;
use crate::failure::unexpected_reply;
use crate::node::Answer;
use crate::quorum::lock::{node_micros, text};
use crate::quorum::scripts::MEMBERSHIP;
use crate::values::number;

/// The pause between retries when several clients try to lift the quarantine of unused nodes.
const LIFT_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How long a client tries to lift that quarantine.
const LIFT_TIMEOUT: Duration = Duration::from_secs(4);

/// What `membership.lua` takes and returns in place of a nonce.
const NO_NONCE: &str = "0";

/// The actions of `membership.lua`.
#[derive(Debug, Clone, Copy)]
pub(super) enum Action<'a> {
    Check,
    Enter { nonce: &'a str },
    Reset,
    Witness,
    Claim { nonce: &'a str, expected: &'a str },
    Lift { nonce: &'a str },
}

/// A node's membership record.
pub(super) struct Record {
    membership: Membership,
    /// Present only while the node has never been used.
    nonce: Option<String>,
    /// The node's grants don't count.
    is_quarantined: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum Membership {
    Member,
    /// The node is a member, and its quarantine has just started.
    Reset,
    Absent,
    /// The node is a member, but has an unexpected nonce.
    Changed,
}

/// A reply of `membership.lua`.
struct Reply<'a> {
    status: &'a str,
    /// Of the quarantine, or of another set's claim to the node.
    time_left: Duration,
    longest_lease: Duration,
    /// The node's clock.
    micros: u64,
    nonce: Option<&'a str>,
    deviation: Option<i128>,
    run_id: &'a str,
}

impl<'a> Reply<'a> {
    fn parse(value: &'a Value) -> Option<Self> {
        let Value::Array(parts) = value else { return None };
        let [status, time_left, longest_lease, seconds, micros, nonce, deviation, run_id] = &parts[..] else {
            return None;
        };
        Some(Self {
            status: text(status)?,
            time_left: Duration::from_millis(number(time_left)?),
            longest_lease: Duration::from_millis(number(longest_lease)?),
            micros: node_micros(seconds, micros)?,
            nonce: Some(text(nonce)?).filter(|nonce| !nonce.is_empty() && *nonce != NO_NONCE),
            deviation: text(deviation)?.parse().ok(),
            run_id: text(run_id)?,
        })
    }

    /// Fails if the record conflicts with this client's settings.
    fn membership(&self, own_longest_lease: Duration) -> Result<Membership> {
        match self.status {
            "ok" => Ok(Membership::Member),
            "reset" => Ok(Membership::Reset),
            "absent" => Ok(Membership::Absent),
            "changed" => Ok(Membership::Changed),
            "longer" => {
                let [longest, own] = [self.longest_lease, own_longest_lease].map(spell_duration);
                Err(Error::misconfigured(format!(
                    "the recorded longest lease is {longest}, but this program sets {own}"
                ))
                .with_advice(format!(
                    "set longest-lease to the recorded value, or stop all programs that use these nodes for \
                         {longest} first"
                )))
            }
            _ => Err(Error::misconfigured(
                "it is in use by another set of nodes: clients with different lists could each have a majority",
            )
            .with_advice(format!(
                "give all programs the same list, or the same quorum name if it is only written differently; a new \
                 list can be used {} after the last use of the old one",
                spell_duration(self.time_left)
            ))),
        }
    }
}

impl Quorum {
    /// Checks that a node belongs to this set of nodes, and adds it if it belongs to no set.
    pub(in crate::quorum) async fn join(self: &Arc<Self>, index: usize) -> Result<()> {
        let quorum = self.clone();
        // Run in a background task: a caller that stopped polling its future would otherwise keep `joining` locked.
        self.background.run_and_wait(async move { quorum.join_if_needed(index).await }).await
    }

    /// Returns whether the node has a membership record and needs no lift. It needs one while it is quarantined and has
    /// never been used.
    async fn has_joined(&self, index: usize) -> Result<bool> {
        let record = self.update_record(index, Action::Check).await?;
        Ok(record.membership != Membership::Absent && (record.nonce.is_none() || !self.options.quarantine))
    }

    async fn join_if_needed(&self, index: usize) -> Result<()> {
        // Check without the mutex first, so that a hung node doesn't block the others.
        if self.has_joined(index).await? {
            return Ok(());
        }
        let _guard = self.joining.lock().await;
        if self.has_joined(index).await? {
            return Ok(());
        }
        let nonce = format!("{:016x}", self.random() | 1);
        self.update_record(index, Action::Enter { nonce: &nonce }).await?;
        let started = self.now();
        while self.now().since(started) < LIFT_TIMEOUT {
            if !self.are_other_nodes_unused(index, &nonce).await {
                break;
            }
            // The client with the smallest nonce lifts the quarantine. After a quarter of the timeout, the other
            // clients stop waiting for it and try too.
            if self.lift_all(&nonce, self.now().since(started) < LIFT_TIMEOUT / 4).await {
                logs::info!(
                    lock.backend = "redlock",
                    "no node has a record of earlier use, so the quorum counts as new"
                );
                return Ok(());
            }
            self.pause(
                LIFT_RETRY_INTERVAL / 4 + Duration::from_nanos(self.random() % LIFT_RETRY_INTERVAL.as_nanos() as u64),
            )
            .await;
            if self.update_record(index, Action::Check).await?.nonce.is_none() {
                break;
            }
        }
        if self.members[index].is_quarantined(self.now())
            && self.update_record(index, Action::Check).await?.is_quarantined
        {
            self.report_quarantine(index);
        }
        Ok(())
    }

    fn report_quarantine(&self, index: usize) {
        logs::warn!(
            lock.backend = "redlock",
            server = self.members[index].label,
            "the node may have lost locks, and is quarantined for {:?}",
            self.longest_known_lease()
        );
        self.report_status();
    }

    /// Returns whether no other node has ever been used. In that case, this node can't have lost a lock.
    async fn are_other_nodes_unused(&self, index: usize, nonce: &str) -> bool {
        let others = (0..self.members.len()).filter(|other| *other != index);
        let mut pending: FuturesUnordered<_> =
            others.map(|other| self.update_record(other, Action::Enter { nonce })).collect();
        let mut all_answered = true;
        while let Some(record) = pending.next().await {
            match record {
                Ok(record) if record.nonce.is_none() => return false,
                Ok(_) => {}
                Err(error) => {
                    logs::debug!(%error, "can't determine whether the nodes are unused");
                    all_answered = false;
                }
            }
        }
        all_answered
    }

    /// Lifts the quarantine on all nodes if they were all unused at the same moment. Every node is claimed first. All
    /// clients visit the nodes in the same order, so once a client has lifted the first quarantine, no other client can
    /// interrupt it. Returns whether the first quarantine was lifted.
    async fn lift_all(&self, nonce: &str, defers_to_smaller_nonce: bool) -> bool {
        let all = || 0..self.members.len();
        let mut expected = Vec::new();
        for record in join_all(all().map(|index| self.update_record(index, Action::Check))).await {
            let Ok(Record { nonce: Some(recorded), .. }) = record else { return false };
            if defers_to_smaller_nonce && recorded.as_str() < nonce {
                return false;
            }
            expected.push(recorded);
        }
        for (index, expected) in expected.iter().enumerate() {
            let claimed = self.update_record(index, Action::Claim { nonce, expected }).await;
            if !claimed.is_ok_and(|record| record.membership == Membership::Member) {
                return false;
            }
        }
        for index in all() {
            match self.update_record(index, Action::Lift { nonce }).await {
                Ok(record) if record.membership == Membership::Member => {}
                // No quarantine was lifted yet.
                _ if index == 0 => return false,
                Ok(_) => logs::debug!(server = self.members[index].label, "another client changed a node's record"),
                Err(error) => {
                    logs::debug!(%error, server = self.members[index].label, "a node stays quarantined");
                }
            }
        }
        true
    }

    /// Returns the longest known lease of any client of these nodes.
    fn longest_known_lease(&self) -> Duration {
        self.options.longest_lease.max(Duration::from_millis(self.recorded_lease.load(Ordering::Relaxed)))
    }

    /// Applies an action to a node's record, and returns the record.
    pub(super) async fn update_record(&self, index: usize, action: Action<'_>) -> Result<Record> {
        let member = &self.members[index];
        let deviation = self.deviation(index);
        let (answer, sent) = self.send_action(index, action, deviation).await?;
        let reply = Reply::parse(&answer.value).ok_or_else(|| unexpected_reply("a membership check", &answer.value))?;
        member.set_record(&self.set, reply.run_id, reply.deviation);
        member.record_clock_reading(&answer, reply.micros, sent);

        let record = Record {
            membership: reply.membership(self.options.longest_lease)?,
            nonce: reply.nonce.map(str::to_owned),
            is_quarantined: !reply.time_left.is_zero(),
        };
        let has_record = record.membership != Membership::Absent;
        if has_record {
            self.recorded_lease.fetch_max(reply.longest_lease.as_millis() as u64, Ordering::Relaxed);
        }
        if self.options.quarantine {
            self.follow_quarantine(index, action, &record, sent.after(reply.time_left));
        }
        // The clock counts as checked if the script compared its deviation with the recorded one, or if there is no
        // recorded one to compare with.
        if has_record && (deviation.is_some() || member.recorded_deviation().is_none()) {
            member.set_clock_checked(sent);
        }
        if record.membership == Membership::Member && !record.is_quarantined {
            self.set_voting(index);
        }
        Ok(record)
    }

    /// Runs `membership.lua` on a node. Also returns when the request was sent.
    async fn send_action(
        &self,
        index: usize,
        action: Action<'_>,
        deviation: Option<(i128, u128)>,
    ) -> Result<(Answer, Time)> {
        let node = &self.members[index].node;
        let (verb, nonce, expected) = match action {
            Action::Check if !self.options.quarantine => ("open", NO_NONCE, NO_NONCE),
            Action::Check => ("check", NO_NONCE, NO_NONCE),
            Action::Enter { nonce } => ("enter", nonce, NO_NONCE),
            Action::Reset => ("reset", "1", NO_NONCE),
            Action::Witness => ("witness", NO_NONCE, NO_NONCE),
            Action::Claim { nonce, expected } => ("claim", nonce, expected),
            Action::Lift { nonce } => ("lift", nonce, NO_NONCE),
        };
        // Connecting has its own timeout.
        let live = self.connect(index).await?;

        // Send the connection's run id, or `-` if it is unknown. Never send the run id from the record, which might
        // predate a restart.
        let run_id = if live.run_id.is_empty() { "-" } else { &live.run_id };
        // A node that lost its record adopts the longest lease that the other nodes recorded.
        let longest = match action {
            Action::Enter { .. } | Action::Witness => self.longest_known_lease(),
            _ => self.options.longest_lease,
        };
        let longest = crate::values::millis(longest).to_string();
        let (offset, margin) = match deviation {
            Some((offset, margin)) => (offset.to_string(), margin.to_string()),
            None => (String::new(), String::new()),
        };
        let arguments = [&self.set, run_id, &longest, verb, nonce, expected, &offset, &margin];
        let key = format!("{}quorum", node.spec.key_format.internal_prefix());
        let keys = [key.as_str()];

        let sent = self.now();
        let request = node.run(&MEMBERSHIP, crate::slots::slot(&key), &keys, &arguments);
        Ok((within(node, node.operation_timeout(), request).await?, sent))
    }

    /// Adopts the quarantine that a node's record shows after `action`, which lasts until `ends`.
    fn follow_quarantine(&self, index: usize, action: Action<'_>, record: &Record, ends: Time) {
        let member = &self.members[index];
        let is_unused = record.nonce.is_some();
        // Until some node is known to be in use, a missing record may only mean that the quorum is new.
        // `join_if_needed` finds out, and warns if the quarantine stays.
        let may_be_new =
            matches!(action, Action::Enter { .. }) && is_unused && self.voting.load(Ordering::Relaxed) == 0;
        match record.membership {
            Membership::Reset if may_be_new => self.report_status(),
            Membership::Reset => self.report_quarantine(index),
            _ => {}
        }
        let is_lifted = matches!(action, Action::Lift { .. }) && record.membership == Membership::Member;
        if is_lifted || !record.is_quarantined {
            member.set_initial_quarantine(Time::ZERO);
        } else if is_unused {
            member.set_initial_quarantine(ends);
        } else {
            member.quarantine_until(ends);
        }
    }
}
