//! Models single attempts that split the votes of a quorum, as when several machines start one scheduled job.
//!
//! A *round* asks each node once. After a split vote, a client releases its grants and starts another round. It fails
//! with "no quorum" after its last round. Any request or reply may be delayed, so pauses need not be modelled. A silent
//! node, down or hung, never answers.
//!
//! # Guarantees
//!
//! - At most one client holds the lock.
//! - If the lock is free, not all clients skip: one of them wins, or gets an error.
//! - If the lock has a holder, all clients skip, even if the holder's quorum includes silent nodes.
//!
//! The model omits time. The winner keeps the lock, and only the grants of an earlier holder are old. Waiters and
//! quarantines are in `quorum`.

use crate::explore::Model;

const MAX_CLIENTS: usize = 3;
/// The owner of a hold that is older than all attempts.
const HOLDER: usize = MAX_CLIENTS;

/// A deliberate defect in the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mutant {
    /// A silent node counts as the rival's vote.
    CountsSilenceForRival,
    /// A client skips if a quorum refuses it, whichever rivals the refusals name.
    CountsAnyRefusal,
    /// An old grant is no evidence of a holder.
    IgnoresAge,
    /// The next round starts before the releases are confirmed.
    OvertakesRelease,
}

/// The model, with the parameters of a search.
#[derive(Debug, Clone, Copy)]
pub struct Split {
    /// The number of clients, at most three.
    pub clients: usize,
    /// The number of nodes that answer.
    pub live: usize,
    /// The number of nodes that never answer.
    pub silent: usize,
    /// The number of live nodes on which an earlier holder has the lock.
    pub held: usize,
    /// The number of rounds after which a client fails.
    pub rounds: u8,
    /// The defect, if any.
    pub mutant: Option<Mutant>,
}

/// A client's exchange with one node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Link {
    #[default]
    Idle,
    /// A request is in flight. A late one is from an earlier round.
    Request { is_late: bool },
    /// The reply is in flight, and names the client that has the node's grant.
    Reply { owner: usize, is_late: bool },
    /// The client has read the reply.
    Vote { owner: usize },
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Node {
    owner: Option<usize>,
    links: [Link; MAX_CLIENTS],
    /// Whether a release of each client is in flight.
    is_releasing: [bool; MAX_CLIENTS],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Phase {
    /// The client is before a round, and has made this many.
    Paused(u8),
    Asking(u8),
    Won,
    Skipped,
    Failed,
}

/// The live nodes and the clients at one moment.
#[derive(Debug, Clone, Hash)]
pub struct State {
    nodes: Vec<Node>,
    clients: Vec<Phase>,
}

/// A step of a client. A number is the index of a node.
#[derive(Debug, Clone, Copy)]
pub enum Act {
    /// The client starts a round.
    Ask,
    /// The node runs the client's request.
    Serve(usize),
    /// The node runs the client's release.
    Release(usize),
    /// The client reads the node's reply.
    Receive(usize),
    /// The client stops waiting for the other nodes, because the votes are split.
    EndRound,
}

impl State {
    /// Returns the owners that the client's votes name.
    fn votes(&self, client: usize) -> impl Iterator<Item = usize> {
        self.nodes.iter().filter_map(move |node| match node.links[client] {
            Link::Vote { owner } => Some(owner),
            _ => None,
        })
    }

    fn votes_for(&self, client: usize, owner: usize) -> usize {
        self.votes(client).filter(|named| *named == owner).count()
    }

    /// Ends a round without a win, and releases the client's grants.
    fn give_up(&mut self, client: usize, next: Phase) {
        self.clients[client] = next;
        let is_final = !matches!(next, Phase::Paused(_));
        for node in &mut self.nodes {
            node.links[client] = match node.links[client] {
                Link::Request { .. } => Link::Request { is_late: true },
                Link::Reply { owner, .. } if !is_final => Link::Reply { owner, is_late: true },
                Link::Reply { owner, .. } | Link::Vote { owner } => {
                    node.is_releasing[client] |= owner == client;
                    Link::Idle
                }
                Link::Idle => Link::Idle,
            };
        }
    }
}

impl Split {
    fn needed(&self) -> usize {
        (self.live + self.silent) / 2 + 1
    }

    fn has_mutant(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    /// Returns the most votes that the client has seen for one rival.
    fn rival_votes(state: &State, client: usize) -> usize {
        (0..=HOLDER).filter(|rival| *rival != client).map(|rival| state.votes_for(client, rival)).max().unwrap_or(0)
    }

    /// Returns the phase after a round with split votes.
    fn after_split(&self, state: &State, client: usize, rounds: u8) -> Phase {
        let nodes = self.live + self.silent;
        let (answered, old) = (state.votes(client).count(), state.votes_for(client, HOLDER));
        let is_taken = match self.mutant {
            Some(Mutant::CountsSilenceForRival) => Self::rival_votes(state, client) + nodes - answered >= self.needed(),
            Some(Mutant::CountsAnyRefusal) => answered - state.votes_for(client, client) >= self.needed(),
            Some(Mutant::IgnoresAge) => false,
            _ => old > 0 && answered - old < self.needed(),
        };
        match () {
            () if is_taken => Phase::Skipped,
            () if rounds == self.rounds => Phase::Failed,
            () => Phase::Paused(rounds),
        }
    }
}

impl Model for Split {
    type State = State;
    type Action = (usize, Act);

    fn start(&self) -> State {
        let node = |index| Node { owner: (index < self.held).then_some(HOLDER), ..Node::default() };
        State { nodes: (0..self.live).map(node).collect(), clients: vec![Phase::Paused(0); self.clients] }
    }

    fn actions(&self, state: &State, actions: &mut Vec<Self::Action>) {
        for (client, phase) in state.clients.iter().enumerate() {
            let mut add = |when: bool, act| actions.extend(when.then_some((client, act)));
            let is_asking = matches!(phase, Phase::Asking(_));
            let is_releasing = state.nodes.iter().any(|node| node.is_releasing[client]);
            let may_ask = !is_releasing || self.has_mutant(Mutant::OvertakesRelease);
            add(matches!(phase, Phase::Paused(_)) && may_ask, Act::Ask);
            add(is_asking && state.votes(client).count() >= self.needed(), Act::EndRound);
            for (index, node) in state.nodes.iter().enumerate() {
                add(matches!(node.links[client], Link::Request { .. }), Act::Serve(index));
                add(node.is_releasing[client], Act::Release(index));
                add(is_asking && matches!(node.links[client], Link::Reply { .. }), Act::Receive(index));
            }
        }
    }

    fn step(&self, state: &State, (client, act): Self::Action) -> Result<State, String> {
        let mut next = state.clone();
        match (act, state.clients[client]) {
            (Act::Ask, Phase::Paused(rounds)) => {
                next.clients[client] = Phase::Asking(rounds + 1);
                for link in next.nodes.iter_mut().map(|node| &mut node.links[client]) {
                    if *link == Link::Idle {
                        *link = Link::Request { is_late: false };
                    }
                }
            }
            (Act::Serve(index), phase) => {
                let node = &mut next.nodes[index];
                let is_late = node.links[client] == Link::Request { is_late: true };
                let owner = *node.owner.get_or_insert(client);
                node.links[client] = Link::Reply { owner, is_late };
                if matches!(phase, Phase::Skipped | Phase::Failed) {
                    next.give_up(client, phase);
                }
            }
            (Act::Release(index), _) => {
                let node = &mut next.nodes[index];
                node.is_releasing[client] = false;
                node.owner.take_if(|owner| *owner == client);
            }
            (Act::Receive(index), _) => {
                let link = &mut next.nodes[index].links[client];
                *link = match *link {
                    // A late refusal doesn't count, so the client asks again.
                    Link::Reply { owner, is_late } if owner == client || !is_late => Link::Vote { owner },
                    _ => Link::Request { is_late: false },
                };
                if next.votes_for(client, client) >= self.needed() {
                    next.clients[client] = Phase::Won;
                } else if Self::rival_votes(&next, client) >= self.needed() {
                    next.give_up(client, Phase::Skipped);
                }
            }
            (Act::EndRound, Phase::Asking(rounds)) => next.give_up(client, self.after_split(state, client, rounds)),
            (act, phase) => return Err(format!("{act:?} is impossible in the phase {phase:?}")),
        }
        // The nodes are interchangeable.
        next.nodes.sort_unstable();
        Ok(next)
    }

    fn check(&self, state: &State) -> Result<(), String> {
        let count = |phase| state.clients.iter().filter(|other| **other == phase).count();
        let has_holder = self.held > 0;
        let violation = match () {
            () if count(Phase::Won) + usize::from(has_holder) > 1 => "2 clients hold the lock",
            () if !has_holder && count(Phase::Skipped) == self.clients => "all clients skipped a free lock",
            () if has_holder && count(Phase::Failed) > 0 => "a held lock gave an error",
            () => return Ok(()),
        };
        Err(violation.to_owned())
    }

    fn show(&self, _: &State, (client, act): Self::Action, after: Option<&State>) -> String {
        let summary = |state: &State| {
            format!("{:?}, owners {:?}", state.clients, state.nodes.iter().map(|node| node.owner).collect::<Vec<_>>())
        };
        format!("client {client} {act:?}: {}", after.map(summary).unwrap_or_default())
    }
}
