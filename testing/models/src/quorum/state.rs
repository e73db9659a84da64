//! The state of the nodes, the connections and the clients. All times are ages or remaining times, in ticks.
//!
//! A *ticket* is the number that orders a queue entry. A waiter *yields* when it lets an earlier waiter have the grant
//! that it got from a node.

use std::fmt;
use std::hash::{Hash, Hasher};

use super::{CLIENTS, LEASE, NODES, Plan, Setup};
use crate::explore::fingerprint;
use crate::list::List;

/// The key of the mutex on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Lock {
    /// The index of the client that has the key.
    pub(super) owner: u8,
    /// How long until the key expires.
    pub(super) left: u8,
    /// Used only by `Mutant::OwnTickets`.
    pub(super) ticket: u8,
}

/// An entry in a node's queue. Its `entry_id` is the sequence number of the request that added it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Entry {
    pub(super) ticket: u8,
    pub(super) entry_id: u8,
    /// The ticks until the entry expires.
    pub(super) left: u8,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum RequestKind {
    /// A request for the lock. If `yields` is set, it also offers to yield.
    Ask {
        yields: bool,
    },
    Renew,
    /// A holder's request to create its key on a node that lacks it.
    Fill,
    Release,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Request {
    pub(super) kind: RequestKind,
    /// The request's sequence number.
    pub(super) seq: u8,
    /// The remaining time of the offer to yield, by the node's clock.
    pub(super) offer_ticks_left: u8,
    /// How long ago it was sent.
    pub(super) age: u8,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Reply {
    /// A grant.
    Granted,
    /// A refusal, which identifies the waiter's queue entry.
    Refused { entry_id: u8 },
    /// The reply to a renewal.
    Renewed {
        /// The node still had the client's key.
        has_key: bool,
    },
}

/// A [`Reply`] in flight, with the context that the client needs to interpret it.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Answer {
    pub(super) reply: Reply,
    /// How long ago the request was sent.
    pub(super) age: u8,
    /// The request offered to yield.
    pub(super) yields: bool,
    /// All unanswered offers of the client have expired by the node's clock.
    pub(super) offers_expired: bool,
    /// The node was in quarantine when it replied.
    pub(super) quarantine: bool,
}

/// A notification that the queue entry `entry_id` was granted the lock.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Push {
    pub(super) entry_id: u8,
    /// The node was in quarantine when it sent the push.
    pub(super) quarantine: bool,
}

/// A node's last refusal, which identifies the client's queue entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct LastRefusal {
    pub(super) entry_id: u8,
    /// How long the vote would last if a push granted the lock now.
    pub(super) left: u8,
    /// The node was in quarantine when it refused.
    pub(super) quarantine: bool,
}

/// The connection between a client and a node, and what each knows about the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Link {
    /// The client's entry in the node's queue.
    pub(super) entry: Option<Entry>,
    /// 0 if the client has sent a request in this tick, otherwise 1.
    pub(super) request_age: u8,
    /// The remaining time of the node's vote.
    pub(super) vote: u8,
    /// An offer to yield is in flight.
    pub(super) yielding: bool,
    /// How long the node can still act on an unanswered offer to yield. The field stays `Some` until a reply shows that
    /// the offer has expired.
    pub(super) may_yield_for: Option<u8>,
    pub(super) last_refusal: Option<LastRefusal>,
    /// The node counts toward the hold's quorum.
    pub(super) counted: bool,
    /// Whether the node had the hold in the current renewal round; `None` until it replies.
    pub(super) round: Option<bool>,
    pub(super) outbox: List<Request, 4>,
    /// Requests that were sent on a connection that has since closed. They can still run at any time.
    pub(super) stray: List<Request, 4>,
    pub(super) answers: List<Answer, 2>,
    /// The pushes in flight. Answers can overtake them.
    pub(super) pushes: List<Push, 2>,
}

impl Link {
    fn new() -> Self {
        Self {
            entry: None,
            request_age: 1,
            vote: 0,
            yielding: false,
            may_yield_for: None,
            last_refusal: None,
            counted: false,
            round: None,
            outbox: List::default(),
            stray: List::default(),
            answers: List::default(),
            pushes: List::default(),
        }
    }

    /// Drops the client's state and its incoming messages.
    pub(super) fn forget(&mut self) {
        *self = Self { entry: self.entry, outbox: self.outbox, stray: self.stray, ..Self::new() };
    }

    /// Returns whether the client currently counts this node's vote.
    pub(super) fn votes(&self) -> bool {
        self.vote > 0 && !self.yielding
    }

    /// Returns whether an unanswered offer may still undo a grant.
    pub(super) fn may_yield(&self) -> bool {
        self.may_yield_for.is_some() && !self.yielding
    }

    /// Returns whether the client may send another request. It has at most two in flight per node.
    pub(super) fn has_room(&self) -> bool {
        self.outbox.len() + self.answers.len() < 2
    }

    fn has_nothing_in_flight(&self) -> bool {
        self.outbox.is_empty() && self.stray.is_empty() && self.answers.is_empty() && self.pushes.is_empty()
    }

    /// Visits all request sequence numbers, including those that serve as entry ids.
    fn for_each_seq(&mut self, mut visit: impl FnMut(&mut u8)) {
        for entry in self.entry.iter_mut() {
            visit(&mut entry.entry_id);
        }
        self.last_refusal.iter_mut().for_each(|last_refusal| visit(&mut last_refusal.entry_id));
        self.outbox.iter_mut().chain(self.stray.iter_mut()).for_each(|request| visit(&mut request.seq));
        self.pushes.iter_mut().for_each(|push| visit(&mut push.entry_id));
        for answer in self.answers.iter_mut() {
            if let Reply::Refused { entry_id } = &mut answer.reply {
                visit(entry_id);
            }
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Node {
    pub(super) lock: Option<Lock>,
    /// The remaining quarantine.
    pub(super) quarantine: u8,
    pub(super) down: bool,
    pub(super) links: [Link; CLIENTS],
    /// The name in traces. Comparisons ignore it.
    pub(super) name: char,
}

impl Hash for Node {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.lock, self.quarantine, self.down, self.links).hash(state);
    }
}

impl Node {
    /// Replaces sequence numbers and entry ids by ranks, because only their order matters.
    fn replace_seqs_by_ranks(&mut self) {
        for link in &mut self.links {
            let mut used = 0_u64;
            link.for_each_seq(|number| used |= 1 << *number);
            link.for_each_seq(|number| *number = (used & ((1 << *number) - 1)).count_ones() as u8);
        }
    }

    /// Returns a sequence number above all that the client uses on this node.
    pub(super) fn next_seq(&self, client: usize) -> u8 {
        let mut next = 0;
        self.links[client].clone().for_each_seq(|number| next = next.max(*number + 1));
        next
    }
}

/// One renewal, sent to all nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Round {
    pub(super) age: u8,
    /// A quorum has confirmed the hold.
    pub(super) done: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Phase {
    Idle,
    /// The client is acquiring, with or without waiting.
    Acquiring,
    /// The client believes that it holds the lock for `left` more ticks.
    Holding {
        left: u8,
        round: Option<Round>,
    },
    Done,
    /// The client has crashed. `noticed` means that the nodes have seen its connections close.
    Dead {
        noticed: bool,
    },
}

/// One attempt of one process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Client {
    pub(super) phase: Phase,
    pub(super) plan: Plan,
    pub(super) ticket: u8,
    /// A bit set of the clients that were queued on a quorum before this one began.
    pub(super) queued_earlier: u8,
    /// This client's key was deleted on a node, and afterwards two clients held the lock at once.
    pub(super) overlapped: bool,
    /// Its key was deleted on a node.
    pub(super) key_deleted: bool,
    /// When the key was deleted, all nodes had confirmed the hold in the current renewal round.
    pub(super) was_on_all_nodes: bool,
    /// A node that counted toward the quorum has lost the hold, and no renewal has succeeded since.
    pub(super) lost_counted_node: bool,
}

impl Client {
    pub(super) fn holds(&self) -> bool {
        matches!(self.phase, Phase::Holding { .. })
    }

    pub(super) fn waits(&self) -> bool {
        self.phase == Phase::Acquiring && self.plan == Plan::Wait
    }

    /// Returns whether the nodes still see the client as subscribed.
    pub(super) fn is_subscribed(&self) -> bool {
        !matches!(self.phase, Phase::Dead { noticed: true })
    }
}

/// The number of faults of each kind that may still happen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Faults {
    /// A request or its reply is delayed.
    pub slow: u8,
    /// The pushes that one request causes are delayed.
    pub slow_push: u8,
    /// The pushes that one request causes are lost.
    pub lose_push: u8,
    /// A connection breaks. Messages to the client are lost. Requests in flight may still arrive, even after those sent
    /// on the next connection.
    pub disconnect: u8,
    /// A client crashes.
    pub crash: u8,
    /// A waiter is cancelled.
    pub cancel: u8,
    /// A node is unreachable for any length of time.
    pub down: u8,
    /// A node restarts without its data.
    pub restart: u8,
    /// A node's clock steps ahead, and a client notices before the next request.
    pub step: u8,
    /// A node's clock steps ahead unnoticed.
    pub step_unnoticed: u8,
    /// The mutex key is silently deleted on one node.
    pub vanish: u8,
    /// Clients estimate the nodes' time differently, so a later client gets an earlier ticket.
    pub skew: u8,
}

/// The nodes, the network and the clients at one moment.
#[derive(Debug, Clone, Hash)]
pub struct State {
    pub(super) nodes: [Node; NODES],
    pub(super) clients: List<Client, CLIENTS>,
    /// The number of clients that have started their attempt.
    pub(super) begun: u8,
    /// Keys might stay until they expire, because a message was lost or late, a client crashed or a node restarted.
    pub(super) may_have_leftovers: bool,
    /// How many more faults of each kind may happen.
    pub(super) left: Faults,
    /// How many more faults may happen, across all kinds.
    pub(super) total_faults_left: u8,
}

impl State {
    pub(super) fn new(setup: &Setup) -> Self {
        let node = |name| Node { lock: None, quarantine: 0, down: false, links: [Link::new(); CLIENTS], name };
        let mut clients = List::default();
        for plan in setup.plans {
            clients.push(Client {
                phase: Phase::Idle,
                plan: *plan,
                ticket: 0,
                queued_earlier: 0,
                overlapped: false,
                key_deleted: false,
                was_on_all_nodes: false,
                lost_counted_node: false,
            });
        }
        Self {
            nodes: [node('1'), node('2'), node('3')],
            clients,
            begun: 0,
            may_have_leftovers: false,
            left: setup.faults,
            total_faults_left: setup.max_total_faults,
        }
    }

    /// Returns whether another fault may be injected, given that `left` faults of its kind remain.
    pub(super) fn can_inject(&self, left: u8) -> bool {
        left > 0 && self.total_faults_left > 0
    }

    pub(super) fn client(&mut self, client: usize) -> &mut Client {
        self.clients.get_mut(client).expect("actions only refer to existing clients")
    }

    /// Returns a copy of a client. Use [`Self::client`] to change one.
    pub(super) fn get(&self, client: usize) -> Client {
        self.clients.get(client).expect("actions only refer to existing clients")
    }

    pub(super) fn link(&mut self, node: usize, client: usize) -> &mut Link {
        &mut self.nodes[node].links[client]
    }

    /// Returns how many nodes vote for a client.
    pub(super) fn votes(&self, client: usize) -> usize {
        self.nodes.iter().filter(|node| node.links[client].votes()).count()
    }

    pub(super) fn has_nothing_in_flight(&self) -> bool {
        self.nodes.iter().all(|node| node.links.iter().all(Link::has_nothing_in_flight))
    }

    /// Returns whether no node has a key or a queue entry.
    pub(super) fn is_empty(&self) -> bool {
        self.nodes.iter().all(|node| node.lock.is_none() && node.links.iter().all(|link| link.entry.is_none()))
    }

    /// Normalizes the state, so that states that differ only by a permutation of nodes become equal.
    pub(super) fn make_canonical(&mut self) {
        self.nodes.iter_mut().for_each(Node::replace_seqs_by_ranks);
        self.nodes.sort_by_cached_key(fingerprint);
    }

    /// Advances all clocks by one tick.
    pub(super) fn tick(&mut self) {
        for node in &mut self.nodes {
            node.advance_clock(1);
            node.quarantine = node.quarantine.saturating_sub(1);
            for link in &mut node.links {
                link.vote = link.vote.saturating_sub(1);
                link.request_age = 1;
                if let Some(last_refusal) = &mut link.last_refusal {
                    last_refusal.left -= 1;
                    if last_refusal.left == 0 {
                        link.last_refusal = None;
                    }
                }
                for request in link.outbox.iter_mut().chain(link.stray.iter_mut()) {
                    request.age = (request.age + 1).min(LEASE);
                }
                link.answers.iter_mut().for_each(|answer| answer.age = (answer.age + 1).min(LEASE));
            }
        }
    }
}

impl Node {
    /// Advances the node's clock.
    pub(super) fn advance_clock(&mut self, ticks: u8) {
        self.lock = self.lock.filter(|lock| lock.left > ticks).map(|lock| Lock { left: lock.left - ticks, ..lock });
        for link in &mut self.links {
            link.entry =
                link.entry.filter(|entry| entry.left > ticks).map(|entry| Entry { left: entry.left - ticks, ..entry });
            link.may_yield_for = link.may_yield_for.map(|may_yield_for| may_yield_for.saturating_sub(ticks));
            let requests = link.outbox.iter_mut().chain(link.stray.iter_mut());
            requests.for_each(|request| request.offer_ticks_left = request.offer_ticks_left.saturating_sub(ticks));
        }
    }
}

impl fmt::Debug for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, seq, offer_ticks_left, age } = self;
        match kind {
            RequestKind::Ask { yields } => {
                write!(f, "Ask{seq}{} {age}", if *yields { format!("y{offer_ticks_left}") } else { String::new() })
            }
            _ => write!(f, "{kind:?} {age}"),
        }
    }
}

impl fmt::Debug for Answer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} {}{}", self.reply, self.age, if self.quarantine { " quarantined" } else { "" })
    }
}

impl fmt::Debug for Push {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "granted@{}{}", self.entry_id, if self.quarantine { " quarantined" } else { "" })
    }
}

/// Formats each node, then each client's phase. A node shows its key as `owner ticks_left`, its queue entries as
/// `client@entry_id ticks_left`, its votes, and its messages in flight.
impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = |client: usize| (b'A' + client as u8) as char;
        let mut nodes = self.nodes;
        nodes.sort_by_key(|node| node.name);
        for node in nodes {
            write!(f, "{}: ", node.name)?;
            match node.lock {
                Some(lock) => write!(f, "{} {}", name(lock.owner.into()), lock.left)?,
                None => write!(f, "free")?,
            }
            if node.down {
                write!(f, " DOWN")?;
            }
            if node.quarantine > 0 {
                write!(f, " QUARANTINE {}", node.quarantine)?;
            }
            for (client, link) in node.links.iter().enumerate() {
                if let Some(entry) = link.entry {
                    write!(f, ", {}@{} {}", name(client), entry.entry_id, entry.left)?;
                }
            }
            for (client, link) in node.links.iter().enumerate() {
                let who = name(client);
                if link.vote > 0 {
                    write!(f, "; votes {who} {}{}", link.vote, if link.yielding { " (yielding)" } else { "" })?;
                } else if link.yielding {
                    write!(f, "; {who} yielding")?;
                }
                if let Some(may_yield_for) = link.may_yield_for.filter(|_| !link.yielding) {
                    write!(f, "; {who} may yield {may_yield_for}")?;
                }
                if link.counted {
                    write!(f, "; counted by {who}")?;
                }
                for (sign, list) in [('>', link.outbox), ('~', link.stray)].iter().filter(|(_, list)| !list.is_empty())
                {
                    write!(f, "; {who}{sign}{:?}", list.iter().collect::<Vec<_>>())?;
                }
                if !link.answers.is_empty() {
                    write!(f, "; {who}<{:?}", link.answers.iter().collect::<Vec<_>>())?;
                }
                if !link.pushes.is_empty() {
                    write!(f, "; {who}<{:?}", link.pushes.iter().collect::<Vec<_>>())?;
                }
            }
            write!(f, " | ")?;
        }
        for (index, client) in self.clients.iter().enumerate() {
            match client.phase {
                Phase::Holding { left, .. } => write!(f, " {} HOLDS {left}", name(index))?,
                phase => write!(f, " {} {phase:?}", name(index))?,
            }
        }
        Ok(())
    }
}
