//! Models the clients (after `waiting.rs` and the engine) and their connections to the server.

use super::state::{Act, Action, Client, Mail, Message, Phase, Request, RequestKind, State};
use super::{HandOff, INITIAL_LEASE, LEASE, Mutant, RENEW, server};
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
        self.out.iter().any(|request| request.awaited) || self.inbox.iter().any(|message| !message.is_push())
    }

    fn send(&mut self, what: RequestKind) {
        self.connect();
        self.out.push(Request { what, attempt: self.attempt, awaited: true });
    }

    fn connect(&mut self) {
        if !self.connected {
            self.connected = true;
            self.half_open = false;
        }
    }

    /// Stops waiting for replies.
    fn forget_request(&mut self) {
        self.out.iter_mut().for_each(|request| request.awaited = false);
        self.inbox.retain(Message::is_push);
    }

    /// Ends the attempt and releases it.
    fn end(&mut self, what: RequestKind) {
        self.phase = Phase::Idle;
        self.forget_request();
        self.inbox = List::default();
        let back = Request { what, attempt: self.attempt, awaited: false };
        if self.connected {
            self.out.push(back);
        } else {
            self.back.push(back);
        }
    }

    fn cut_off(&mut self) {
        self.forget_request();
        for request in self.out.iter() {
            self.stray.push(request);
        }
        self.out = List::default();
        self.inbox = List::default();
        self.connected = false;
        self.half_open = true;
    }

    fn disconnect(&mut self, repeats_undo: bool) {
        // The request may be lost, so the client sends it again.
        for request in
            self.out.iter().filter(|request| matches!(request.what, RequestKind::Release | RequestKind::Abandon))
        {
            self.back.push(request);
        }
        self.cut_off();
        match &mut self.phase {
            // The first undo may still arrive, and would end a later hold of this attempt.
            Phase::Undoing { is_sent: true } if !repeats_undo => self.end(RequestKind::Abandon),
            Phase::Setting { .. } | Phase::Undoing { .. } => self.phase = Phase::Undoing { is_sent: false },
            Phase::Listening { .. } => self.phase = Phase::Asking { sent: None, mail: Mail::default() },
            Phase::Asking { sent, .. } => *sent = None,
            Phase::Holding { renewing, .. } => *renewing = None,
            Phase::Idle | Phase::Dead => {}
        }
    }

    fn tick(&mut self) {
        match &mut self.phase {
            Phase::Asking { sent: Some(sent), .. } => *sent = (*sent + 1).min(LEASE),
            Phase::Listening { sent, .. } | Phase::Setting { sent, .. } => *sent = (*sent + 1).min(LEASE),
            Phase::Holding { left, renewing } => {
                *left -= 1;
                if let Some(sent) = renewing {
                    *sent = (*sent + 1).min(LEASE);
                }
                if *left == 0 {
                    self.end(RequestKind::Release);
                }
            }
            Phase::Idle | Phase::Undoing { .. } | Phase::Asking { sent: None, .. } | Phase::Dead => {}
        }
    }
}

impl HandOff {
    /// Lists the possible actions of a client.
    pub(super) fn acts(&self, state: &State, number: usize, act: &mut dyn FnMut(Act)) {
        let Some(client) = state.clients.get(number) else { return };
        let mut when = |may: bool, what: Act| {
            if may {
                act(what);
            }
        };
        when(!client.out.is_empty(), Act::Serve);
        when(!client.stray.is_empty(), Act::ServeStray);
        when(!client.inbox.is_empty(), Act::Receive);
        when(!client.back.is_empty(), Act::Return);
        when(client.half_open, Act::Notice);
        let left = state.left;
        match client.phase {
            Phase::Idle => when(client.attempts_left > 0, Act::Begin),
            Phase::Asking { sent: None, .. } | Phase::Undoing { is_sent: false } => when(true, Act::Ask),
            Phase::Setting { .. } | Phase::Undoing { is_sent: true } => when(!client.awaits_reply(), Act::GiveUp),
            Phase::Asking { sent: Some(sent), .. } => {
                when(!client.awaits_reply() || sent > 0 && state.can_inject(left.give_up), Act::GiveUp);
            }
            Phase::Listening { sent, .. } => when(sent > 0 && !self.has_mutant(Mutant::NoTimer), Act::Ask),
            Phase::Holding { left, renewing } => {
                when(true, Act::Release);
                when(renewing.is_none() && left <= RENEW, Act::Renew);
                when(renewing.is_some() && !client.awaits_reply(), Act::GiveUp);
            }
            Phase::Dead => return,
        }
        let pushed = client.inbox.iter().any(Message::is_push);
        let answered = client.inbox.iter().any(|message| !message.is_push());
        let busy = client.phase != Phase::Idle || !client.is_silent();
        when(client.waits() && state.can_inject(left.cancel), Act::Cancel);
        when(client.connected && busy && state.can_inject(left.disconnect), Act::Break);
        when(pushed && state.can_inject(left.lose_push), Act::LosePush);
        when(answered && state.can_inject(left.lose_reply), Act::LoseReply);
        when(busy && state.can_inject(left.crash), Act::Crash);
    }

    /// Applies an action.
    pub(super) fn act(&self, state: &mut State, Action { client: number, act }: Action) -> Result<(), String> {
        let number = usize::from(number);
        self.count_fault(state, number, act);
        let client = state.client(number);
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
                    client.phase = Phase::Asking { sent: Some(0), mail: Mail::default() };
                    client.send(RequestKind::Acquire);
                } else {
                    client.phase = Phase::Setting { sent: 0, succeeded: None };
                    client.send(RequestKind::Set);
                    client.send(RequestKind::CheckQueue);
                }
            }
            Act::Ask if matches!(client.phase, Phase::Undoing { .. }) => {
                client.phase = Phase::Undoing { is_sent: true };
                client.send(RequestKind::Undo);
            }
            Act::Ask => {
                let mail = match client.phase {
                    Phase::Asking { mail, .. } => mail,
                    _ => Mail::default(),
                };
                client.phase = Phase::Asking { sent: Some(0), mail };
                client.send(RequestKind::Acquire);
            }
            Act::Serve => {
                if let Some(request) = client.out.remove(0) {
                    self.run(state, number, request);
                }
            }
            Act::ServeStray => {
                if let Some(request) = client.stray.remove(0) {
                    state.strayed |= matches!(request.what, RequestKind::Acquire | RequestKind::Set);
                    self.run(state, number, request);
                }
            }
            Act::Receive => {
                if let Some(message) = client.inbox.remove(0) {
                    return self.receive(state, number, message);
                }
            }
            Act::GiveUp => {
                client.forget_request();
                match &mut client.phase {
                    Phase::Asking { sent, .. } => *sent = None,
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
            Act::Return => {
                client.connect();
                if let Some(back) = client.back.remove(0) {
                    client.out.push(back);
                }
            }
            Act::Break => client.disconnect(self.has_mutant(Mutant::ContinuesAfterRepeatedUndo)),
            Act::Notice => client.half_open = false,
            Act::LosePush => lose(client, true),
            Act::LoseReply => lose(client, false),
            Act::Crash => {
                if client.connected {
                    client.cut_off();
                }
                client.back = List::default();
                client.phase = Phase::Dead;
            }
        }
        Ok(())
    }

    fn count_fault(&self, state: &mut State, number: usize, act: Act) {
        let slow = state.clients.get(number).is_some_and(|client| client.awaits_reply());
        let left = match act {
            Act::Break => &mut state.left.disconnect,
            Act::LosePush => &mut state.left.lose_push,
            Act::LoseReply => &mut state.left.lose_reply,
            Act::GiveUp if slow => &mut state.left.give_up,
            Act::Crash => &mut state.left.crash,
            Act::Cancel => &mut state.left.cancel,
            Act::StepBack => &mut state.left.step_back,
            _ => return,
        };
        *left -= 1;
        state.max_total_faults -= 1;
    }

    /// Delivers a message to a client.
    fn receive(&self, state: &mut State, number: usize, message: Message) -> Result<(), String> {
        let has_overtaken = state.queue.iter().any(|entry| entry.is_overtaken);
        let client = state.client(number);
        let (mut begun, needs_token) = (None, client.needs_token);
        match (message, &mut client.phase) {
            (Message::Set { succeeded: reply }, Phase::Setting { succeeded, .. }) => *succeeded = Some(reply),
            (Message::Queue { .. }, Phase::Setting { succeeded: Some(false), .. })
            | (Message::Undone, Phase::Undoing { .. }) => {
                client.phase = Phase::Asking { sent: None, mail: Mail::default() };
            }
            (Message::Queue { exists }, Phase::Setting { sent, succeeded: Some(true) })
                if !exists || self.has_mutant(Mutant::IgnoresQueue) =>
            {
                match LEASE - *sent {
                    0 => client.end(RequestKind::Release),
                    _ if has_overtaken => return Err("a plain SET has overtaken a waiter".to_owned()),
                    left => begun = Some((left, 0)),
                }
            }
            (Message::Queue { .. }, Phase::Setting { .. }) => client.phase = Phase::Undoing { is_sent: false },
            (Message::Ours { token }, Phase::Asking { sent: Some(sent), .. }) => match LEASE - *sent {
                // The reply took longer than the lease.
                0 => client.end(RequestKind::Release),
                left => begun = Some((left, token)),
            },
            (Message::Others { ticket }, Phase::Asking { sent: Some(sent), mail }) => {
                let (sent, mail) = (*sent, *mail);
                client.phase = Phase::Listening { sent, ticket };
                begun = self.read(client, sent, ticket, mail);
            }
            (Message::Granted { ticket, token, .. }, Phase::Asking { mail, .. }) => mail.granted.push((ticket, token)),
            (Message::Free { .. }, Phase::Asking { mail, .. }) => mail.free = true,
            (Message::Granted { ticket: granted_ticket, token, .. }, Phase::Listening { sent, ticket }) => {
                let mut mail = Mail::default();
                mail.granted.push((granted_ticket, token));
                let (sent, ticket) = (*sent, *ticket);
                begun = self.read(client, sent, ticket, mail);
            }
            (Message::Free { .. }, Phase::Listening { sent, ticket }) => {
                let mail = Mail { free: true, ..Mail::default() };
                let (sent, ticket) = (*sent, *ticket);
                begun = self.read(client, sent, ticket, mail);
            }
            (Message::Renewed, Phase::Holding { left, renewing: renewing @ Some(_) }) => {
                let sent = renewing.take().unwrap_or(LEASE);
                *left = (*left).max(LEASE - sent);
            }
            (Message::Gone, Phase::Holding { .. }) => client.end(RequestKind::Release),
            _ => {}
        }
        let Some((left, token)) = begun else { return Ok(()) };
        client.phase = Phase::Holding { left, renewing: None };
        client.inbox = List::default();
        let holders = state.clients.iter().filter(Client::holds).count();
        if holders > 1 {
            return Err(format!("{holders} clients hold the lock at the same time"));
        }
        if !needs_token {
            return Ok(());
        }
        if token <= state.highest {
            return Err("a token is not larger than that of the holder before".to_owned());
        }
        state.highest = token;
        Ok(())
    }

    /// Reads a waiter's pushes. Returns the lease and the token of a valid grant.
    fn read(&self, client: &mut Client, sent: u8, ticket: u8, mail: Mail) -> Option<(u8, u8)> {
        let granted = mail
            .granted
            .iter()
            .find(|(granted_ticket, _)| *granted_ticket == ticket || self.has_mutant(Mutant::AcceptsStalePush));
        let lasts = if self.has_mutant(Mutant::WholeLease) { LEASE } else { INITIAL_LEASE };
        let left = match self.has_mutant(Mutant::FromArrival) {
            true => lasts,
            false => lasts.saturating_sub(sent),
        };
        match granted {
            Some((_, token)) if left > 0 => return Some((left, token)),
            // The push is late, or the waiter must send another request.
            Some(_) => {}
            None if mail.free => {}
            None => return None,
        }
        client.phase = Phase::Asking { sent: None, mail: Mail::default() };
        None
    }
}

fn lose(client: &mut Client, push: bool) {
    let first = client.inbox.iter().position(|message| message.is_push() == push);
    if let Some(at) = first {
        client.inbox.remove(at);
    }
}
