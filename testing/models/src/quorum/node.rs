//! The scripts that a node runs. Each is atomic.
//!
//! A *ticket* is the number that orders a queue entry. A *push* notifies a waiter that it was handed the lock.

use super::state::{Answer, Entry, Lock, Push, Reply, Request, RequestKind, State};
use super::{CLIENTS, INITIAL_LEASE, LEASE, Mutant, Plan, Quorum};
use crate::list::List;

/// Pushes and their recipients.
pub(super) type Pushes = List<(u8, Push), 3>;

/// One run of a script on a node.
struct Script<'a> {
    model: &'a Quorum,
    state: &'a mut State,
    node: usize,
    pushes: Pushes,
}

impl Quorum {
    /// Runs a script. Returns its reply and its pushes.
    pub(super) fn run(
        &self,
        state: &mut State,
        node: usize,
        client: usize,
        request: Request,
    ) -> (Option<Answer>, Pushes) {
        let mut script = Script { model: self, state, node, pushes: List::default() };
        let reply = match request.kind {
            RequestKind::Ask { yields } => {
                Some(script.ask(client, request.seq, yields.then_some(request.offer_ticks_left)))
            }
            RequestKind::Renew => Some(Reply::Renewed { has_key: script.renew(client) }),
            RequestKind::Fill => {
                script.fill(client, request.seq);
                None
            }
            RequestKind::Release => {
                script.release(client);
                None
            }
        };
        let pushes = script.pushes;
        let answer = reply.map(|reply| Answer {
            reply,
            age: request.age,
            yields: request.kind == RequestKind::Ask { yields: true },
            offers_expired: state.nodes[node].links[client].may_yield_for == Some(0),
            quarantine: self.is_quarantined(state, node),
        });
        (answer, pushes)
    }

    fn is_quarantined(&self, state: &State, node: usize) -> bool {
        state.nodes[node].quarantine > 0
    }
}

impl Script<'_> {
    fn has_mutant(&self, mutant: Mutant) -> bool {
        self.model.has_mutant(mutant)
    }

    fn lock(&mut self) -> &mut Option<Lock> {
        &mut self.state.nodes[self.node].lock
    }

    /// Returns the lock's key on this node if `client` owns it.
    fn lock_owned_by(&mut self, client: usize) -> Option<&mut Lock> {
        self.lock().as_mut().filter(|lock| usize::from(lock.owner) == client)
    }

    fn entry(&mut self, client: usize) -> &mut Option<Entry> {
        &mut self.state.link(self.node, client).entry
    }

    /// Returns the first waiter that is still subscribed.
    fn first_waiter(&self) -> Option<(usize, Entry)> {
        (0..self.state.clients.len())
            .filter(|client| self.state.get(*client).is_subscribed())
            .filter_map(|client| Some((client, self.state.nodes[self.node].links[client].entry?)))
            .min_by_key(|(client, entry)| (entry.ticket, *client))
    }

    /// Returns the ticket of a client.
    fn ticket(&mut self, client: usize) -> u8 {
        if !self.has_mutant(Mutant::OwnTickets) {
            return self.state.get(client).ticket;
        }
        let node = &self.state.nodes[self.node];
        let last = (0..CLIENTS).filter_map(|client| node.links[client].entry).map(|entry| entry.ticket).max();
        last.max(node.lock.map(|lock| lock.ticket)).unwrap_or(0) + 1
    }

    fn enqueue(&mut self, client: usize, ticket: u8, entry_id: u8) {
        *self.entry(client) = Some(Entry { ticket, entry_id, left: INITIAL_LEASE });
    }

    /// Hands the lock to the first waiter, if the lock is free.
    fn hand_off(&mut self) {
        if self.lock().is_some() {
            return;
        }
        let Some((client, Entry { ticket, entry_id, .. })) = self.first_waiter() else { return };
        let quarantine =
            self.model.is_quarantined(self.state, self.node) && !self.has_mutant(Mutant::PushHidesQuarantine);
        self.pushes.push((client as u8, Push { entry_id, quarantine }));
        *self.entry(client) = None;
        let ticket = if self.has_mutant(Mutant::OwnTickets) { ticket } else { 0 };
        *self.lock() = Some(Lock { owner: client as u8, left: INITIAL_LEASE, ticket });
    }

    /// Grants the lock to the client, or adds the client to the queue. `yield_offer` is set if the client offers to
    /// pass its grant to an earlier waiter, and is the number of ticks until that offer expires.
    fn ask(&mut self, client: usize, seq: u8, yield_offer: Option<u8>) -> Reply {
        let waits = self.state.get(client).plan == Plan::Wait;
        let granted_lease = if waits { INITIAL_LEASE } else { LEASE };
        if let Some(lock) = self.lock_owned_by(client).copied() {
            let ticket = if self.has_mutant(Mutant::OwnTickets) { lock.ticket } else { self.state.get(client).ticket };
            let has_earlier_waiter = self.first_waiter().is_some_and(|(_, entry)| entry.ticket < ticket);
            let has_valid_offer =
                yield_offer.is_some_and(|offer_ticks_left| offer_ticks_left > 0 || self.has_mutant(Mutant::YieldsLate));
            if !(has_valid_offer && has_earlier_waiter && waits) {
                let shortens = self.has_mutant(Mutant::Shortens);
                let lock = Lock { left: if shortens { granted_lease } else { lock.left.max(granted_lease) }, ..lock };
                *self.lock() = Some(lock);
                *self.entry(client) = None;
                return Reply::Granted;
            }
            *self.lock() = None;
            let ticket = self.ticket(client);
            self.enqueue(client, ticket, seq);
            self.hand_off();
        } else if waits {
            let entry = *self.entry(client);
            let ticket = entry.map_or_else(|| self.ticket(client), |entry| entry.ticket);
            self.enqueue(client, ticket, entry.map_or(seq, |entry| entry.entry_id));
            self.hand_off();
        }
        if self.lock_owned_by(client).is_some() {
            return Reply::Granted;
        }
        if self.lock().is_none() && self.first_waiter().is_none() {
            *self.lock() = Some(Lock { owner: client as u8, left: granted_lease, ticket: 0 });
            *self.entry(client) = None;
            return Reply::Granted;
        }
        Reply::Refused { entry_id: self.entry(client).map_or(0, |entry| entry.entry_id) }
    }

    fn renew(&mut self, client: usize) -> bool {
        if let Some(lock) = self.lock_owned_by(client) {
            lock.left = LEASE;
            return true;
        }
        if self.has_mutant(Mutant::RenewalCreates) && self.lock().is_none() {
            *self.lock() = Some(Lock { owner: client as u8, left: LEASE, ticket: 0 });
            return true;
        }
        false
    }

    /// Creates a holder's missing key. If another client holds or awaits the lock on this node, puts the holder at the
    /// front of the queue instead.
    fn fill(&mut self, client: usize, seq: u8) {
        if self.lock_owned_by(client).is_some() {
            return;
        }
        *self.entry(client) = None;
        if self.lock().is_none() && self.first_waiter().is_none() {
            *self.lock() = Some(Lock { owner: client as u8, left: LEASE, ticket: 0 });
        } else {
            self.enqueue(client, 0, seq);
        }
    }

    fn release(&mut self, client: usize) {
        *self.entry(client) = None;
        if self.lock_owned_by(client).is_some() {
            *self.lock() = None;
        }
        self.hand_off();
    }
}
