//! Checks liveness: from a given state, all messages arrive, nothing fails, waiters refresh on time and holders release
//! at once.

use super::state::{Act, Action, Phase, State};
use super::{HandOff, LEASE, Mutant};
use crate::explore::fingerprint;

/// The most ticks that a run may take.
const MAX_TICKS: u8 = 60;
/// The most steps in one tick.
const MAX_STEPS_PER_TICK: usize = 300;

/// The ticks until all waiters were served, and until the server is empty.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct End {
    pub(super) served: u8,
    pub(super) quiet: u8,
}

impl HandOff {
    /// Runs a state to its end. If an action is due, it suffices to check the successor, which the search also reaches.
    /// That terminates because attempts are finite.
    pub(super) fn check_end(&self, state: &State) -> Result<(), String> {
        if (0..self.setup.clients).any(|client| self.due(state, client).is_some()) {
            return Ok(());
        }
        let mut way = Vec::new();
        let mut state = state.clone();
        let mut ends = self.ends.borrow_mut();
        let mut end = loop {
            let waits = state.clients.iter().any(|client| client.waits());
            if !waits && is_quiet(&state) {
                break End::default();
            }
            let print = fingerprint(&state);
            if let Some(end) = ends.get(&print) {
                break *end;
            }
            if way.len() > usize::from(MAX_TICKS) {
                break End { served: if waits { MAX_TICKS } else { 0 }, quiet: MAX_TICKS };
            }
            way.push((print, waits));
            self.pass_tick(&mut state)?;
        };
        while let Some((print, waits)) = way.pop() {
            end.quiet = (end.quiet + 1).min(MAX_TICKS);
            end.served = if waits { (end.served + 1).min(MAX_TICKS) } else { 0 };
            ends.insert(print, end);
        }
        let mut slowest = self.slowest.borrow_mut();
        slowest.served = slowest.served.max(end.served);
        slowest.quiet = slowest.quiet.max(end.quiet);
        if end.served > self.setup.bound() {
            return Err(format!("a waiter has not had the lock {} ticks after the last fault", self.setup.bound()));
        }
        if end.quiet > self.setup.bound() + LEASE {
            return Err(format!("something is left {} ticks after the last fault", self.setup.bound() + LEASE));
        }
        Ok(())
    }

    fn pass_tick(&self, state: &mut State) -> Result<(), String> {
        let mut happened = 0;
        loop {
            let before = happened;
            for client in 0..self.setup.clients {
                while let Some(act) = self.due(state, client) {
                    self.act(state, Action { client: client as u8, act })?;
                    happened += 1;
                    if happened > MAX_STEPS_PER_TICK {
                        return Err("without end something happens at once".to_owned());
                    }
                }
            }
            if happened == before {
                break;
            }
        }
        self.act(state, Action { client: 0, act: Act::Tick })?;
        state.make_canonical();
        Ok(())
    }

    /// Returns whether time may pass in a prompt setup.
    pub(super) fn may_pass(&self, state: &State) -> bool {
        (0..self.setup.clients)
            .all(|client| matches!(self.due(state, client), None | Some(Act::ServeStray | Act::Release)))
    }

    /// Returns the next action of a client without faults.
    fn due(&self, state: &State, client: usize) -> Option<Act> {
        let client = state.clients.get(client)?;
        if !client.out.is_empty() {
            return Some(Act::Serve);
        }
        if !client.inbox.is_empty() {
            return Some(Act::Hear);
        }
        if !client.back.is_empty() {
            return Some(Act::Return);
        }
        match client.phase {
            Phase::Asking { sent: None, .. } => return Some(Act::Ask),
            // Nothing is in flight.
            Phase::Asking { sent: Some(_), .. } => return Some(Act::GiveUp),
            Phase::Listening { sent, .. } if sent > 0 && !self.is(Mutant::NoTimer) => return Some(Act::Ask),
            _ if !client.stray.is_empty() => return Some(Act::ServeStray),
            Phase::Holding { .. } => return Some(Act::Release),
            Phase::Listening { .. } | Phase::Idle | Phase::Dead => {}
        }
        None
    }
}

fn is_quiet(state: &State) -> bool {
    let calm = |client: super::Client| matches!(client.phase, Phase::Idle | Phase::Dead) && client.is_silent();
    state.lock.is_none() && state.queue.iter().all(|entry| entry.left == 0) && state.clients.iter().all(calm)
}
