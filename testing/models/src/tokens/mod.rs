//! Models how a two-of-three quorum agrees on a fencing token, whatever clients propose and whichever nodes they reach.
//!
//! A node gives each grant a token that exceeds the node's earlier tokens and is at least the client's *proposal*, a
//! timestamp sent with the request. The client picks the largest token among its votes. If fewer than a quorum of nodes
//! issued that token, the client first *raises* the other nodes' counters to it. A node raises its counter only while
//! that client holds the lock there. A local hand-off gets its token in the same way.
//!
//! A request arrives at any time or never, and a client can stop waiting for the reply. A key can be released or expire
//! at any time. Deadlines and the queue are left to the `quorum` model. In this model, a node's hand-off to a waiter is
//! like any other grant, except that its proposal can be old. A client that has finished starts again as a new client.
//!
//! If the setup allows no data loss, time is not modelled and any proposal is allowed. Otherwise, time passes in ticks.
//! A node then gives at most one token per tick (in reality, per microsecond), and a proposal is the current tick or a
//! slightly later one. A node without a counter starts from the proposal.
//!
//! Tokens increase as long as no node loses its counter. After a loss, they increase if two conditions hold. Either no
//! proposal is delayed, or the node seeds its counter from its own clock. And the node's downtime exceeds the largest
//! difference between the clocks of clients and nodes. The tests show that both are needed.
//!
//! States that differ only by a permutation of nodes are merged. The number of tokens is bounded.

mod state;

use crate::explore::Model;
pub use state::State;
use state::{Lock, Node, PendingRequest, Phase};

/// How many nodes there are.
pub const NODES: usize = 3;
/// The quorum size.
pub const QUORUM: usize = 2;
/// How many clients there are at a time.
pub const CLIENTS: usize = 2;

/// The initial time. It is not 0, because 0 means "no token".
const START_TIME: u8 = 1;

/// A deliberate defect in the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mutant {
    /// The client takes the largest token without raising any node's counter.
    TakesLargest,
    /// A node's counter is raised even if another client has the lock there.
    RaisesForAnybody,
    /// Nodes keep no counter: the token is simply the client's proposal.
    KeepsNoCounter,
    /// A client becomes a holder although its votes expired during the raise.
    CountsExpiredVotes,
    /// A raise overwrites a larger token.
    RaiseLowers,
    /// A local hand-off takes the largest token without raising any node's counter.
    HandsOffLargest,
}

/// The parameters of a search.
#[derive(Debug, Clone, Copy)]
pub struct Setup {
    /// The total number of tokens that the nodes may give.
    pub tokens: u8,
    /// The largest difference between proposals.
    pub proposal_spread: u8,
    /// The maximum number of data losses, across all nodes.
    pub losses: u8,
    /// The minimum number of ticks between a node's data loss and its next token.
    pub downtime: u8,
    /// How many ticks can pass.
    pub ticks: u8,
    /// Whether a proposal can be stale, as when the release that carries it is delayed and then causes a hand-off.
    pub late: bool,
    /// Whether a node without a counter uses its own clock as a lower bound for tokens.
    pub own_clock: bool,
    /// The defect, if any.
    pub mutant: Option<Mutant>,
}

/// A kind of action.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Act {
    /// Time passes.
    Tick,
    /// A key is released or expires.
    Free,
    /// A node loses its data. It is in quarantine from then on.
    LoseData,
    /// A node's quarantine ends, because all grants from before its data loss have expired.
    EndQuarantine,
    /// A node grants the lock. The field is the client's proposal.
    Grant(u8),
    /// The client repeats a request on a node that has already granted it the lock.
    AskAgain,
    /// The client has a quorum, and picks the largest token.
    Agree,
    /// A node's counter is raised to the chosen token.
    Raise,
    /// A quorum has the token, and the client becomes a holder.
    BecomeHolder,
    /// The client stops raising counters and retries the acquire.
    Retry,
    /// A holder passes the lock on within its process.
    HandOff,
    /// A node issues a new token for a local hand-off. The field is the client's proposal.
    NextToken(u8),
    /// A holder creates its key on a node that has no key for the lock.
    Fill,
    /// A client is done, or has given up. Its keys stay until they are released or expire.
    End,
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
pub struct Tokens {
    setup: Setup,
}

impl Tokens {
    /// Creates the model.
    pub fn new(setup: Setup) -> Self {
        Self { setup }
    }

    fn has_mutant(&self, mutant: Mutant) -> bool {
        self.setup.mutant == Some(mutant)
    }

    fn is_timed(&self) -> bool {
        self.setup.losses > 0
    }

    fn proposals(&self, state: &State) -> impl Iterator<Item = u8> + use<> {
        let stale_proposal = (self.setup.late && state.now > START_TIME).then_some(START_TIME);
        stale_proposal.into_iter().chain(state.now..=state.now + self.setup.proposal_spread)
    }

    fn can_issue(&self, state: &State, node: &Node) -> bool {
        state.tokens > 0 && !(self.is_timed() && node.has_issued)
    }

    fn next_token(&self, state: &mut State, node_index: usize, proposal: u8) -> u8 {
        state.tokens -= 1;
        let now = state.now;
        let node = &mut state.nodes[node_index];
        node.has_issued = self.is_timed();
        let floor = match node.counter {
            _ if self.has_mutant(Mutant::KeepsNoCounter) => 0,
            Some(last) => last + 1,
            None if self.setup.own_clock => now,
            None => 0,
        };
        let token = proposal.max(floor);
        node.counter = Some(token);
        token
    }

    /// Picks the largest token that the client was given, and starts to raise the other nodes' counters to it.
    fn agree(&self, state: &mut State, client: usize) {
        let is_holder = state.clients[client].holds();
        let given = |node: &Node| node.links[client].given;
        let Some(token) = state.nodes.iter().filter_map(given).max() else { return };
        let skips_raise =
            self.has_mutant(Mutant::TakesLargest) || is_holder && self.has_mutant(Mutant::HandsOffLargest);
        for node in &mut state.nodes {
            let link = &mut node.links[client];
            link.raised = link.given.is_some_and(|given| given == token || skips_raise);
            link.pending = match link.given {
                Some(given) if given < token && !skips_raise => PendingRequest::Raise { token, is_awaited: true },
                _ => link.pending.abandoned(),
            };
            link.given = None;
        }
        state.clients[client] = Phase::Agreeing { token, holds: is_holder };
    }

    fn act(&self, state: &mut State, Action { client, node, act }: Action) -> Result<(), String> {
        let (client, node_index) = (usize::from(client), usize::from(node));
        let owner = client as u8;
        match act {
            Act::Tick => state.tick(),
            Act::Free => state.nodes[node_index].free(),
            Act::LoseData => {
                state.losses -= 1;
                let node = &mut state.nodes[node_index];
                (node.lock, node.counter, node.quarantine, node.downtime) = (None, None, true, self.setup.downtime);
            }
            Act::EndQuarantine => state.nodes[node_index].end_quarantine(),
            Act::Grant(proposal) => {
                let token = self.next_token(state, node_index, proposal);
                let node = &mut state.nodes[node_index];
                node.lock = Some(Lock { owner, token });
                if !node.quarantine {
                    let link = &mut node.links[client];
                    (link.valid, link.given) = (true, Some(token));
                }
            }
            Act::AskAgain => {
                let node = &mut state.nodes[node_index];
                let link = &mut node.links[client];
                (link.valid, link.given) = (true, node.lock.map(|lock| lock.token));
            }
            Act::Agree => self.agree(state, client),
            Act::Raise => {
                let (ignores_owner, lowers) =
                    (self.has_mutant(Mutant::RaisesForAnybody), self.has_mutant(Mutant::RaiseLowers));
                let node = &mut state.nodes[node_index];
                if let PendingRequest::Raise { token, is_awaited } =
                    std::mem::replace(&mut node.links[client].pending, PendingRequest::Nothing)
                    && (node.is_held_by(client) || ignores_owner)
                {
                    node.counter = node.counter.max(Some(token));
                    node.lock.iter_mut().filter(|lock| lock.owner == owner).for_each(|lock| {
                        lock.token = if lowers { token } else { lock.token.max(token) };
                    });
                    node.links[client].raised |= is_awaited;
                }
            }
            Act::BecomeHolder => {
                let Phase::Agreeing { token, .. } = state.clients[client] else { return Ok(()) };
                if token <= state.last {
                    return Err(format!("a holder has the token {token}, but the previous holder had {}", state.last));
                }
                state.last = token;
                state.clients[client] = Phase::Holding { token };
                state.nodes.iter_mut().for_each(|node| node.links[client].end_agreement());
            }
            Act::Retry => {
                state.clients[client] = Phase::Acquiring;
                for node in &mut state.nodes {
                    let link = &mut node.links[client];
                    link.end_agreement();
                    link.valid = false;
                }
            }
            Act::HandOff => {
                state.clients[client] = Phase::NextToken;
                state.nodes.iter_mut().map(|node| &mut node.links[client]).for_each(|link| {
                    if link.pending == PendingRequest::Nothing {
                        link.pending = PendingRequest::NextToken;
                    }
                });
            }
            Act::NextToken(proposal) => {
                state.nodes[node_index].links[client].pending = PendingRequest::Nothing;
                if state.nodes[node_index].is_held_by(client) {
                    let token = self.next_token(state, node_index, proposal);
                    let node = &mut state.nodes[node_index];
                    node.lock = Some(Lock { owner, token });
                    // A client with a quorum ignores further replies.
                    node.links[client].given = (state.clients[client] == Phase::NextToken).then_some(token);
                }
            }
            Act::Fill => {
                if let Phase::Holding { token } = state.clients[client] {
                    let node = &mut state.nodes[node_index];
                    node.lock = Some(Lock { owner, token });
                    node.counter = node.counter.max(Some(token));
                    node.links[client].valid = true;
                }
            }
            Act::End => state.end(client),
        }
        Ok(())
    }
}

impl Model for Tokens {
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
        add(self.is_timed() && state.ticks > 0, 0, 0, Act::Tick);
        for (node_index, node) in state.nodes.iter().enumerate() {
            add(node.lock.is_some(), 0, node_index, Act::Free);
            add(state.losses > 0, 0, node_index, Act::LoseData);
            add(node.quarantine, 0, node_index, Act::EndQuarantine);
        }
        for client in 0..CLIENTS {
            let phase = state.clients[client];
            let count = |predicate: fn(&state::Link) -> bool| {
                state.nodes.iter().filter(|node| predicate(&node.links[client])).count()
            };
            let has_key_quorum = count(|link| link.valid) >= QUORUM;
            let has_token_quorum = count(|link| link.given.is_some()) >= QUORUM;
            let has_raised_quorum = count(|link| link.raised) >= QUORUM;
            let is_agreeing = matches!(phase, Phase::Agreeing { .. });
            for (node_index, node) in state.nodes.iter().enumerate() {
                let link = &node.links[client];
                let is_up = node.downtime == 0;
                let is_free = is_up && node.lock.is_none();
                let can_issue = is_up && self.can_issue(state, node);
                for proposal in self.proposals(state) {
                    add(phase == Phase::Acquiring && is_free && can_issue, client, node_index, Act::Grant(proposal));
                    let can_reply =
                        link.pending == PendingRequest::NextToken && (can_issue || !node.is_held_by(client));
                    add(can_reply && is_up, client, node_index, Act::NextToken(proposal));
                }
                let can_ask_again = node.is_held_by(client) && !node.quarantine && !link.valid && is_up;
                add(phase == Phase::Acquiring && can_ask_again, client, node_index, Act::AskAgain);
                add(matches!(link.pending, PendingRequest::Raise { .. }) && is_up, client, node_index, Act::Raise);
                add(matches!(phase, Phase::Holding { .. }) && has_key_quorum && is_free, client, node_index, Act::Fill);
            }
            let needs_token = phase == Phase::Acquiring && has_key_quorum || phase == Phase::NextToken;
            add(needs_token && has_token_quorum, client, 0, Act::Agree);
            add(
                is_agreeing && has_raised_quorum && (has_key_quorum || self.has_mutant(Mutant::CountsExpiredVotes)),
                client,
                0,
                Act::BecomeHolder,
            );
            let can_retry = matches!(phase, Phase::Agreeing { holds: false, .. });
            add(can_retry && !self.is_timed(), client, 0, Act::Retry);
            let can_hand_off = matches!(phase, Phase::Holding { .. }) && has_key_quorum && state.tokens > 0;
            add(can_hand_off && !self.is_timed(), client, 0, Act::HandOff);
            add(
                phase != Phase::Acquiring || state.nodes.iter().any(|node| node.is_held_by(client)),
                client,
                0,
                Act::End,
            );
        }
    }

    fn step(&self, state: &State, action: Action) -> Result<State, String> {
        let mut next = state.clone();
        self.act(&mut next, action)?;
        next.make_canonical();
        Ok(next)
    }

    fn check(&self, _: &State) -> Result<(), String> {
        Ok(())
    }

    fn show(&self, before: &State, Action { client, node, act }: Action, after: Option<&State>) -> String {
        let after = after.map_or_else(|| "(violated)".to_owned(), State::to_string);
        let who = match act {
            Act::Tick | Act::Free | Act::LoseData | Act::EndQuarantine => ' ',
            _ => (b'A' + client) as char,
        };
        format!("{who} {act:?} at {}\n        {after}", before.nodes[usize::from(node)].name)
    }
}
