//! Models how a client enrolls nodes, and lifts their quarantine if none of the nodes has ever been used.
//!
//! To *enroll* a node is to give it a membership record with a quarantine and a nonce. A node loses its nonce once it
//! can vote. The client reads every node's nonce. If all nodes have one, the client *claims* each node: if the node's
//! nonce is unchanged, the client replaces it with its own. The client then lifts the quarantine of each node that
//! still has the client's nonce.

use super::state::{EnrollPhase, Nonce, Progress, Record, State};
use super::{Mutant, Quarantine};

impl Quarantine {
    /// Creates the record of a node that has none.
    fn enroll(&self, state: &mut State, client: usize, node_index: usize) {
        let node = &mut state.nodes[node_index];
        node.check_record(self.setup.lease);
        if node.record.is_some() {
            return;
        }
        let quarantined = !self.has_mutant(Mutant::NoQuarantine);
        node.record = Some(Record {
            nonce: quarantined.then_some(Nonce::By(client as u8)),
            left: if quarantined { self.setup.lease } else { 0 },
            stale: false,
        });
    }

    /// Performs the client's current step on this node.
    pub(super) fn advance(&self, state: &mut State, client: usize, node_index: usize) {
        let own_nonce = Some(Nonce::By(client as u8));
        let has_due_node = |state: &State| state.nodes.iter().any(|node| node.progress[client] == Progress::Due);
        match state.enrolling[client] {
            EnrollPhase::Idle => {}
            EnrollPhase::Asking => {
                self.enroll(state, client, node_index);
                let node = &mut state.nodes[node_index];
                node.progress[client] = Progress::Same;
                if node.record.is_some_and(|record| record.nonce.is_none()) {
                    return state.stop(client);
                }
                if !has_due_node(state) {
                    if self.has_mutant(Mutant::LiftsWithoutClaims) {
                        state.start_phase(client, EnrollPhase::Lifting)
                    } else {
                        state.enrolling[client] = EnrollPhase::Claiming;
                    }
                }
            }
            EnrollPhase::Claiming => {
                let node = &mut state.nodes[node_index];
                node.check_record(self.setup.lease);
                let is_nonce_unchanged =
                    node.progress[client] == Progress::Same || self.has_mutant(Mutant::ClaimsAnyNonce);
                node.progress[client] = Progress::Done;
                if is_nonce_unchanged && node.record.is_some_and(|record| record.nonce.is_some()) {
                    node.set_nonce(own_nonce);
                } else if !self.has_mutant(Mutant::LiftsWithSomeClaims) {
                    return state.start_phase(client, EnrollPhase::Asking);
                }
                if state.nodes.iter().all(|node| node.progress[client] == Progress::Done) {
                    state.start_phase(client, EnrollPhase::Lifting);
                }
            }
            EnrollPhase::Lifting => {
                let lifts_any_nonce =
                    self.has_mutant(Mutant::LiftsAnyNonce) || self.has_mutant(Mutant::LiftsWithoutClaims);
                let node = &mut state.nodes[node_index];
                node.check_record(self.setup.lease);
                node.progress[client] = Progress::Done;
                let can_lift = |record: Record| record.nonce == own_nonce || lifts_any_nonce && record.nonce.is_some();
                if node.record.is_some_and(can_lift) {
                    node.set_nonce(None);
                    node.record.iter_mut().for_each(|record| record.left = 0);
                }
                if !has_due_node(state) {
                    state.stop(client);
                }
            }
        }
    }
}
