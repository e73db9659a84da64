//! Renews a new hold early if some nodes lack it. This *follow-up* renewal *fills* those nodes: it copies the hold to
//! them.

use std::sync::Arc;

use pilotman_core::backend::Renewal;
use pilotman_core::clock::Time;

use super::background::BATCH_DELAY;
use super::hold::{NewHold, QuorumHold};
use super::lock::{NodeSet, bit};
use super::nodes::Quorum;
use super::renew;

/// The maximum number of follow-up rounds. A node needs two: one to fill it, and one to confirm that it has the hold.
/// After the last round, regular renewals fill any remaining nodes.
const MAX_ROUNDS: u8 = 3;

/// Schedules a follow-up, which only runs if the hold still exists after [`BATCH_DELAY`].
pub(super) fn schedule(quorum: &Arc<Quorum>, hold: &Arc<QuorumHold>, since: Time) {
    schedule_all(quorum, [NewHold { hold: Arc::downgrade(hold), since, rounds: 0 }]);
}

fn schedule_all(quorum: &Arc<Quorum>, holds: impl IntoIterator<Item = NewHold>) {
    let is_first = {
        let mut new_holds = quorum.new_holds();
        let was_empty = new_holds.is_empty();
        new_holds.extend(holds);
        was_empty && !new_holds.is_empty()
    };
    if is_first {
        let task_quorum = quorum.clone();
        quorum.background.run(async move { while start_due_follow_ups(&task_quorum).await {} });
    }
}

/// Sleeps for [`BATCH_DELAY`], then starts the follow-ups that are due. Returns whether any remain scheduled.
async fn start_due_follow_ups(quorum: &Arc<Quorum>) -> bool {
    tokio::time::sleep(BATCH_DELAY).await;
    let now = quorum.now();
    let mut new_holds = quorum.new_holds();
    let due: Vec<_> = new_holds.extract_if(.., |new| now.since(new.since) >= BATCH_DELAY).collect();
    let has_more = !new_holds.is_empty();
    drop(new_holds);
    let add_if_connected =
        |all: NodeSet, index: usize| if quorum.members[index].node.is_connected() { all | bit(index) } else { all };
    let connected = (0..quorum.members.len()).fold(0, add_if_connected);
    let due = due.into_iter().filter_map(|new| Some((new.hold.upgrade()?, new.rounds)));
    let due: Vec<_> = due.filter(|(hold, _)| !hold.is_complete(connected)).collect();
    if !due.is_empty() {
        let task_quorum = quorum.clone();
        // Use a separate task, so that a hung node doesn't delay the follow-ups of later holds.
        quorum.background.run(async move { fill_all(&task_quorum, due, connected).await });
    }
    has_more
}

async fn fill_all(quorum: &Arc<Quorum>, due: Vec<(Arc<QuorumHold>, u8)>, connected: NodeSet) {
    let holds: Vec<_> = due.iter().map(|(hold, _)| hold.clone()).collect();
    for (hold, renewed) in holds.iter().zip(renew::renew(quorum, &holds).await) {
        if matches!(renewed, Ok(Renewal::Gone(_))) {
            hold.report_loss();
        }
    }
    let now = quorum.now();
    let unfinished = due.into_iter().filter(|(hold, rounds)| rounds + 1 < MAX_ROUNDS && !hold.is_complete(connected));
    schedule_all(
        quorum,
        unfinished.map(|(hold, rounds)| NewHold { hold: Arc::downgrade(&hold), since: now, rounds: rounds + 1 }),
    );
}
