//! Maintains each node's membership record, which reveals two faults: a client with a different node list, and a node
//! that has lost locks.
//!
//! A node without a record may have lost locks, so its new record starts a quarantine and carries the client's random
//! nonce. If every node still has a nonce, no node was ever used. A client then *claims* each node by replacing the
//! node's nonce with the client's own, and *lifts* (ends) the quarantines.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use pilotman_core::clock::Time;
use pilotman_core::unstable::logs;
use pilotman_core::{Error, Result};
use redis::Value;

use super::Quorum;
use crate::common::timeout::within;
use crate::failure::unexpected_reply;
use crate::quorum::lock::{node_micros, text};
use crate::quorum::scripts::MEMBERSHIP;
use crate::values::number;

/// The pause between retries when several clients try to lift the quarantine of unused nodes.
const LIFT_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How long a client tries to lift that quarantine.
const LIFT_TIMEOUT: Duration = Duration::from_secs(4);

/// The actions of `membership.lua`.
#[derive(Debug, Clone, Copy)]
pub(super) enum Action<'a> {
    Check,
    Enter { nonce: &'a str },
    Reset,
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
        let node = &member.node;
        let (verb, nonce, expected) = match action {
            Action::Check if !self.options.quarantine => ("open", "0", "0"),
            Action::Check => ("check", "0", "0"),
            Action::Enter { nonce } => ("enter", nonce, "0"),
            Action::Reset => ("reset", "1", "0"),
            Action::Claim { nonce, expected } => ("claim", nonce, expected),
            Action::Lift { nonce } => ("lift", nonce, "0"),
        };
        let deviation = self.deviation(index);
        // Connecting has its own timeout.
        let live = self.connect(index).await?;
        let work = async {
            let key = format!("{}quorum", node.spec.key_format.internal_prefix());
            // A node that lost its record adopts the longest lease that the other nodes recorded.
            let longest = if matches!(action, Action::Enter { .. }) {
                self.longest_known_lease()
            } else {
                self.options.longest_lease
            };
            let longest = crate::values::millis(longest).to_string();
            let sent = self.now();
            let slot = crate::slots::slot(&key);
            // Send the connection's run id, or `-` if it is unknown. Never send the run id from the record, which might
            // predate a restart.
            let run_id = if live.run_id.is_empty() { "-" } else { &live.run_id };
            let (offset, margin) = match deviation {
                Some((offset, margin)) => (offset.to_string(), margin.to_string()),
                None => (String::new(), String::new()),
            };
            let arguments = [&self.set, run_id, &longest, verb, nonce, expected, &offset, &margin];
            Ok((node.run(&MEMBERSHIP, slot, &[&key], &arguments).await?, sent))
        };
        let (answer, sent) = within(node, node.operation_timeout(), work).await?;
        let read = || {
            let Value::Array(parts) = &answer.value else { return None };
            let [status, quarantine, longest, seconds, micros, nonce, deviation, run_id] = &parts[..] else {
                return None;
            };
            member.set_record(&self.set, text(run_id)?, text(deviation)?.parse().ok());
            member.record_clock_reading(&answer, node_micros(seconds, micros)?, sent);
            Some((
                text(status)?,
                Duration::from_millis(number(quarantine)?),
                Duration::from_millis(number(longest)?),
                text(nonce)?.to_owned(),
            ))
        };
        let (status, time_left, longest, nonce) =
            read().ok_or_else(|| unexpected_reply("a membership check", &answer.value))?;
        let membership = match status {
            "ok" => Membership::Member,
            "reset" => Membership::Reset,
            "absent" => Membership::Absent,
            "changed" => Membership::Changed,
            "longer" => {
                let [longest, own] = [longest, self.options.longest_lease].map(pilotman_core::unstable::spell_duration);
                return Err(Error::misconfigured(format!(
                    "the recorded longest lease is {longest}, but this program sets {own}"
                ))
                .with_advice(format!(
                    "set longest-lease to the recorded value, or stop all programs that use these nodes for {longest} first"
                )));
            }
            _ => {
                let time_left = pilotman_core::unstable::spell_duration(time_left);
                return Err(Error::misconfigured(
                    "it is in use by another set of nodes: clients with different lists could each have a majority",
                )
                .with_advice(format!(
                    "give all programs the same list, or the same quorum name if it is only written differently; a new list \
                     can be used {time_left} after the last use of the old one"
                )));
            }
        };
        if membership != Membership::Absent {
            self.recorded_lease.fetch_max(longest.as_millis() as u64, Ordering::Relaxed);
        }
        if self.options.quarantine {
            // Until some node is known to be in use, a missing record may only mean that the quorum is new.
            // `join_if_needed` finds out, and warns if the quarantine stays.
            let may_be_new =
                matches!(action, Action::Enter { .. }) && nonce != "0" && self.voting.load(Ordering::Relaxed) == 0;
            match membership {
                Membership::Reset if may_be_new => self.report_status(),
                Membership::Reset => self.report_quarantine(index),
                _ => {}
            }
            match action {
                Action::Lift { .. } if membership == Membership::Member => member.set_initial_quarantine(Time::ZERO),
                _ if !time_left.is_zero() && nonce != "0" => member.set_initial_quarantine(sent.after(time_left)),
                _ if !time_left.is_zero() => member.quarantine_until(sent.after(time_left)),
                _ => member.set_initial_quarantine(Time::ZERO),
            }
        }
        // The clock counts as checked if the script compared its deviation with the recorded one, or if there is no
        // recorded one to compare with.
        if (deviation.is_some() || member.recorded_deviation().is_none()) && membership != Membership::Absent {
            member.set_clock_checked(sent);
        }
        if membership == Membership::Member && time_left.is_zero() {
            self.set_voting(index);
        }
        Ok(Record {
            membership,
            is_quarantined: !time_left.is_zero(),
            nonce: Some(nonce).filter(|nonce| !nonce.is_empty() && nonce != "0"),
        })
    }
}
