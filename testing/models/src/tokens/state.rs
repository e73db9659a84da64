//! The state of the nodes and the clients in the token model.
//!
//! Each node gives a client a token of its own. The client then *agrees* on one token with a quorum: it picks the
//! largest, and *raises* the other nodes' counters to it.

use std::fmt;
use std::hash::{Hash, Hasher};

use super::{CLIENTS, NODES, START_TIME, Setup};
use crate::explore::fingerprint;

/// The `owner` value for a key whose client has finished.
const NOBODY: u8 = CLIENTS as u8;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Lock {
    pub(super) owner: u8,
    pub(super) token: u8,
}

/// A request in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum PendingRequest {
    Nothing,
    Raise {
        token: u8,
        /// The client waits for the reply.
        is_awaited: bool,
    },
    /// A request for a new token, for a local hand-off.
    NextToken,
}

impl PendingRequest {
    /// Returns the same request with its reply no longer awaited.
    pub(super) fn abandoned(self) -> Self {
        match self {
            Self::Raise { token, .. } => Self::Raise { token, is_awaited: false },
            other => other,
        }
    }
}

/// A client's view of a node, and its request in flight to that node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Link {
    /// The client believes that it holds the lock's key on this node.
    pub(super) valid: bool,
    /// The token that the node gave.
    pub(super) given: Option<u8>,
    /// The node's counter has reached the chosen token.
    pub(super) raised: bool,
    pub(super) pending: PendingRequest,
}

impl Link {
    const NEW: Self = Self { valid: false, given: None, raised: false, pending: PendingRequest::Nothing };

    /// Clears the state that was used to agree on a token.
    pub(super) fn end_agreement(&mut self) {
        (self.given, self.raised, self.pending) = (None, false, self.pending.abandoned());
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Phase {
    Acquiring,
    Agreeing {
        token: u8,
        /// The client already holds the lock: the token is for a local hand-off.
        holds: bool,
    },
    Holding {
        token: u8,
    },
    /// The holder collects new tokens from the nodes, for a local hand-off.
    NextToken,
}

impl Phase {
    pub(super) fn holds(self) -> bool {
        matches!(self, Self::Agreeing { holds: true, .. } | Self::Holding { .. } | Self::NextToken)
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Node {
    pub(super) lock: Option<Lock>,
    /// The last token that this node issued.
    pub(super) counter: Option<u8>,
    /// The node has issued a token in this tick.
    pub(super) has_issued: bool,
    /// Whether the node is in quarantine.
    pub(super) quarantine: bool,
    /// The remaining downtime.
    pub(super) downtime: u8,
    pub(super) links: [Link; CLIENTS],
    /// The name in traces. Comparisons ignore it.
    pub(super) name: char,
}

impl Hash for Node {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.lock, self.counter, self.has_issued, self.quarantine, self.downtime, self.links).hash(state);
    }
}

impl Node {
    pub(super) fn is_held_by(&self, client: usize) -> bool {
        self.lock.is_some_and(|lock| usize::from(lock.owner) == client)
    }

    /// Removes the key and its votes. A vote never outlasts its key, because all clocks run at the same rate.
    pub(super) fn free(&mut self) {
        if let Some(lock) = self.lock.take()
            && let Some(link) = self.links.get_mut(usize::from(lock.owner))
        {
            link.valid = false;
            link.given = None;
        }
    }

    pub(super) fn end_quarantine(&mut self) {
        self.quarantine = false;
        for client in 0..CLIENTS {
            if !self.is_held_by(client) {
                (self.links[client].valid, self.links[client].given) = (false, None);
            }
        }
    }
}

/// The nodes and the clients at one moment.
#[derive(Debug, Clone, Hash)]
pub struct State {
    pub(super) nodes: [Node; NODES],
    pub(super) clients: [Phase; CLIENTS],
    /// The token of the last holder.
    pub(super) last: u8,
    pub(super) now: u8,
    /// How many more tokens the nodes can give.
    pub(super) tokens: u8,
    /// How many more times a node can lose its data.
    pub(super) losses: u8,
    /// How many more ticks can pass.
    pub(super) ticks: u8,
}

impl State {
    pub(super) fn new(setup: &Setup) -> Self {
        let node = |name| Node {
            lock: None,
            counter: None,
            has_issued: false,
            quarantine: false,
            downtime: 0,
            links: [Link::NEW; CLIENTS],
            name,
        };
        Self {
            nodes: [node('1'), node('2'), node('3')],
            clients: [Phase::Acquiring; CLIENTS],
            last: 0,
            now: START_TIME,
            tokens: setup.tokens,
            losses: setup.losses,
            ticks: setup.ticks,
        }
    }

    pub(super) fn tick(&mut self) {
        self.ticks -= 1;
        self.now += 1;
        for node in &mut self.nodes {
            (node.has_issued, node.downtime) = (false, node.downtime.saturating_sub(1));
        }
    }

    /// Resets the client to `Acquiring`. Its keys stay on the nodes, owned by [`NOBODY`].
    pub(super) fn end(&mut self, client: usize) {
        self.clients[client] = Phase::Acquiring;
        for node in &mut self.nodes {
            node.links[client] = Link::NEW;
            node.lock.iter_mut().filter(|lock| usize::from(lock.owner) == client).for_each(|lock| lock.owner = NOBODY);
        }
    }

    /// Merges states that differ only by a permutation of nodes.
    pub(super) fn make_canonical(&mut self) {
        self.nodes.sort_by_cached_key(fingerprint);
    }
}

/// Formats each node (its key as `owner.token`, its counter, each client's view of it), then the clients and the time.
/// The owner `left` marks a key that a finished client left behind.
impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = |client: usize| (b'A' + client as u8) as char;
        let mut nodes = self.nodes;
        nodes.sort_by_key(|node| node.name);
        for node in nodes {
            write!(f, "{}: ", node.name)?;
            match node.lock {
                Some(Lock { owner: NOBODY, token }) => write!(f, "left.{token}")?,
                Some(lock) => write!(f, "{}.{}", name(lock.owner.into()), lock.token)?,
                None => write!(f, "free")?,
            }
            match node.counter {
                Some(last) => write!(f, ", last {last}")?,
                None => write!(f, ", no counter")?,
            }
            if node.quarantine {
                write!(f, " QUARANTINE")?;
            }
            if node.downtime > 0 {
                write!(f, " AWAY {}", node.downtime)?;
            }
            for (client, link) in node.links.iter().enumerate().filter(|(_, link)| **link != Link::NEW) {
                write!(f, "; {}", name(client))?;
                for (word, is_set) in [("valid", link.valid), ("raised", link.raised)] {
                    write!(f, "{}", if is_set { format!(" {word}") } else { String::new() })?;
                }
                if let Some(given) = link.given {
                    write!(f, " given {given}")?;
                }
                if link.pending != PendingRequest::Nothing {
                    write!(f, " {:?}", link.pending)?;
                }
            }
            write!(f, " | ")?;
        }
        for (client, phase) in self.clients.iter().enumerate() {
            write!(f, " {} {phase:?}", name(client))?;
        }
        write!(f, ", time {}", self.now)
    }
}
