//! Models the clients and their connections to the server, following the engine and `waiting.rs` in `pilotman-redis`.
//!
//! A *push* is a notification from the server that a waiter was handed the lock, or that the lock is free.

use super::state::{Act, Action, Client, Message, PendingPushes, Phase, Request, RequestKind, State};
use super::{HandOff, INITIAL_LEASE, LEASE, Mutant, RENEWAL_THRESHOLD, server};
use crate::list::List;

impl Client {
    pub(super) fn holds(&self) -> bool {
        matches!(self.phase, Phase::Holding { .. })
    }

    pub(super) fn waits(&self) -> bool {
        !matches!(self.phase, Phase::Idle | Phase::Holding { .. } | Phase::Dead)
    }

    /// Returns whether an awaited reply may be in flight.
    fn awaits_reply(&self) -> bool {
        self.outbox.iter().any(|request| request.awaited) || self.inbox.iter().any(|message| !message.is_push())
    }

    fn send(&mut self, kind: RequestKind) {
        self.connect();
        self.outbox.push(Request { kind, attempt: self.attempt, awaited: true });
    }

    fn connect(&mut self) {
        if !self.connected {
            self.connected = true;
            self.half_open = false;
        }
    }

    /// Stops waiting for replies.
    fn forget_request(&mut self) {
        self.outbox.iter_mut().for_each(|request| request.awaited = false);
        self.inbox.retain(Message::is_push);
    }

    /// Ends the attempt, and sends a release or an abandon request as soon as there is a connection.
    fn end(&mut self, kind: RequestKind) {
        self.phase = Phase::Idle;
        self.forget_request();
        self.inbox = List::default();
        let release = Request { kind, attempt: self.attempt, awaited: false };
        if self.connected {
            self.outbox.push(release);
        } else {
            self.unsent_releases.push(release);
        }
    }

    fn drop_connection(&mut self) {
        self.forget_request();
        for request in self.outbox.iter() {
            self.stray.push(request);
        }
        self.outbox = List::default();
        self.inbox = List::default();
        self.connected = false;
        self.half_open = true;
    }

    /// Breaks the connection, and prepares the client to retry. Only a mutant sets `repeats_undo`.
    fn disconnect(&mut self, repeats_undo: bool) {
        // A release in flight may be lost with the connection, so the client sends it again.
        for request in
            self.outbox.iter().filter(|request| matches!(request.kind, RequestKind::Release | RequestKind::Abandon))
        {
            self.unsent_releases.push(request);
        }
        self.drop_connection();
        match &mut self.phase {
            // Give up the attempt: the undo already sent may still arrive, and would end any later hold under this id.
            Phase::Undoing { is_sent: true } if !repeats_undo => self.end(RequestKind::Abandon),
            Phase::Setting { .. } | Phase::Undoing { .. } => self.phase = Phase::Undoing { is_sent: false },
            Phase::Listening { .. } => {
                self.phase = Phase::Asking { request_age: None, pushes: PendingPushes::default() }
            }
            Phase::Asking { request_age, .. } => *request_age = None,
            Phase::Holding { renewing, .. } => *renewing = None,
            Phase::Idle | Phase::Dead => {}
        }
    }

    fn tick(&mut self) {
        match &mut self.phase {
            Phase::Asking { request_age: Some(request_age), .. } => *request_age = (*request_age + 1).min(LEASE),
            Phase::Listening { request_age, .. } | Phase::Setting { request_age, .. } => {
                *request_age = (*request_age + 1).min(LEASE)
            }
            Phase::Holding { left, renewing } => {
                *left -= 1;
                if let Some(request_age) = renewing {
                    *request_age = (*request_age + 1).min(LEASE);
                }
                if *left == 0 {
                    self.end(RequestKind::Release);
                }
            }
            Phase::Idle | Phase::Undoing { .. } | Phase::Asking { request_age: None, .. } | Phase::Dead => {}
        }
    }
}

impl HandOff {
    /// Lists the possible actions of a client.
    pub(super) fn possible_actions(&self, state: &State, client_index: usize, offer: &mut dyn FnMut(Act)) {
        let Some(client) = state.clients.get(client_index) else { return };
        let mut offer_if = |is_possible: bool, candidate: Act| {
            if is_possible {
                offer(candidate);
            }
        };
        offer_if(!client.outbox.is_empty(), Act::Serve);
        offer_if(!client.stray.is_empty(), Act::ServeStray);
        offer_if(!client.inbox.is_empty(), Act::Receive);
        offer_if(!client.unsent_releases.is_empty(), Act::SendPendingReleases);
        offer_if(client.half_open, Act::DetectDisconnect);
        let faults_left = state.left;
        match client.phase {
            Phase::Idle => offer_if(client.attempts_left > 0, Act::Begin),
            Phase::Asking { request_age: None, .. } | Phase::Undoing { is_sent: false } => offer_if(true, Act::Ask),
            Phase::Setting { .. } | Phase::Undoing { is_sent: true } => offer_if(!client.awaits_reply(), Act::GiveUp),
            Phase::Asking { request_age: Some(request_age), .. } => {
                offer_if(
                    !client.awaits_reply() || request_age > 0 && state.can_inject(faults_left.give_up),
                    Act::GiveUp,
                );
            }
            Phase::Listening { request_age, .. } => {
                offer_if(request_age > 0 && !self.has_mutant(Mutant::NoTimer), Act::Ask)
            }
            Phase::Holding { left, renewing } => {
                offer_if(true, Act::Release);
                offer_if(renewing.is_none() && left <= RENEWAL_THRESHOLD, Act::Renew);
                offer_if(renewing.is_some() && !client.awaits_reply(), Act::GiveUp);
            }
            Phase::Dead => return,
        }
        let has_push = client.inbox.iter().any(Message::is_push);
        let has_reply = client.inbox.iter().any(|message| !message.is_push());
        let busy = client.phase != Phase::Idle || !client.has_nothing_in_flight();
        offer_if(client.waits() && state.can_inject(faults_left.cancel), Act::Cancel);
        offer_if(client.connected && busy && state.can_inject(faults_left.disconnect), Act::Break);
        offer_if(has_push && state.can_inject(faults_left.lose_push), Act::LosePush);
        offer_if(has_reply && state.can_inject(faults_left.lose_reply), Act::LoseReply);
        offer_if(busy && state.can_inject(faults_left.crash), Act::Crash);
    }

    /// Applies an action.
    pub(super) fn act(&self, state: &mut State, Action { client: client_index, act }: Action) -> Result<(), String> {
        let client_index = usize::from(client_index);
        self.count_fault(state, client_index, act);
        let client = state.client(client_index);
        match act {
            Act::Tick => {
                server::tick(state);
                state.clients.iter_mut().for_each(Client::tick);
            }
            Act::StepBack => server::step_back(state),
            Act::Begin => {
                client.attempts_left -= 1;
                client.attempt += 1;
                if client.needs_token {
                    client.phase = Phase::Asking { request_age: Some(0), pushes: PendingPushes::default() };
                    client.send(RequestKind::Acquire);
                } else {
                    client.phase = Phase::Setting { request_age: 0, succeeded: None };
                    client.send(RequestKind::Set);
                    client.send(RequestKind::CheckQueue);
                }
            }
            Act::Ask if matches!(client.phase, Phase::Undoing { .. }) => {
                client.phase = Phase::Undoing { is_sent: true };
                client.send(RequestKind::Undo);
            }
            Act::Ask => {
                let pushes = match client.phase {
                    Phase::Asking { pushes, .. } => pushes,
                    _ => PendingPushes::default(),
                };
                client.phase = Phase::Asking { request_age: Some(0), pushes };
                client.send(RequestKind::Acquire);
            }
            Act::Serve => {
                if let Some(request) = client.outbox.remove(0) {
                    self.run(state, client_index, request);
                }
            }
            Act::ServeStray => {
                if let Some(request) = client.stray.remove(0) {
                    state.had_stray_acquire |= matches!(request.kind, RequestKind::Acquire | RequestKind::Set);
                    self.run(state, client_index, request);
                }
            }
            Act::Receive => {
                if let Some(message) = client.inbox.remove(0) {
                    return self.receive(state, client_index, message);
                }
            }
            Act::GiveUp => {
                client.forget_request();
                match &mut client.phase {
                    Phase::Asking { request_age, .. } => *request_age = None,
                    Phase::Holding { renewing, .. } => *renewing = None,
                    Phase::Setting { .. } | Phase::Undoing { .. } => client.end(RequestKind::Abandon),
                    _ => {}
                }
            }
            Act::Cancel => client.end(RequestKind::Abandon),
            Act::Renew => {
                if let Phase::Holding { renewing, .. } = &mut client.phase {
                    *renewing = Some(0);
                }
                client.send(RequestKind::Renew);
            }
            Act::Release => client.end(RequestKind::Release),
            Act::SendPendingReleases => {
                client.connect();
                if let Some(release) = client.unsent_releases.remove(0) {
                    client.outbox.push(release);
                }
            }
            Act::Break => client.disconnect(self.has_mutant(Mutant::ContinuesAfterRepeatedUndo)),
            Act::DetectDisconnect => client.half_open = false,
            Act::LosePush => lose_first_message(client, true),
            Act::LoseReply => lose_first_message(client, false),
            Act::Crash => {
                if client.connected {
                    client.drop_connection();
                }
                client.unsent_releases = List::default();
                client.phase = Phase::Dead;
            }
        }
        Ok(())
    }

    fn count_fault(&self, state: &mut State, client_index: usize, act: Act) {
        let reply_in_flight = state.clients.get(client_index).is_some_and(|client| client.awaits_reply());
        let faults_left = match act {
            Act::Break => &mut state.left.disconnect,
            Act::LosePush => &mut state.left.lose_push,
            Act::LoseReply => &mut state.left.lose_reply,
            Act::GiveUp if reply_in_flight => &mut state.left.give_up,
            Act::Crash => &mut state.left.crash,
            Act::Cancel => &mut state.left.cancel,
            Act::StepBack => &mut state.left.step_back,
            _ => return,
        };
        *faults_left -= 1;
        state.total_faults_left -= 1;
    }

    /// Delivers a message to a client.
    fn receive(&self, state: &mut State, client_index: usize, message: Message) -> Result<(), String> {
        let is_waiter_overtaken = state.queue.iter().any(|entry| entry.is_overtaken);
        let client = state.client(client_index);
        let (mut new_hold, needs_token) = (None, client.needs_token);
        match (message, &mut client.phase) {
            (Message::Set { succeeded: reply }, Phase::Setting { succeeded, .. }) => *succeeded = Some(reply),
            (Message::Queue { .. }, Phase::Setting { succeeded: Some(false), .. })
            | (Message::Undone, Phase::Undoing { .. }) => {
                client.phase = Phase::Asking { request_age: None, pushes: PendingPushes::default() };
            }
            (Message::Queue { exists }, Phase::Setting { request_age, succeeded: Some(true) })
                if !exists || self.has_mutant(Mutant::IgnoresQueue) =>
            {
                match LEASE - *request_age {
                    0 => client.end(RequestKind::Release),
                    _ if is_waiter_overtaken => return Err("a plain SET has overtaken a waiter".to_owned()),
                    lease_left => new_hold = Some((lease_left, 0)),
                }
            }
            (Message::Queue { .. }, Phase::Setting { .. }) => client.phase = Phase::Undoing { is_sent: false },
            (Message::Acquired { token }, Phase::Asking { request_age: Some(request_age), .. }) => {
                match LEASE - *request_age {
                    // The reply took longer than the lease.
                    0 => client.end(RequestKind::Release),
                    lease_left => new_hold = Some((lease_left, token)),
                }
            }
            (Message::Enqueued { ticket }, Phase::Asking { request_age: Some(request_age), pushes }) => {
                let (request_age, pushes) = (*request_age, *pushes);
                client.phase = Phase::Listening { request_age, ticket };
                new_hold = self.read_pushes(client, request_age, ticket, pushes);
            }
            (Message::Granted { ticket, token, .. }, Phase::Asking { pushes, .. }) => {
                pushes.granted.push((ticket, token))
            }
            (Message::Free { .. }, Phase::Asking { pushes, .. }) => pushes.free = true,
            (Message::Granted { ticket: granted_ticket, token, .. }, Phase::Listening { request_age, ticket }) => {
                let mut pushes = PendingPushes::default();
                pushes.granted.push((granted_ticket, token));
                let (request_age, ticket) = (*request_age, *ticket);
                new_hold = self.read_pushes(client, request_age, ticket, pushes);
            }
            (Message::Free { .. }, Phase::Listening { request_age, ticket }) => {
                let pushes = PendingPushes { free: true, ..PendingPushes::default() };
                let (request_age, ticket) = (*request_age, *ticket);
                new_hold = self.read_pushes(client, request_age, ticket, pushes);
            }
            (Message::Renewed, Phase::Holding { left, renewing: renewing @ Some(_) }) => {
                let request_age = renewing.take().unwrap_or(LEASE);
                *left = (*left).max(LEASE - request_age);
            }
            (Message::Gone, Phase::Holding { .. }) => client.end(RequestKind::Release),
            _ => {}
        }
        let Some((lease_left, token)) = new_hold else { return Ok(()) };
        client.phase = Phase::Holding { left: lease_left, renewing: None };
        client.inbox = List::default();
        let holders = state.clients.iter().filter(Client::holds).count();
        if holders > 1 {
            return Err(format!("{holders} clients hold the lock at the same time"));
        }
        if !needs_token {
            return Ok(());
        }
        if token <= state.highest {
            return Err("a token is not larger than the previous holder's".to_owned());
        }
        state.highest = token;
        Ok(())
    }

    /// Reads a waiter's pushes. Returns the remaining lease and the token of a valid grant.
    fn read_pushes(&self, client: &mut Client, request_age: u8, ticket: u8, pushes: PendingPushes) -> Option<(u8, u8)> {
        let granted = pushes
            .granted
            .iter()
            .find(|(granted_ticket, _)| *granted_ticket == ticket || self.has_mutant(Mutant::AcceptsStalePush));
        let granted_lease = if self.has_mutant(Mutant::WholeLease) { LEASE } else { INITIAL_LEASE };
        let lease_left = if self.has_mutant(Mutant::FromArrival) {
            granted_lease
        } else {
            granted_lease.saturating_sub(request_age)
        };
        match granted {
            Some((_, token)) if lease_left > 0 => return Some((lease_left, token)),
            // The grant has expired, so the waiter sends another acquire.
            Some(_) => {}
            // The lock is free, so the waiter sends another acquire.
            None if pushes.free => {}
            None => return None,
        }
        client.phase = Phase::Asking { request_age: None, pushes: PendingPushes::default() };
        None
    }
}

/// Drops the first push in flight if `is_push` is set, and otherwise the first reply.
fn lose_first_message(client: &mut Client, is_push: bool) {
    let first = client.inbox.iter().position(|message| message.is_push() == is_push);
    if let Some(index) = first {
        client.inbox.remove(index);
    }
}
