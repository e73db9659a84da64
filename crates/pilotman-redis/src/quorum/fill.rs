//! A *fill* copies a hold to a node that lacks it, so that the hold survives the failure of any minority.
//!
//! A filled node doesn't count toward the quorum at once, because another holder may have come and gone before the
//! fill. The node counts once a renewal succeeds both on it and on a quorum of the nodes that already count. The filled
//! node can also replace a counted node that doesn't reply, as long as no counted node has reported the hold gone.

use std::sync::Arc;

use pilotman_core::Result;
use pilotman_core::unstable::logs;
use redis::Value;

use super::hold::{QuorumHold, Round};
use super::lock::{QuorumLock, bit, lease};
use super::nodes::Quorum;
use super::release;
use crate::common::timeout::within;
use crate::node::ScriptCall;
use crate::values::millis;

/// Fills the nodes on which a renewal didn't find the hold.
pub(super) fn start_on_missing_nodes(quorum: &Arc<Quorum>, hold: &Arc<QuorumHold>, round: &Round) {
    for index in round.missing(quorum.members.len()) {
        if !quorum.members[index].node.is_connected() {
            continue;
        }
        let Some(request_number) = hold.begin_fill(round, index) else { continue };
        let task_quorum = quorum.clone();
        let hold = hold.clone();
        quorum.background.run(async move {
            if let Err(error) = fill(&task_quorum, &hold, index, request_number).await {
                logs::debug!(%error, server = task_quorum.members[index].label, "can't fill a node");
            }
            hold.end_fill(index);
            // The fill may have arrived after the release.
            if hold.is_ended() {
                release::in_background(&task_quorum, &hold.attempt, bit(index), true);
            }
        });
    }
}

async fn fill(quorum: &Arc<Quorum>, hold: &QuorumHold, index: usize, request_number: u64) -> Result<()> {
    let attempt = &hold.attempt;
    let lock: &QuorumLock = attempt.spec.prepared();
    let node = &quorum.members[index].node;
    let duration = lease(attempt);
    let work = async {
        // The second try follows a rejoin, if the node lacks its membership record.
        for _ in 0..2 {
            quorum.admit(index).await?;
            if hold.is_ended() {
                return Ok(());
            }
            let prefix = quorum.members[index].record_prefix();
            let token = hold.token().unwrap_or(hold.first_token).to_string();
            let request_number = request_number.to_string();
            let member = lock.hold_id(attempt.id);
            let lease = millis(duration).to_string();
            let entry = lock.entry(index, attempt.id, quorum.process());
            let proposed = quorum.median_time().to_string();
            let arguments = [
                &*prefix,
                &proposed,
                &member,
                quorum.process(),
                &lease,
                node.publish_command(),
                &lock.permits,
                &entry,
                &token,
                &request_number,
            ];
            let keys = lock.keys_for(&quorum.members, index, node.takes_notes());
            let call = ScriptCall::new(&lock.scripts().fill, lock.keys[index].slot, &keys, &arguments);
            let answer = node.call(&call, Some(attempt)).await?;
            let lacks_membership =
                matches!(&answer.value, Value::Array(parts) if parts.first() == Some(&Value::Int(-1)));
            if !lacks_membership {
                break;
            }
            // The node may have been flushed.
            quorum.join(index).await?;
        }
        Ok(())
    };
    within(node, attempt.spec.operation_timeout(), work).await
}
