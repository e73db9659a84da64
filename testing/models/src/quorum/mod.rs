//! Models the mutex hand-off on a two-of-three quorum.
//!
//! Each node queues the waiters by their *ticket*, the time at which each began to wait. When a node hands the lock
//! to a waiter, it notifies that waiter (a *push*).
//!
//! Time passes in global ticks. A client may act at any time or never, so pauses need not be modelled as a separate
//! fault. A request completes at once, unless a fault delays it indefinitely. Later requests on the same connection
//! then wait behind it. Replies arrive in order, and may overtake pushes. A request on a closed connection may run at
//! any time, even after requests on the next connection.
//!
//! A lease lasts 3 ticks, and the initial lease of a hand-off 2. The faults are delayed messages, lost pushes, broken
//! connections, clients that crash, cancel or disagree about the time, and nodes that are down, restart empty or whose
//! clocks jump ahead.
//!
//! A waiter can offer to *yield*: to pass a node's grant to an earlier waiter. The offer expires after [`OFFER_TTL`]
//! ticks of the node's clock. While an offer is unanswered, the waiter doesn't count that node's grants. It counts them
//! again once a reply shows that the offer has expired on the node. Unlike real clients, the model's clients know the
//! node's time exactly, and can have two requests in flight per node.
//!
//! # Guarantees
//!
//! Under the faults of each test, two clients never hold the lock at once. Once faults stop, all waiters are served and
//! the nodes are empty within the test's bound.
//!
//! A waiter that is queued on a quorum is not overtaken by a later one. This is true under any single fault, if waiters
//! refresh their queue entries in every tick. The guarantee does not apply if clock skew gives the later waiter an
//! earlier ticket, or if the earlier waiter lets its entries expire. Even then, every waiter is served: tickets
//! increase with time, so new waiters eventually queue behind the overtaken one.
//!
//! If only two nodes have a hold's key, a clock step or a deleted key on one of them can break the hold before any
//! client notices. A hold that all nodes have renewed survives either fault.
//!
//! The model omits tokens (see `tokens`), the detection of a quarantine (see `quarantine`), and clock drift, for which
//! real clients shorten each lease. A renewal or a release reaches all nodes in one step, unless a fault delays it on
//! one node.
//!
//! Clients with the same [`Plan`] are interchangeable, so the model starts them in a fixed order. States that differ
//! only by a permutation of nodes are merged.

mod client;
mod fair;
mod node;
mod state;

use std::cell::RefCell;
use std::collections::HashMap;

use crate::explore::{FingerprintHasher, Model};
use state::Phase;
pub use state::{Faults, State};

/// How many nodes there are.
pub const NODES: usize = 3;
/// The quorum size.
pub const QUORUM: usize = 2;
/// How many clients there are at most.
pub const CLIENTS: usize = 3;
/// How long a lease lasts, in ticks.
pub const LEASE: u8 = 3;
/// The shorter lease that a waiter gets, which applies until its first renewal. A queue entry also lasts this long
/// after its waiter's last request.
pub const INITIAL_LEASE: u8 = 2;

/// How long a yield offer stays valid after it is sent, by the node's clock.
pub const OFFER_TTL: u8 = 2;

/// How a client acquires.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Plan {
    /// Waits until it has the lock.
    Wait,
    /// Takes the lock if it is free.
    Try,
}

/// A deliberate defect in the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mutant {
    /// A renewal recreates a missing key, and counts that node toward its quorum.
    RenewalCreates,
    /// The holder restores a missing key on a node, and counts that node toward the renewal that found the key missing.
    CountsFilled,
    /// A node that lost its data votes at once.
    NoQuarantine,
    /// A vote is kept while an offer to yield is in flight.
    VotesWhileYielding,
    /// A waiter accepts a push that was meant for one of its previous queue entries.
    AcceptsStalePush,
    /// The lease of a pushed vote is measured from the push's arrival.
    FromArrival,
    /// Waiters don't yield.
    NoYield,
    /// Each node assigns its own tickets.
    OwnTickets,
    /// A waiter assumes a full lease, although the key expires after the shorter initial lease.
    WholeLease,
    /// Yield offers never expire.
    YieldsLate,
    /// A node's grant counts although an unanswered offer could still make the node pass it to another waiter.
    IgnoresOffer,
    /// A holder forgets the offers that it made as a waiter.
    ForgetsOffer,
    /// A waiter's late request shortens a renewed lease.
    Shortens,
    /// Pushes don't say whether the node is in quarantine.
    PushHidesQuarantine,
}

/// The parameters of a search.
#[derive(Debug, Clone, Copy)]
pub struct Setup {
    /// The plan of each client.
    pub plans: &'static [Plan],
    /// How many faults of each kind there can be.
    pub faults: Faults,
    /// The maximum number of faults of all kinds combined.
    pub max_total_faults: u8,
    /// Whether waiters ask every node in every tick.
    pub refresh_every_tick: bool,
    /// Whether to check that no later waiter overtakes one that is queued on a quorum.
    pub ordered: bool,
    /// The number of ticks within which all waiters must be served and the nodes must be empty, once faults stop.
    pub bound: u8,
    /// The defect, if any.
    pub mutant: Option<Mutant>,
}

/// A kind of action.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Act {
    /// Time passes.
    Tick,
    /// A client begins an attempt.
    Begin {
        /// Its ticket is earlier than that of the previous client.
        skewed: bool,
    },
    /// A client requests the lock from a node.
    Ask {
        /// The request offers to yield this node's grant to an earlier waiter.
        yields: bool,
    },
    /// A non-waiting attempt fails.
    GiveUp,
    /// A waiter gives up.
    Cancel,
    /// A holder renews.
    Renew,
    /// A holder releases.
    Release,
    /// A node runs the client's oldest delayed request.
    Serve,
    /// A node runs a request from a closed connection.
    ServeStray,
    /// A client reads a late reply.
    ReceiveAnswer,
    /// A client reads a late push.
    ReceivePush,
    /// A connection breaks.
    Break,
    /// A client crashes.
    Crash {
        /// The nodes notice it at once.
        noticed: bool,
    },
    /// A node cannot be reached.
    Down,
    /// A node is reachable again.
    Up,
    /// A node restarts without its data.
    Restart,
    /// A node's clock steps ahead.
    Step {
        /// The size of the step, in ticks.
        by: u8,
        /// The step is noticed before the next request, so the node goes into quarantine.
        noticed: bool,
    },
    /// The key of the mutex is deleted on a node.
    Vanish,
}

/// Which message of an action is delayed or lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// No message is delayed.
    Prompt,
    /// The request is delayed.
    SlowRequest,
    /// The reply is delayed.
    SlowAnswer,
    /// The pushes to other clients are delayed.
    SlowPush,
    /// The pushes to other clients are lost.
    LosePush,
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
    /// Which message is delayed or lost.
    pub mode: Mode,
}

/// The model.
#[derive(Debug)]
pub struct Quorum {
    setup: Setup,
    recovery_cache: RefCell<HashMap<u64, fair::RecoveryTicks, FingerprintHasher>>,
    slowest: RefCell<fair::RecoveryTicks>,
}

impl Quorum {
    /// Creates the model.
    pub fn new(setup: Setup) -> Self {
        Self { setup, recovery_cache: RefCell::default(), slowest: RefCell::default() }
    }

    fn has_mutant(&self, mutant: Mutant) -> bool {
        self.setup.mutant == Some(mutant)
    }

    /// Returns two worst cases, in fault-free ticks: the time to serve all waiters, and the time to empty the nodes.
    pub fn slowest(&self) -> (u8, u8) {
        let slowest = self.slowest.borrow();
        (slowest.served, slowest.quiet)
    }

    fn all_waiters_refreshed(&self, state: &State) -> bool {
        let has_refreshed = |(number, client): (usize, state::Client)| {
            let is_refreshed = |node: &state::Node| {
                node.down || node.links[number].request_age == 0 || !node.links[number].outbox.is_empty()
            };
            client.phase != Phase::Acquiring || state.nodes.iter().all(is_refreshed)
        };
        state.clients.iter().enumerate().all(has_refreshed)
    }
}

impl Model for Quorum {
    type State = State;
    type Action = Action;

    fn start(&self) -> State {
        let mut state = State::new(&self.setup);
        state.make_canonical();
        state
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let mut add = |when: bool, node: usize, act: Act| {
            if when {
                actions.push(Action { client: 0, node: node as u8, act, mode: Mode::Prompt });
            }
        };
        add(!self.setup.refresh_every_tick || self.all_waiters_refreshed(state), 0, Act::Tick);
        let faults_left = state.left;
        for (node_index, node) in state.nodes.iter().enumerate() {
            add(!node.down && state.can_inject(faults_left.down), node_index, Act::Down);
            add(node.down, node_index, Act::Up);
            add(state.can_inject(faults_left.restart), node_index, Act::Restart);
            for by in 1..=2 {
                add(state.can_inject(faults_left.step), node_index, Act::Step { by, noticed: true });
                add(state.can_inject(faults_left.step_unnoticed), node_index, Act::Step { by, noticed: false });
            }
            add(node.lock.is_some() && state.can_inject(faults_left.vanish), node_index, Act::Vanish);
        }
        for client in 0..self.setup.plans.len() {
            self.possible_actions(state, client, &mut |action| actions.push(action));
        }
    }

    fn step(&self, state: &State, action: Action) -> Result<State, String> {
        let mut next = state.clone();
        self.act(&mut next, action)?;
        next.make_canonical();
        Ok(next)
    }

    fn check(&self, state: &State) -> Result<(), String> {
        let all_inactive = state.clients.iter().all(|client| matches!(client.phase, Phase::Idle | Phase::Done));
        if !state.may_have_leftovers && all_inactive && state.has_nothing_in_flight() && !state.is_empty() {
            return Err("all clients are idle, but something is left on a node".to_owned());
        }
        self.check_liveness(state)
    }

    fn show(&self, before: &State, action: Action, after: Option<&State>) -> String {
        let after = after.map_or_else(|| "(violated)".to_owned(), State::to_string);
        let Action { client, node, act, mode } = action;
        let who = (b'A' + client) as char;
        let mode = if mode == Mode::Prompt { String::new() } else { format!(" {mode:?}") };
        format!("{who} {act:?} at {}{mode}\n        {after}", before.nodes[usize::from(node)].name)
    }
}
