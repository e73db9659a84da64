//! How nodes join a quorum, and when a client may lift their quarantine. The model has three nodes. At the start,
//! either all of them are new (*unused*) or all of them have voted before (*used*).
//!
//! *Enrolling* clients create a membership record, with a quarantine and a nonce, on each node that lacks one. If no
//! node has ever voted, they *claim* each node by replacing its nonce with their own, and then lift all quarantines.
//! *Locking* clients request the lock from the nodes in any order, renew it and release it. Clients of both kinds can
//! act at any time or never, so delays need not be modelled as a separate fault. Replies are immediate, because a late
//! reply is equivalent to a slow client.
//!
//! A known limit: if all nodes lose their data before any of them votes again, they look unused.
//!
//! Time passes in global ticks. The model's renewals don't restore the lock's key on nodes that lack it, so a hold can
//! stay on just a bare majority of nodes. The model also omits queues (see the `quorum` model), tokens, and the
//! clients' own quarantine timers. Those timers can only make a client count fewer votes. A replaced nonce is never
//! used again, so the model only tracks whether a nonce has changed.

mod enrolling;
mod state;

use crate::explore::Model;
use state::EnrollPhase;
pub use state::State;

/// How many nodes there are.
pub const NODES: usize = 3;
/// The quorum size.
pub const QUORUM: usize = 2;
/// The maximum number of clients of each kind (enrolling and locking).
pub const CLIENTS: usize = 2;

/// A deliberate defect in the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mutant {
    /// Nodes are enrolled without a quarantine.
    NoQuarantine,
    /// A client that finds all nodes unused lifts their quarantine without claiming them first.
    LiftsWithoutClaims,
    /// A claim replaces the node's nonce even if it has changed since the client read it.
    ClaimsAnyNonce,
    /// A node's quarantine is lifted even if the node no longer has the client's nonce.
    LiftsAnyNonce,
    /// A client lifts the quarantines although some of its claims failed.
    LiftsWithSomeClaims,
    /// A node keeps its nonce after its quarantine expires, so it still looks unused after voting.
    NonceOutlivesQuarantine,
    /// A client counts votes that it requested before it had seen a quorum of nodes out of quarantine.
    CountsEarlyVotes,
    /// A node that restarts from saved data is not quarantined.
    TrustsRestart,
}

/// The parameters of a search.
#[derive(Debug, Clone, Copy)]
pub struct Setup {
    /// Whether all nodes have voted before the search starts.
    pub used: bool,
    /// The number of enrolling clients.
    pub enrolling: usize,
    /// How long a lease and a quarantine last, in ticks.
    pub lease: u8,
    /// How many times a node can lose its data.
    pub losses: u8,
    /// How many times a node can restart with its record but without the lock.
    pub restarts: u8,
    /// Whether data losses and restarts only happen while no node is quarantined.
    pub one_by_one: bool,
    /// The defect, if any.
    pub mutant: Option<Mutant>,
}

/// A kind of action.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Act {
    /// Time passes.
    Tick,
    /// A node loses its data.
    Lose,
    /// A node restarts with its record but without the lock.
    Restart,
    /// A client starts enrolling, because some node's record is missing, predates a restart, or still has a nonce.
    Enroll,
    /// An enrolling client performs its current step on this node.
    Advance,
    /// An enrolling client stops, whether or not it has finished.
    Stop,
    /// A locking client asks this node for the lock.
    Ask,
}

/// An action of a client on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Action {
    /// The number of the client.
    pub client: u8,
    /// The number of the node.
    pub node: u8,
    /// The kind of action.
    pub act: Act,
}

/// The model.
#[derive(Debug)]
pub struct Quarantine {
    setup: Setup,
}

impl Quarantine {
    /// Creates the model.
    pub fn new(setup: Setup) -> Self {
        Self { setup }
    }

    fn has_mutant(&self, mutant: Mutant) -> bool {
        self.setup.mutant == Some(mutant)
    }

    /// Applies an action without making the state canonical.
    fn act(&self, state: &mut State, Action { client, node, act }: Action) {
        let (client, node_index) = (usize::from(client), usize::from(node));
        match act {
            Act::Tick => state.tick(self.has_mutant(Mutant::NonceOutlivesQuarantine)),
            Act::Lose => {
                state.losses -= 1;
                let node = &mut state.nodes[node_index];
                (node.record, node.lock) = (None, None);
                node.mark_nonce_changed();
            }
            Act::Restart => {
                state.restarts -= 1;
                let node = &mut state.nodes[node_index];
                node.lock = None;
                node.record.iter_mut().for_each(|record| record.stale = !self.has_mutant(Mutant::TrustsRestart));
            }
            Act::Enroll => state.start_phase(client, EnrollPhase::Asking),
            Act::Advance => self.advance(state, client, node_index),
            Act::Stop => state.stop(client),
            Act::Ask => {
                let has_seen_quorum = state.has_seen_quorum[client] || self.has_mutant(Mutant::CountsEarlyVotes);
                let node = &mut state.nodes[node_index];
                node.lock = Some(state::Lock { owner: client as u8, left: self.setup.lease });
                node.votes[client] = if has_seen_quorum { self.setup.lease } else { 0 };
                node.seen_unquarantined[client] = true;
                state.update_has_seen_quorum(client);
            }
        }
    }
}

impl Model for Quarantine {
    type State = State;
    type Action = Action;

    fn start(&self) -> State {
        State::new(&self.setup)
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let mut add = |is_possible: bool, client: usize, node: usize, act: Act| {
            if is_possible {
                actions.push(Action { client: client as u8, node: node as u8, act });
            }
        };
        add(true, 0, 0, Act::Tick);
        let is_out_of_quarantine =
            |node: &state::Node| node.record.is_some_and(|record| record.left == 0 && !record.stale);
        let may_fail = !self.setup.one_by_one || state.nodes.iter().all(is_out_of_quarantine);
        for (node_index, node) in state.nodes.iter().enumerate() {
            add(may_fail && state.losses > 0 && node.record.is_some(), 0, node_index, Act::Lose);
            add(may_fail && state.restarts > 0 && node.record.is_some(), 0, node_index, Act::Restart);
            for client in 0..CLIENTS {
                let enrolling = state.enrolling[client];
                add(enrolling.is_due(node.progress[client]), client, node_index, Act::Advance);
                let can_vote = node.record.is_some_and(|record| !record.stale && record.left == 0);
                add(
                    can_vote && node.lock.is_none_or(|lock| usize::from(lock.owner) == client),
                    client,
                    node_index,
                    Act::Ask,
                );
            }
        }
        let needs_enrolling =
            |node: &state::Node| node.record.is_none_or(|record| record.stale || record.nonce.is_some());
        let any_needs_enrolling = state.nodes.iter().any(needs_enrolling);
        for (client, phase) in state.enrolling.iter().enumerate() {
            let may_enroll = any_needs_enrolling && client < self.setup.enrolling;
            add(may_enroll && *phase == EnrollPhase::Idle, client, 0, Act::Enroll);
            add(*phase != EnrollPhase::Idle, client, 0, Act::Stop);
        }
    }

    fn step(&self, state: &State, action: Action) -> Result<State, String> {
        let mut next = state.clone();
        self.act(&mut next, action);
        next.make_canonical();
        Ok(next)
    }

    fn check(&self, state: &State) -> Result<(), String> {
        match (0..CLIENTS).filter(|client| state.holds(*client)).count() {
            0 | 1 => Ok(()),
            holders => Err(format!("{holders} clients hold the lock at the same time")),
        }
    }

    fn show(&self, before: &State, Action { client, node, act }: Action, after: Option<&State>) -> String {
        let after = after.map_or_else(|| "(violated)".to_owned(), State::to_string);
        let who = match act {
            Act::Tick | Act::Lose | Act::Restart => ' ',
            Act::Enroll | Act::Advance | Act::Stop => (b'X' + client) as char,
            Act::Ask => (b'A' + client) as char,
        };
        format!("{who} {act:?} at {}\n        {after}", before.nodes[usize::from(node)].name)
    }
}
