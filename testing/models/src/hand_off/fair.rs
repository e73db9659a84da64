//! Checks liveness by continuing from each state without faults: all messages arrive, waiters refresh on time, and
//! holders release at once.

use super::state::{Act, Action, Phase, State};
use super::{HandOff, LEASE, Mutant};
use crate::explore::fingerprint;

/// The maximum length of a run, in ticks.
const MAX_TICKS: u8 = 60;
/// The maximum number of steps in one tick.
const MAX_STEPS_PER_TICK: usize = 300;

/// The number of ticks needed to serve all waiters, and to empty the server.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct End {
    pub(super) served: u8,
    pub(super) quiet: u8,
}

impl HandOff {
    /// Checks liveness from `state`. If an action is due, it suffices to check the successor, which the search also
    /// reaches. That terminates because attempts are finite.
    pub(super) fn check_liveness(&self, state: &State) -> Result<(), String> {
        if (0..self.setup.clients).any(|client| self.due(state, client).is_some()) {
            return Ok(());
        }
        let mut path = Vec::new();
        let mut state = state.clone();
        let mut ends = self.ends.borrow_mut();
        let mut end = loop {
            let waits = state.clients.iter().any(|client| client.waits());
            if !waits && is_quiet(&state) {
                break End::default();
            }
            let state_hash = fingerprint(&state);
            if let Some(end) = ends.get(&state_hash) {
                break *end;
            }
            if path.len() > usize::from(MAX_TICKS) {
                break End { served: if waits { MAX_TICKS } else { 0 }, quiet: MAX_TICKS };
            }
            path.push((state_hash, waits));
            self.pass_tick(&mut state)?;
        };
        while let Some((state_hash, waits)) = path.pop() {
            end.quiet = (end.quiet + 1).min(MAX_TICKS);
            end.served = if waits { (end.served + 1).min(MAX_TICKS) } else { 0 };
            ends.insert(state_hash, end);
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
                        return Err("the clients loop forever within one tick".to_owned());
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

    /// Returns whether the clock may advance when `Setup::prompt` is set.
    pub(super) fn can_tick(&self, state: &State) -> bool {
        (0..self.setup.clients)
            .all(|client| matches!(self.due(state, client), None | Some(Act::ServeStray | Act::Release)))
    }

    /// Returns a client's next action in a fault-free run.
    fn due(&self, state: &State, client: usize) -> Option<Act> {
        let client = state.clients.get(client)?;
        if !client.out.is_empty() {
            return Some(Act::Serve);
        }
        if !client.inbox.is_empty() {
            return Some(Act::Receive);
        }
        if !client.back.is_empty() {
            return Some(Act::Return);
        }
        match client.phase {
            Phase::Asking { sent: None, .. } | Phase::Undoing { is_sent: false } => return Some(Act::Ask),
            // Nothing is in flight.
            Phase::Asking { sent: Some(_), .. } | Phase::Setting { .. } | Phase::Undoing { is_sent: true } => {
                return Some(Act::GiveUp);
            }
            Phase::Listening { sent, .. } if sent > 0 && !self.has_mutant(Mutant::NoTimer) => return Some(Act::Ask),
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
