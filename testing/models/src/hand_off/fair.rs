//! Checks liveness by continuing from each state without faults: all messages arrive, waiters refresh their queue
//! entries on time, and holders release at once.

use super::state::{Act, Action, Phase, State};
use super::{HandOff, LEASE, Mutant};
use crate::explore::fingerprint;

/// The maximum length of a run, in ticks.
const MAX_TICKS: u8 = 60;
/// The maximum number of steps in one tick.
const MAX_STEPS_PER_TICK: usize = 300;

/// The number of ticks needed to grant the lock to all waiters (`served`), and to empty the server (`quiet`).
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RecoveryTicks {
    pub(super) served: u8,
    pub(super) quiet: u8,
}

impl HandOff {
    /// Checks liveness from `state`. Skips a state in which a client can still act in this tick, because the search
    /// also reaches the state after that action. Clients make a finite number of attempts, so every chain of skipped
    /// states ends in a state that is checked.
    pub(super) fn check_liveness(&self, state: &State) -> Result<(), String> {
        if (0..self.setup.clients).any(|client| self.due_action(state, client).is_some()) {
            return Ok(());
        }
        let mut path = Vec::new();
        let mut state = state.clone();
        let mut recovery_cache = self.recovery_cache.borrow_mut();
        let mut ticks = loop {
            let has_waiters = state.clients.iter().any(|client| client.waits());
            if !has_waiters && is_quiet(&state) {
                break RecoveryTicks::default();
            }
            let state_hash = fingerprint(&state);
            if let Some(ticks) = recovery_cache.get(&state_hash) {
                break *ticks;
            }
            if path.len() > usize::from(MAX_TICKS) {
                break RecoveryTicks { served: if has_waiters { MAX_TICKS } else { 0 }, quiet: MAX_TICKS };
            }
            path.push((state_hash, has_waiters));
            self.run_one_tick(&mut state)?;
        };
        while let Some((state_hash, has_waiters)) = path.pop() {
            ticks.quiet = (ticks.quiet + 1).min(MAX_TICKS);
            ticks.served = if has_waiters { (ticks.served + 1).min(MAX_TICKS) } else { 0 };
            recovery_cache.insert(state_hash, ticks);
        }
        let mut slowest = self.slowest.borrow_mut();
        slowest.served = slowest.served.max(ticks.served);
        slowest.quiet = slowest.quiet.max(ticks.quiet);
        if ticks.served > self.setup.bound() {
            return Err(format!("a waiter is still waiting {} ticks after the last fault", self.setup.bound()));
        }
        if ticks.quiet > self.setup.bound() + LEASE {
            return Err(format!(
                "a key, queue entry or message remains {} ticks after the last fault",
                self.setup.bound() + LEASE
            ));
        }
        Ok(())
    }

    fn run_one_tick(&self, state: &mut State) -> Result<(), String> {
        let mut steps = 0;
        loop {
            let steps_before = steps;
            for client in 0..self.setup.clients {
                while let Some(act) = self.due_action(state, client) {
                    self.act(state, Action { client: client as u8, act })?;
                    steps += 1;
                    if steps > MAX_STEPS_PER_TICK {
                        return Err("the clients loop forever within one tick".to_owned());
                    }
                }
            }
            if steps == steps_before {
                break;
            }
        }
        self.act(state, Action { client: 0, act: Act::Tick })?;
        state.make_canonical();
        Ok(())
    }

    /// Returns whether the clock is allowed to advance under `Setup::prompt`: no client has an action that is due in
    /// this tick. Stray requests and releases can wait.
    pub(super) fn can_tick(&self, state: &State) -> bool {
        (0..self.setup.clients)
            .all(|client| matches!(self.due_action(state, client), None | Some(Act::ServeStray | Act::Release)))
    }

    /// Returns a client's next action in a fault-free run.
    fn due_action(&self, state: &State, client: usize) -> Option<Act> {
        let client = state.clients.get(client)?;
        if !client.outbox.is_empty() {
            return Some(Act::Serve);
        }
        if !client.inbox.is_empty() {
            return Some(Act::Receive);
        }
        if !client.unsent_releases.is_empty() {
            return Some(Act::SendPendingReleases);
        }
        match client.phase {
            Phase::Asking { request_age: None, .. } | Phase::Undoing { is_sent: false } => return Some(Act::Ask),
            // Nothing is in flight, so the reply will never come.
            Phase::Asking { request_age: Some(_), .. } | Phase::Setting { .. } | Phase::Undoing { is_sent: true } => {
                return Some(Act::GiveUp);
            }
            Phase::Listening { request_age, .. } if request_age > 0 && !self.has_mutant(Mutant::NoTimer) => {
                return Some(Act::Ask);
            }
            _ if !client.stray.is_empty() => return Some(Act::ServeStray),
            Phase::Holding { .. } => return Some(Act::Release),
            Phase::Listening { .. } | Phase::Idle | Phase::Dead => {}
        }
        None
    }
}

fn is_quiet(state: &State) -> bool {
    let is_inactive =
        |client: super::Client| matches!(client.phase, Phase::Idle | Phase::Dead) && client.has_nothing_in_flight();
    state.lock.is_none() && state.queue.iter().all(|entry| entry.left == 0) && state.clients.iter().all(is_inactive)
}
