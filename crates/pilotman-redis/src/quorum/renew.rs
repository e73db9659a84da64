//! Renews holds in batches on all nodes at once, and returns as soon as a quorum has replied.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use pilotman_core::backend::{BackendError, Effect, Renewal};
use pilotman_core::clock::Time;
use pilotman_core::unstable::logs;
use pilotman_core::{Error, LossReason, Result, unstable};
use redis::Value;
use tokio::sync::Notify;

use super::hold::{Found, QuorumHold, Round, RoundResult};
use super::lock::{NodeSet, QuorumLock, lease, node_micros, request_limit};
use super::nodes::Quorum;
use super::scripts::Layout;
use super::{fill, release, tokens};
use crate::common::timeout::within;
use crate::failure::unexpected_reply;
use crate::push::HoldId;
use crate::values::{millis, number};

/// The maximum number of holds per script call. A larger batch would delay other clients.
const BATCH_SIZE: usize = 128;

/// The renewals in flight.
struct Renewals {
    holds: Vec<Arc<QuorumHold>>,
    rounds: Mutex<Vec<(Round, RoundResult)>>,
    /// Signals that the outcome of a renewal is known, or that a node has finished.
    changed: Notify,
    sent: Time,
}

impl Renewals {
    fn rounds(&self) -> MutexGuard<'_, Vec<(Round, RoundResult)>> {
        unstable::lock(&self.rounds)
    }
}

/// Renews holds on all nodes.
pub(super) async fn renew(quorum: &Arc<Quorum>, holds: &[Arc<QuorumHold>]) -> Vec<Result<Renewal>> {
    let Some(first) = holds.first() else { return Vec::new() };
    let limit = request_limit(&first.attempt);
    for hold in holds {
        hold.count_late_replies();
    }
    let renewals = Arc::new(Renewals {
        holds: holds.to_vec(),
        rounds: Mutex::new(vec![(Round::default(), RoundResult::Open); holds.len()]),
        changed: Notify::new(),
        sent: quorum.now(),
    });
    // One task per node: a hung node doesn't delay the others, and a late reply counts for the next round.
    let unfinished_nodes = Arc::new(Mutex::new(quorum.members.len()));
    for index in 0..quorum.members.len() {
        let task_quorum = quorum.clone();
        let shared = renewals.clone();
        let unfinished_nodes = unfinished_nodes.clone();
        quorum.background.run(async move {
            renew_on_node(&task_quorum, index, &shared, limit).await;
            *unstable::lock(&unfinished_nodes) -= 1;
            shared.changed.notify_one();
        });
        quorum.record_use(index, renewals.sent);
    }
    let decided = async {
        loop {
            let changed = renewals.changed.notified();
            let open = renewals.rounds().iter().any(|(_, result)| *result == RoundResult::Open);
            if !open || *unstable::lock(&unfinished_nodes) == 0 {
                return Ok(());
            }
            changed.await;
        }
    };
    // After a timeout, `finish_round` can still count a hold as renewed. Holds that remain undecided get an error.
    let _ = within(&quorum.members[0].node, limit + Duration::from_millis(20), decided).await;
    let mut rounds = renewals.rounds().clone();
    for (hold, (round, result)) in holds.iter().zip(&mut rounds) {
        if *result == RoundResult::Open {
            *result = hold.finish_round(round);
        }
    }
    holds
        .iter()
        .zip(rounds)
        .map(|(hold, (round, result))| conclude(quorum, hold, &round, result, renewals.sent))
        .collect()
}

/// Converts the result of a hold's round into the answer for the engine. Releases what is left of a lost hold.
fn conclude(
    quorum: &Arc<Quorum>,
    hold: &QuorumHold,
    round: &Round,
    result: RoundResult,
    sent: Time,
) -> Result<Renewal> {
    match result {
        RoundResult::Kept => Ok(Renewal::Renewed { valid_from: Some(sent) }),
        RoundResult::Lost => {
            // After an eviction, the hold's notes must keep others out until its holder has stopped and releases it.
            let may_have_notes = quorum.members.iter().any(|member| member.node.takes_notes());
            if !may_have_notes && !hold.is_ended() {
                // The remaining grants would block other clients.
                // `end` returns the nodes that might have a queue entry.
                release::in_background(quorum, &hold.attempt, NodeSet::MAX, hold.end() != 0);
            }
            Ok(Renewal::Gone(LossReason::Gone))
        }
        RoundResult::Open => {
            let votes = hold.votes_in(round, quorum.members.iter().map(|member| member.label.clone()));
            Err(Error::unavailable("too few nodes have renewed the lease")
                .with_votes(votes)
                .with_effect(Effect::Unknown))
        }
    }
}

/// Renews all holds on one node.
async fn renew_on_node(quorum: &Arc<Quorum>, index: usize, renewals: &Arc<Renewals>, limit: Duration) {
    let node = &quorum.members[index].node;
    let clustered = node.spec.is_clustered();
    let mut groups: BTreeMap<(Layout, Duration, u16), Vec<usize>> = BTreeMap::new();
    for (nth, hold) in renewals.holds.iter().enumerate() {
        let lock: &QuorumLock = hold.attempt.spec.prepared();
        let slot = if clustered { lock.keys[index].slot } else { 0 };
        groups.entry((lock.layout, lease(&hold.attempt), slot)).or_default().push(nth);
    }
    let batches = groups.values().flat_map(|group| group.chunks(BATCH_SIZE));
    let requests = batches.map(|batch| async move {
        let result = within(node, limit, renew_batch(quorum, index, renewals, batch)).await;
        match result {
            Ok((found, node_time)) => count_replies(quorum, index, renewals, batch, &found, node_time),
            Err(error) => {
                for nth in batch {
                    renewals.holds[*nth].set_error(index, &error);
                }
                logs::debug!(%error, server = quorum.members[index].label, "a node did not renew");
            }
        }
    });
    futures_util::future::join_all(requests).await;
}

/// Returns what the node found for each hold, and the node's time in ms. Also corrects the node's tokens.
async fn renew_batch(
    quorum: &Arc<Quorum>,
    index: usize,
    renewals: &Renewals,
    batch: &[usize],
) -> Result<(Vec<Found>, u64)> {
    let Some(first) = batch.first().map(|nth| &renewals.holds[*nth].attempt) else { return Ok((Vec::new(), 0)) };
    let node = &quorum.members[index].node;
    let scripts = first.spec.prepared::<QuorumLock>().scripts();
    let lease = millis(lease(first)).to_string();
    let mut hold_ids = Vec::with_capacity(batch.len());
    let mut keys = Vec::with_capacity(2 * batch.len());
    let takes_notes = node.takes_notes();
    for (position, nth) in batch.iter().enumerate() {
        let attempt = &renewals.holds[*nth].attempt;
        let lock: &QuorumLock = attempt.spec.prepared();
        hold_ids.push(lock.hold_id(attempt.id));
        keys.extend(lock.renewal_keys(index));
        // The mutexes of a batch share the key of their notes, which comes last.
        if takes_notes && (lock.layout != Layout::Mutex || position + 1 == batch.len()) {
            keys.extend(lock.note_keys(&quorum.members, index));
        }
    }
    let arguments: Vec<&str> = std::iter::once(lease.as_str()).chain(hold_ids.iter().map(HoldId::as_str)).collect();
    let slot = first.spec.prepared::<QuorumLock>().keys[index].slot;
    let sent = quorum.now();
    let live = quorum.connect(index).await?;
    quorum.ensure_distinct(index, &live).await?;
    let answer = node.run(scripts.renew, slot, &keys, &arguments).await?;
    let Value::Array(parts) = &answer.value else { return Err(unexpected_reply("a renewal", &answer.value)) };
    if parts.len() != batch.len() + 2 {
        return Err(unexpected_reply("a renewal", &answer.value));
    }
    let micros = node_micros(&parts[0], &parts[1]).ok_or_else(|| unexpected_reply("a renewal", &answer.value))?;
    quorum.members[index].record_clock_reading(&answer, micros, sent);
    node.confirm(&answer.live).await?;

    let mut found = Vec::with_capacity(batch.len());
    for (nth, reply) in batch.iter().zip(&parts[2..]) {
        match reply {
            Value::Int(1) => found.push(Found::Held),
            Value::BulkString(_) => {
                let token = number(reply).ok_or_else(|| unexpected_reply("a renewal", reply))?;
                tokens::correct(quorum, &renewals.holds[*nth], index, token);
                found.push(Found::Held);
            }
            _ => found.push(Found::Gone),
        }
    }
    Ok((found, micros / 1000))
}

/// Counts a node's replies, and copies each hold to the nodes that lack it.
fn count_replies(
    quorum: &Arc<Quorum>,
    index: usize,
    renewals: &Arc<Renewals>,
    batch: &[usize],
    found: &[Found],
    node_time: u64,
) {
    let mut rounds = renewals.rounds();
    let mut decided = false;
    for (nth, found) in batch.iter().zip(found) {
        let hold = &renewals.holds[*nth];
        let (round, result) = &mut rounds[*nth];
        let before = *result;
        let after = hold.count_reply(round, index, *found, node_time);
        if before == RoundResult::Open && after != RoundResult::Open {
            *result = after;
            decided = true;
        }
        // Copy the hold to every node that has reported it missing in this round, including the nodes that replied
        // while the hold was still in doubt.
        if *result != RoundResult::Lost {
            fill::start_on_missing_nodes(quorum, hold, round);
        }
    }
    drop(rounds);
    if decided {
        renewals.changed.notify_one();
    }
}
