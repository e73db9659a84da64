//! Inspects, lists and force-releases locks on a quorum.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::try_join_all;
use futures_util::stream::FuturesUnordered;
use pilotman_core::backend::{Holder, Inspection};
use pilotman_core::{Error, Name, Result, Target, Vote};
use redis::Value;

use super::lock::{QuorumLock, text};
use super::member::Member;
use super::nodes::{Quorum, no_quorum};
use crate::common::foreign::{refuse_data, refuse_deletion};
use crate::common::holders::{mutex_holder, shared_holder};
use crate::common::kind::{HolderKind, Kind};
use crate::common::listing::{distinct, held_locks};
use crate::common::prune::BATCH_SIZE;
use crate::common::timeout::with_admin_timeout;
use crate::doctor::Record;
use crate::failure::unexpected_reply;
use crate::keys::Keys;
use crate::node::{Answer, Node};
use crate::options::RedisNode;
use crate::push::QUORUM_ID_PREFIX;
use crate::scripts::Script;
use crate::values::number;

/// How long to wait for another reply once the outcome is certain.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(100);

/// One node's holds, by name, its number of waiters, and its membership record.
struct NodeView {
    holds: Vec<(String, Holder)>,
    waiters: Option<usize>,
    record: Record,
}

/// Runs a script on all nodes. Returns their parsed replies, or an error with the votes if no majority replied.
/// Once a majority has replied, `is_decided` is called with the replies so far. It returns whether the outcome is
/// certain.
async fn run_on_all_nodes<T>(
    quorum: &Arc<Quorum>,
    lock: &QuorumLock,
    script: &Script,
    arguments: impl Fn(usize) -> Vec<String>,
    parse: impl Fn(&Node, &Answer) -> Result<T>,
    is_decided: impl Fn(&[T]) -> bool,
) -> Result<Vec<T>> {
    let needs_confirmation = !std::ptr::eq(script, &lock.scripts().inspect);
    let answers = (0..quorum.members.len()).map(|index| {
        let arguments = arguments(index);
        async move {
            let node = &quorum.members[index].node;
            let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
            let work = async {
                // The holder may take notes even if this client doesn't.
                let keys = lock.keys_for(&quorum.members, index, true);
                let answer = node.run(script, lock.keys[index].slot, &keys, &arguments).await?;
                if needs_confirmation {
                    node.confirm(&answer.live).await?;
                }
                Ok(answer)
            };
            (index, with_admin_timeout(node, work).await)
        }
    });
    let mut pending: FuturesUnordered<_> = answers.collect();
    let mut votes = vec![Vote::Open; pending.len()];
    let mut values = Vec::new();
    loop {
        let next = if values.len() >= quorum.majority() && is_decided(&values) {
            tokio::time::timeout(STRAGGLER_TIMEOUT, pending.next()).await.unwrap_or_default()
        } else {
            pending.next().await
        };
        let Some((index, answer)) = next else { break };
        votes[index] = match answer {
            Ok(answer) => {
                values.push(parse(&quorum.members[index].node, &answer)?);
                Vote::Granted
            }
            Err(error) => Vote::Failed(error),
        };
    }
    if values.len() >= quorum.majority() { Ok(values) } else { Err(no_quorum(quorum.votes(quorum.majority(), votes))) }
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

fn parse_view(kind: Kind, node: &Node, answer: &Answer) -> Option<NodeView> {
    let Value::Array(parts) = &answer.value else { return None };
    let [Value::Array(holds), waiters, record, now] = &parts[..] else { return None };
    let run_id = Some(answer.live.run_id.clone()).filter(|run_id| !run_id.is_empty());
    Some(NodeView {
        holds: holds.iter().map(|hold| parse_hold(kind, hold)).collect::<Option<_>>()?,
        waiters: usize::try_from(number(waiters)?).ok(),
        record: Record::new(
            node,
            text(record).unwrap_or_default().to_owned(),
            Duration::from_millis(number(now)?),
            run_id,
        ),
    })
}

/// Returns the copies of each hold that the replies don't rule out. A node rules a hold out only if it has answered,
/// and can't have lost that hold.
fn possible_holds<'a>(lock: &QuorumLock, views: &'a [NodeView]) -> BTreeMap<&'a str, Vec<&'a Holder>> {
    let mut holds: BTreeMap<&str, Vec<&Holder>> = BTreeMap::new();
    for (name, holder) in views.iter().flat_map(|view| &view.holds) {
        holds.entry(name).or_default().push(holder);
    }
    // Nodes that were never used have lost nothing.
    let were_used = views.iter().any(|view| view.record.was_used());
    let trusted = || views.iter().filter(|view| !were_used || !view.record.may_have_lost_locks());
    // A mutex has no second holder.
    let is_settled = lock.kind == Kind::Mutex && holds.values().any(|copies| copies.len() >= lock.needed);
    holds.retain(|name, copies| {
        let denials = trusted().filter(|view| view.holds.iter().all(|(other, _)| other != name)).count();
        copies.len() >= lock.needed || !is_settled && lock.keys.len() - denials >= lock.needed
    });
    holds
}

/// Merges the copies of a hold into one with their agreed token and earliest start.
fn merge(needed: usize, copies: &[&Holder]) -> Option<Holder> {
    let mut holder = (*copies.last()?).clone();
    let mut times_left: Vec<_> = copies.iter().filter_map(|holder| holder.remaining).collect();
    // The hold lasts until fewer than `needed` grants remain, so the `needed`-th longest time is the hold's.
    times_left.sort_unstable_by(|a, b| b.cmp(a));
    holder.remaining = times_left.get(needed.min(copies.len()) - 1).copied();
    // Until the holder corrects it, a node that didn't vote can have another token than the holder and a quorum.
    let tokens = || copies.iter().filter_map(|holder| holder.token);
    holder.token = tokens().max_by_key(|token| (tokens().filter(|other| other == token).count() >= needed, *token));
    holder.since = copies.iter().filter_map(|holder| holder.since).min();
    Some(holder)
}

/// Returns the holders by name, and the number of waiters.
async fn holders(quorum: &Arc<Quorum>, lock: &QuorumLock) -> Result<(Vec<(String, Holder)>, Option<usize>)> {
    let parse = |node: &Node, answer: &Answer| {
        parse_view(lock.kind, node, answer).ok_or_else(|| unexpected_reply("an inspection", &answer.value))
    };
    let is_decided =
        |views: &[NodeView]| possible_holds(lock, views).values().all(|copies| copies.len() >= lock.needed);
    let arguments = |_| vec!["0".to_owned()];
    let views = run_on_all_nodes(quorum, lock, &lock.scripts().inspect, arguments, parse, is_decided).await?;
    let waiters = views.iter().filter_map(|view| view.waiters).max();
    let holders: Vec<_> = possible_holds(lock, &views)
        .into_iter()
        .filter_map(|(name, copies)| Some((name.to_owned(), merge(lock.needed, &copies)?)))
        .collect();
    Ok((holders, waiters))
}

/// Applies a rule of [`crate::common::foreign`] to each holder. The options of one node are enough to pass.
fn check_foreign(
    quorum: &Quorum,
    lock: &QuorumLock,
    target: &Target,
    holders: &[(String, Holder)],
    rule: fn(&RedisNode, &Name, &str, HolderKind) -> Result<()>,
) -> Result<()> {
    holders.iter().try_for_each(|(shown, _)| {
        let on_node = |(member, keys): (&Arc<Member>, &Arc<Keys>)| {
            rule(&member.node.spec, &target.name, &keys.lock, HolderKind::of_shown(shown))
        };
        quorum.members.iter().zip(&lock.keys).map(on_node).reduce(Result::or).unwrap_or(Ok(()))
    })
}

/// Returns the state of a lock.
pub(super) async fn inspect(quorum: &Arc<Quorum>, lock: &QuorumLock, target: &Target) -> Result<Inspection> {
    let (holders, waiters) = holders(quorum, lock).await?;
    check_foreign(quorum, lock, target, &holders, refuse_data)?;
    Ok(inspection(lock, target, holders, waiters))
}

/// Lists all held locks. A hold is on a majority of the nodes, so any other majority has a copy of it.
pub(super) async fn list(quorum: &Arc<Quorum>) -> Result<Vec<Inspection>> {
    if quorum.members.iter().any(|member| member.node.spec.is_clustered()) {
        return Err(Error::unsupported("the locks of a quorum that includes a Redis Cluster can't be listed")
            .with_advice("ask for each lock by its name"));
    }
    let (on_nodes, _) = quorum.scan_majority(|node| held_locks(node, QUORUM_ID_PREFIX)).await?;
    let mut found = Vec::new();
    for targets in distinct(on_nodes.concat()).chunks(BATCH_SIZE) {
        let inspections = targets.iter().map(|target| async move {
            let lock = QuorumLock::new(&quorum.members, target)?;
            let (holders, waiters) = holders(quorum, &lock).await?;
            let is_ours = |name: &str| lock.kind != Kind::Mutex || name.starts_with(QUORUM_ID_PREFIX);
            let is_held = holders.iter().any(|(name, _)| is_ours(name));
            Ok::<_, Error>(is_held.then(|| inspection(&lock, target, holders, waiters)))
        });
        found.extend(try_join_all(inspections).await?.into_iter().flatten());
    }
    Ok(found)
}

fn inspection(
    lock: &QuorumLock,
    target: &Target,
    holders: Vec<(String, Holder)>,
    waiters: Option<usize>,
) -> Inspection {
    let mut inspection = Inspection::default();
    inspection.name = Some(target.name.as_str().to_owned());
    inspection.physical.clone_from(&lock.keys[0].lock);
    inspection.waiters = waiters;
    inspection.holders = holders.into_iter().map(|(_, holder)| holder).collect();
    inspection.token = inspection.holders.iter().filter_map(|holder| holder.token).max();
    inspection
}

/// Force-releases the holds in `shown` on all nodes. If `shown` is `None`, force-releases all current holds.
pub(super) async fn force_release(
    quorum: &Arc<Quorum>,
    lock: &QuorumLock,
    target: &Target,
    shown: Option<&[Holder]>,
) -> Result<Vec<Holder>> {
    let mut holders = holders(quorum, lock).await?.0;
    check_foreign(quorum, lock, target, &holders, refuse_deletion)?;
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
    let parse = |_: &Node, answer: &Answer| match &answer.value {
        Value::Array(_) => Ok(()),
        other => Err(unexpected_reply("a forced release", other)),
    };
    run_on_all_nodes(quorum, lock, &lock.scripts().force_release, arguments, parse, |_| true).await?;
    // The first nodes to end a hold notify its holder, which may then release the hold on the other nodes. So the
    // replies don't show who ended a hold, and all selected holders are returned.
    Ok(holders.into_iter().map(|(_, holder)| holder).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_copy_does_not_change_the_token() {
        let copy = |token| {
            let mut holder = Holder::default();
            holder.token = Some(token);
            holder
        };
        assert_eq!(merge(2, &[&copy(9), &copy(5), &copy(5)]).unwrap().token, Some(5));
        assert_eq!(merge(2, &[&copy(9), &copy(5)]).unwrap().token, Some(9));
    }
}
