//! Agrees on a fencing token that is larger than those of all earlier holders.
//!
//! Each node returns a token larger than its earlier ones, usually the one that the client proposed. If the tokens
//! differ, the largest wins, but a quorum of nodes must first store that token while they still have the hold. Any
//! later quorum shares a node with that quorum, and so gets a larger token. Without this step, the next holder might
//! miss the only node that knows the token.
//!
//! A node that had no say in this, because it was quarantined or granted the lock late, has a token of its own. Jobs
//! and elections recognize the holder of a mutex by its token, so the holder corrects that copy when it renews it.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use pilotman_core::backend::Attempt;
use pilotman_core::unstable::logs;
use pilotman_core::{Error, LossReason, Result, Vote};
use redis::Value;

use super::hold::QuorumHold;
use super::lock::{QuorumLock, request_limit};
use super::nodes::{Quorum, no_quorum};
use crate::common::free_turns::free_turn_error;
use crate::common::timeout::within;
use crate::failure::unexpected_reply;
use crate::values::number;

/// Raises the nodes' counters to the largest of `node_tokens`, and returns that token once a quorum has it. Returns
/// `None` if too few counters could be raised.
pub(super) async fn agree(
    quorum: &Arc<Quorum>,
    attempt: &Attempt,
    node_tokens: &[(usize, u64)],
    limit: Duration,
) -> Option<u64> {
    let lock: &QuorumLock = attempt.spec.prepared();
    let token = node_tokens.iter().map(|(_, token)| *token).max()?;
    let mut raised = node_tokens.iter().filter(|(_, node_token)| *node_token == token).count();
    if raised >= lock.needed {
        return Some(token);
    }
    let behind = node_tokens.iter().filter(|(_, node_token)| *node_token < token).map(|(index, _)| *index);
    let mut raising: FuturesUnordered<_> =
        behind.map(|index| raise(quorum, lock, attempt, index, token, limit)).collect();
    while let Some(result) = raising.next().await {
        match result {
            Ok(true) => raised += 1,
            Ok(false) => {}
            Err(error) => logs::debug!(%error, "can't raise a node's token counter"),
        }
        if raised >= lock.needed {
            return Some(token);
        }
    }
    None
}

/// Raises a node's counter to `token`. Returns `false` if the node lacks the hold.
async fn raise(
    quorum: &Quorum,
    lock: &QuorumLock,
    attempt: &Attempt,
    index: usize,
    token: u64,
    limit: Duration,
) -> Result<bool> {
    let node = &quorum.members[index].node;
    let hold_id = lock.hold_id(attempt.id);
    let token = token.to_string();
    let arguments = ["0", hold_id.as_str(), token.as_str()];
    let keys = lock.script_keys(index);
    let work = node.run(&lock.scripts().raise, lock.keys[index].slot, &keys, &arguments);
    let answer = within(node, limit, work).await?;
    node.confirm(&answer.live).await?;
    match answer.value {
        Value::Int(raised) => Ok(raised == 1),
        value => Err(unexpected_reply("a request to raise a token", &value)),
    }
}

/// Gives a node the holder's token in the background, if a renewal has `found` another one there.
pub(super) fn correct(quorum: &Arc<Quorum>, hold: &QuorumHold, index: usize, found: u64) {
    let Some(token) = hold.token().filter(|token| *token != found) else { return };
    let task_quorum = quorum.clone();
    let attempt = hold.attempt.clone();
    quorum.background.run(async move {
        let lock: &QuorumLock = attempt.spec.prepared();
        let member = &task_quorum.members[index];
        let hold_id = lock.hold_id(attempt.id);
        let found = found.to_string();
        let token = token.to_string();
        let arguments = ["0", hold_id.as_str(), found.as_str(), token.as_str()];
        let keys = lock.script_keys(index);

        let work = member.node.run(&lock.scripts().correct_token, lock.keys[index].slot, &keys, &arguments);
        if let Err(error) = within(&member.node, request_limit(&attempt), work).await {
            logs::debug!(%error, server = member.label, "can't correct a node's token until the next renewal");
        }
    });
}

/// Returns a new token for a local hand-off.
pub(super) async fn next(quorum: &Arc<Quorum>, attempt: &Attempt, limit: Duration) -> Result<u64> {
    let lock: &QuorumLock = attempt.spec.prepared();
    let hold_id = lock.hold_id(attempt.id);
    let proposed = quorum.median_time().to_string();
    let hold_id = &hold_id;
    let proposed = &proposed;
    let mut pending: FuturesUnordered<_> = (0..quorum.members.len())
        .map(|index| async move {
            let node = &quorum.members[index].node;
            let mut arguments = vec![proposed.as_str(), hold_id.as_str()];
            arguments.extend(lock.turns.arguments());
            let keys = lock.script_keys(index);
            let work = async {
                let live = quorum.connect(index).await?;
                quorum.ensure_distinct(index, &live).await?;
                node.run(&lock.scripts().next_token, lock.keys[index].slot, &keys, &arguments).await
            };
            let answer = within(node, limit, work).await;
            let token = match answer {
                Ok(answer) if answer.value == Value::Int(-1) => Err(free_turn_error()),
                Ok(answer) => match (node.confirm(&answer.live).await, number(&answer.value)) {
                    (Err(error), _) => Err(error),
                    (Ok(()), Some(token)) => Ok(token),
                    (Ok(()), None) => Err(unexpected_reply("a request for a token", &answer.value)),
                },
                Err(error) => Err(error),
            };
            (index, token)
        })
        .collect();
    let mut node_tokens = Vec::new();
    let mut votes = vec![Vote::Open; quorum.members.len()];
    let mut nodes_without_hold = 0;
    while let Some((index, token)) = pending.next().await {
        votes[index] = match token {
            // The node doesn't have the hold.
            Ok(0) => {
                nodes_without_hold += 1;
                Vote::Conflicted
            }
            Ok(token) => {
                node_tokens.push((index, token));
                Vote::Granted
            }
            Err(error) => Vote::Failed(error),
        };
        if node_tokens.len() >= lock.needed {
            break;
        }
    }
    drop(pending);
    if node_tokens.len() < lock.needed {
        let lost = nodes_without_hold > quorum.members.len() - lock.needed;
        let votes = quorum.votes(lock.needed, votes);
        return Err(if lost { Error::lost(LossReason::Gone) } else { no_quorum(votes) });
    }
    match agree(quorum, attempt, &node_tokens, limit).await {
        Some(token) => Ok(token),
        None => Err(no_quorum(quorum.votes(lock.needed, votes))),
    }
}
