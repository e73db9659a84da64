//! How nodes join a quorum, and when a client may lift their quarantine. The model has three nodes, either all unused
//! or all used.
//!
//! *Entering* clients add nodes without a record to the set, in quarantine and with a nonce. If no node has ever voted,
//! they claim all nodes and then lift all quarantines. *Locking* clients acquire on the nodes in any order, renew and
//! release. Both act at any time or never, so delays need no fault of their own. Replies are immediate, because a late
//! reply equals a slow client.
//!
//! A known limit: if all nodes lose their data before any of them votes again, they look unused.
//!
//! Time passes in global ticks. Holds have a bare majority, because the model has no filling. It also omits queues (see
//! `quorum`), tokens, and the clients' own quarantine timers, which only add caution. A replaced nonce never returns,
//! so the model only tracks whether a nonce has changed.

mod entering;
mod state;

use crate::explore::Model;
use state::Entering;
pub use state::State;

/// How many nodes there are.
pub const NODES: usize = 3;
/// How many of them are a quorum.
pub const Q: usize = 2;
/// How many clients there are at most of each sort.
pub const CLIENTS: usize = 2;

/// A deliberate defect in the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mutant {
    /// Nodes are entered without a quarantine.
    NoQuarantine,
    /// A client that has seen that no node was ever used opens all of them.
    LiftsWithoutClaims,
    /// A claim replaces any nonce.
    ClaimsAnyNonce,
    /// The quarantine of a node is lifted whatever nonce is there.
    LiftsAnyNonce,
    /// Claims need not all succeed.
    LiftsWithSomeClaims,
    /// A nonce stays when the quarantine has ended by itself, after which the node can be used.
    NonceOutlivesQuarantine,
    /// Votes count even if they were requested before a quorum was known to be open.
    VotesBeforeOpened,
    /// A node that restarts from saved data is not quarantined.
    TrustsRestart,
}

/// The parameters of a search.
#[derive(Debug, Clone, Copy)]
pub struct Setup {
    /// Whether the nodes are in use already.
    pub used: bool,
    /// How many clients enter nodes.
    pub entering: usize,
    /// How long a lease and a quarantine last, in ticks.
    pub lease: u8,
    /// How often a node can lose its data.
    pub losses: u8,
    /// How often a node can restart with its record but without the lock.
    pub restarts: u8,
    /// Whether these faults only happen while no node is quarantined.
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
    /// An entering client has found a node that belonged to no set, and begins.
    Enter,
    /// The client performs its current step on this node.
    GoOn,
    /// The client gives up or has finished.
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

    fn is(&self, mutant: Mutant) -> bool {
        self.setup.mutant == Some(mutant)
    }

    /// Applies an action without reordering the nodes.
    fn act(&self, state: &mut State, Action { client, node, act }: Action) {
        let (client, at) = (usize::from(client), usize::from(node));
        match act {
            Act::Tick => state.tick(self.is(Mutant::NonceOutlivesQuarantine)),
            Act::Lose => {
                state.losses -= 1;
                let node = &mut state.nodes[at];
                (node.record, node.lock) = (None, None);
                node.changed();
            }
            Act::Restart => {
                state.restarts -= 1;
                let node = &mut state.nodes[at];
                node.lock = None;
                node.record.iter_mut().for_each(|record| record.stale = !self.is(Mutant::TrustsRestart));
            }
            Act::Enter => state.turn(client, Entering::Asking),
            Act::GoOn => self.go_on(state, client, at),
            Act::Stop => state.stop(client),
            Act::Ask => {
                let opened = state.opened[client] || self.is(Mutant::VotesBeforeOpened);
                let node = &mut state.nodes[at];
                node.lock = Some(state::Lock { owner: client as u8, left: self.setup.lease });
                node.votes[client] = if opened { self.setup.lease } else { 0 };
                node.found_open[client] = true;
                state.learn(client);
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
        let mut add = |when: bool, client: usize, node: usize, act: Act| {
            if when {
                actions.push(Action { client: client as u8, node: node as u8, act });
            }
        };
        add(true, 0, 0, Act::Tick);
        let open = |node: &state::Node| node.record.is_some_and(|record| record.left == 0 && !record.stale);
        let may_fail = !self.setup.one_by_one || state.nodes.iter().all(open);
        for (at, node) in state.nodes.iter().enumerate() {
            add(may_fail && state.losses > 0 && node.record.is_some(), 0, at, Act::Lose);
            add(may_fail && state.restarts > 0 && node.record.is_some(), 0, at, Act::Restart);
            for client in 0..CLIENTS {
                let entering = state.entering[client];
                add(entering.is_due(node.seen[client]), client, at, Act::GoOn);
                let says = node.record.is_some_and(|record| !record.stale && record.left == 0);
                add(says && node.lock.is_none_or(|lock| usize::from(lock.owner) == client), client, at, Act::Ask);
            }
        }
        let unused = |node: &state::Node| node.record.is_none_or(|record| record.stale || record.nonce.is_some());
        let any = state.nodes.iter().any(unused);
        for client in 0..CLIENTS {
            let may = any && client < self.setup.entering;
            add(may && state.entering[client] == Entering::Idle, client, 0, Act::Enter);
            add(state.entering[client] != Entering::Idle, client, 0, Act::Stop);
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
            Act::Enter | Act::GoOn | Act::Stop => (b'X' + client) as char,
            Act::Ask => (b'A' + client) as char,
        };
        format!("{who} {act:?} at {}\n        {after}", before.nodes[usize::from(node)].name)
    }
}
