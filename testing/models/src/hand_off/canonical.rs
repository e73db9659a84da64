//! Merges equivalent states. Clients are interchangeable, so they are sorted. Fencing tokens and tickets (the numbers
//! that order the queue) are replaced by their ranks. The ranks preserve all that matters: the order of the values, and
//! whether two tickets are consecutive.

use std::hash::{Hash, Hasher};

use super::state::{Id, Message, Phase, State};
use crate::explore::FastHasher;
use crate::list::List;

impl State {
    fn visit_tokens_and_tickets(&mut self, mut on_token: impl FnMut(&mut u8), mut on_ticket: impl FnMut(&mut u8)) {
        on_token(&mut self.counter);
        on_token(&mut self.highest);
        if let Some(lock) = &mut self.lock {
            on_token(&mut lock.token);
        }
        for entry in self.queue.iter_mut() {
            on_ticket(&mut entry.ticket);
        }
        for client in self.clients.iter_mut() {
            match &mut client.phase {
                Phase::Asking { pushes, .. } => {
                    for (ticket_value, token_value) in pushes.granted.iter_mut() {
                        on_ticket(ticket_value);
                        on_token(token_value);
                    }
                }
                Phase::Listening { ticket: ticket_value, .. } => on_ticket(ticket_value),
                Phase::Idle | Phase::Setting { .. } | Phase::Undoing { .. } | Phase::Holding { .. } | Phase::Dead => {}
            }
            for message in client.inbox.iter_mut() {
                match message {
                    Message::Acquired { token: token_value } => on_token(token_value),
                    Message::Enqueued { ticket: ticket_value } => on_ticket(ticket_value),
                    Message::Granted { ticket: ticket_value, token: token_value, .. } => {
                        on_ticket(ticket_value);
                        on_token(token_value);
                    }
                    Message::Set { .. }
                    | Message::Queue { .. }
                    | Message::Undone
                    | Message::Renewed
                    | Message::Gone
                    | Message::Free { .. } => {}
                }
            }
        }
    }

    /// Returns the highest ticket in the state.
    pub(super) fn highest_ticket(&self) -> u8 {
        let mut highest = 0;
        self.clone().visit_tokens_and_tickets(|_| {}, |ticket| highest = highest.max(*ticket));
        highest
    }

    /// Gives all equivalent states the same form.
    pub(super) fn make_canonical(&mut self) {
        self.rank();
        self.sort();
    }

    /// Sorts the clients by their state.
    fn sort(&mut self) {
        let mut hashes: List<(u64, u8), 3> = List::default();
        for (number, client) in self.clients.iter().enumerate() {
            let is_this_client = |id: Id| usize::from(id.client) == number;
            let mut state_hash = FastHasher::default();
            client.hash(&mut state_hash);
            state_hash.write_u8(self.lock.is_some_and(|lock| is_this_client(lock.owner)).into());
            for (position, entry) in self.queue.iter().enumerate().filter(|(_, entry)| is_this_client(entry.id)) {
                (position, entry.id.attempt).hash(&mut state_hash);
            }
            hashes.push((state_hash.finish(), number as u8));
        }
        let in_order = |hashes: &List<(u64, u8), 3>| hashes.iter().zip(hashes.iter().skip(1)).all(|(a, b)| a.0 <= b.0);
        if in_order(&hashes) {
            return;
        }
        let mut order: Vec<_> = hashes.iter().collect();
        order.sort_unstable();
        let (clients, names) = (self.clients, self.names);
        let mut new_index = [0_u8; 3];
        self.clients = List::default();
        for (to, &(_, from)) in order.iter().enumerate() {
            let from = usize::from(from);
            clients.get(from).into_iter().for_each(|client| self.clients.push(client));
            self.names.0[to] = names.0[from];
            new_index[from] = to as u8;
        }
        if let Some(lock) = &mut self.lock {
            lock.owner.client = new_index[usize::from(lock.owner.client)];
        }
        for entry in self.queue.iter_mut() {
            entry.id.client = new_index[usize::from(entry.id.client)];
        }
    }

    /// Replaces tokens and tickets by their ranks.
    fn rank(&mut self) {
        // Bit sets of the values in use.
        let (mut tokens, mut tickets) = (0_u64, 0_u64);
        self.visit_tokens_and_tickets(|token| tokens |= 1 << *token, |ticket| tickets |= 1 << *ticket);
        // Consecutive tickets get consecutive ranks. Where tickets are missing, exactly one rank is skipped.
        let mut ranks = [0_u8; 64];
        let (mut rank, mut previous) = (0, None);
        for ticket in (0..64).filter(|ticket| tickets >> ticket & 1 == 1) {
            rank += if previous == Some(ticket - 1) { 1 } else { 2 };
            previous = Some(ticket);
            ranks[ticket as usize] = rank;
        }
        self.visit_tokens_and_tickets(
            |token| *token = (tokens & ((1 << *token) - 1)).count_ones() as u8,
            |ticket| *ticket = ranks[usize::from(*ticket)],
        );
    }
}
