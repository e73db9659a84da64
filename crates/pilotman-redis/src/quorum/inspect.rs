//! Inspects and force-releases locks on a quorum.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use pilotman_core::backend::{Holder, Inspection};
use pilotman_core::{Result, Target, Vote};
use redis::Value;

use super::lock::QuorumLock;
use super::nodes::{Quorum, no_quorum};
use crate::failure::{not_a_lock, unexpected_reply};
use crate::inspect::{is_data, mutex_holder, shared_holder};
use crate::lock::{Kind, number};
use crate::scripts::Script;
use crate::waiting::with_admin_timeout;

/// How long to wait for another reply once the outcome is certain.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(100);

/// One node's holds, by name, and its number of waiters.
struct NodeView {
    holds: Vec<(String, Holder)>,
    waiters: Option<usize>,
}

/// Runs a script on all nodes. Returns their replies, or an error with the votes if no majority replied.
/// Once a majority has replied, `is_decided` is called with the replies so far and the number of pending ones. It
/// returns whether the outcome is certain.
async fn run_on_all_nodes(
    quorum: &Arc<Quorum>,
    lock: &QuorumLock,
    script: &Script,
    arguments: impl Fn(usize) -> Vec<String>,
    is_decided: impl Fn(&[Value], usize) -> bool,
) -> Result<Vec<Value>> {
    let needs_confirmation = !std::ptr::eq(script, &lock.scripts().inspect);
    let answers = (0..quorum.members.len()).map(|index| {
        let arguments = arguments(index);
        async move {
            let node = &quorum.members[index].node;
            let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
            let work = async {
                let answer = node.run(script, lock.keys[index].slot, &lock.script_keys(index), &arguments).await?;
                if needs_confirmation {
                    node.confirm(&answer.live).await?;
                }
                Ok(answer.value)
            };
            (index, with_admin_timeout(node, work).await)
        }
    });
    let mut pending: FuturesUnordered<_> = answers.collect();
    let (mut votes, mut values) = (vec![Vote::Open; pending.len()], Vec::new());
    loop {
        let next = match values.len() >= quorum.majority() && is_decided(&values, pending.len()) {
            true => tokio::time::timeout(STRAGGLER_TIMEOUT, pending.next()).await.unwrap_or_default(),
            false => pending.next().await,
        };
        let Some((index, answer)) = next else { break };
        votes[index] = answer.map_or_else(Vote::Failed, |value| {
            values.push(value);
            Vote::Granted
        });
    }
    match values.len() >= quorum.majority() {
        true => Ok(values),
        false => Err(no_quorum(quorum.votes(quorum.majority(), votes))),
    }
}

fn parse_hold(kind: Kind, hold: &Value) -> Option<(String, Holder)> {
    let Value::Array(parts) = hold else { return None };
    let [Value::BulkString(name), left, Value::BulkString(details)] = &parts[..] else { return None };
    let name = String::from_utf8_lossy(name).into_owned();
    let holder = match kind {
        Kind::Mutex => {
            // Rebuild the value that a single Redis stores.
            let details = String::from_utf8_lossy(details);
            let value = match details.split_once(':') {
                Some((token, owner)) => format!("{name}:{token}:0:{owner}"),
                None => name.clone(),
            };
            mutex_holder(&Value::BulkString(value.into_bytes()), left)??
        }
        Kind::Shared { .. } => shared_holder(hold)?,
    };
    Some((name, holder))
}

fn parse_view(kind: Kind, value: &Value) -> Option<NodeView> {
    let Value::Array(parts) = value else { return None };
    let [Value::Array(holds), waiters] = &parts[..] else { return None };
    Some(NodeView {
        holds: holds.iter().map(|hold| parse_hold(kind, hold)).collect::<Option<_>>()?,
        waiters: usize::try_from(number(waiters)?).ok(),
    })
}

/// Returns the holds that at least `needed` nodes have, each with its largest token and earliest start.
fn holds_with_quorum(needed: usize, holds: impl IntoIterator<Item = (String, Holder)>) -> Vec<(String, Holder)> {
    let mut holders: BTreeMap<String, Vec<Holder>> = BTreeMap::new();
    for (name, holder) in holds {
        holders.entry(name).or_default().push(holder);
    }
    let mut found = Vec::new();
    for (name, mut copies) in holders.into_iter().filter(|(_, copies)| copies.len() >= needed) {
        let mut times_left: Vec<_> = copies.iter().filter_map(|holder| holder.remaining).collect();
        // The hold lasts until fewer than `needed` grants remain, so the `needed`-th longest time is the hold's.
        times_left.sort_unstable_by(|a, b| b.cmp(a));
        let token = copies.iter().filter_map(|holder| holder.token).max();
        let since = copies.iter().filter_map(|holder| holder.since).min();
        let Some(mut holder) = copies.pop() else { continue };
        holder.remaining = times_left.get(needed - 1).copied();
        holder.token = token;
        holder.since = since;
        found.push((name, holder));
    }
    found
}

/// Returns the holders by name, and the number of waiters.
async fn holders(quorum: &Arc<Quorum>, lock: &QuorumLock) -> Result<(Vec<(String, Holder)>, Option<usize>)> {
    let is_decided = |values: &[Value], pending: usize| {
        let mut counts: BTreeMap<String, usize> = BTreeMap::new();
        for (name, _) in values.iter().filter_map(|value| parse_view(lock.kind, value)).flat_map(|view| view.holds) {
            *counts.entry(name).or_default() += 1;
        }
        counts.into_values().all(|count| count >= lock.needed || count + pending < lock.needed)
    };
    let values = run_on_all_nodes(quorum, lock, &lock.scripts().inspect, |_| vec!["0".to_owned()], is_decided).await?;
    let (mut holds, mut waiters) = (Vec::new(), None);
    for value in &values {
        let view = parse_view(lock.kind, value).ok_or_else(|| unexpected_reply("an inspection", value))?;
        waiters = waiters.max(view.waiters);
        holds.extend(view.holds);
    }
    let holders = holds_with_quorum(lock.needed.min(values.len()), holds);
    let data_counts_as_lock = quorum.members.iter().any(|member| member.node.spec.foreign_without_expiry);
    if !data_counts_as_lock && holders.iter().any(|(name, _)| is_data(name)) {
        return Err(not_a_lock(&lock.keys[0].lock));
    }
    Ok((holders, waiters))
}

/// Returns the state of a lock.
pub(super) async fn inspect(quorum: &Arc<Quorum>, lock: &QuorumLock, target: &Target) -> Result<Inspection> {
    let (holders, waiters) = holders(quorum, lock).await?;
    let mut inspection = Inspection::default();
    inspection.name = Some(target.name.as_str().to_owned());
    inspection.physical.clone_from(&lock.keys[0].lock);
    inspection.waiters = waiters;
    inspection.holders = holders.into_iter().map(|(_, holder)| holder).collect();
    inspection.token = inspection.holders.iter().filter_map(|holder| holder.token).max();
    Ok(inspection)
}

/// Force-releases the holds in `shown` on all nodes. If `shown` is `None`, force-releases all current holds.
pub(super) async fn force_release(
    quorum: &Arc<Quorum>,
    lock: &QuorumLock,
    shown: Option<&[Holder]>,
) -> Result<Vec<Holder>> {
    let mut holders = holders(quorum, lock).await?.0;
    // Compare only owners, because the nodes may have different tokens for one hold.
    let was_shown = |owner: &str| shown.is_none_or(|shown| shown.iter().any(|holder| holder.owner == owner));
    holders.retain(|(_, holder)| was_shown(&holder.owner));
    if holders.is_empty() {
        return Ok(Vec::new());
    }
    let proposed_token = quorum.median_time().to_string();
    let arguments = |index: usize| {
        let publish = quorum.members[index].node.publish_command().to_owned();
        let names = holders.iter().map(|(name, _)| name.clone());
        [proposed_token.clone(), publish, lock.keys[index].channels.clone()].into_iter().chain(names).collect()
    };
    let values = run_on_all_nodes(quorum, lock, &lock.scripts().force_release, arguments, |_, _| true).await?;
    if let Some(unexpected) = values.iter().find(|value| !matches!(value, Value::Array(_))) {
        return Err(unexpected_reply("a forced release", unexpected));
    }
    // The first nodes to end a hold notify its holder, which may then release the hold on the other nodes. So the
    // replies don't show who ended a hold, and all selected holders are returned.
    Ok(holders.into_iter().map(|(_, holder)| holder).collect())
}
