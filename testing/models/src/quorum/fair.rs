//! Checks liveness by continuing from each state without faults: all messages arrive, and holders release at once.
//! Waiters refresh their queue entries in every tick. While they lack a quorum, they offer to *yield*, that is, to
//! pass their votes to earlier waiters.

use super::state::{Phase, State};
use super::{Act, Action, Mode, Mutant, NODES, Plan, QUORUM, Quorum};
use crate::explore::fingerprint;

/// The maximum length of a run, in ticks.
const MAX_TICKS: u8 = 60;
/// The maximum number of steps in one tick.
const MAX_STEPS_PER_TICK: usize = 300;

/// How long a run without faults takes to recover.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RecoveryTicks {
    /// The ticks until all waiters have been granted the lock.
    pub(super) served: u8,
    /// The ticks until nothing is left on the nodes or in flight.
    pub(super) quiet: u8,
}

impl Quorum {
    /// Checks liveness by running from `state` without faults.
    pub(super) fn check_liveness(&self, state: &State) -> Result<(), String> {
        let mut path = Vec::new();
        let mut state = state.clone();
        let mut recovery_cache = self.recovery_cache.borrow_mut();
        let mut ticks = loop {
            let has_waiter = state.clients.iter().any(|client| client.waits());
            let busy =
                state.clients.iter().any(|client| matches!(client.phase, Phase::Acquiring | Phase::Holding { .. }));
            if !busy && state.has_nothing_in_flight() && state.is_empty() {
                break RecoveryTicks::default();
            }
            let state_hash = fingerprint(&state);
            if let Some(ticks) = recovery_cache.get(&state_hash) {
                break *ticks;
            }
            if path.len() > usize::from(MAX_TICKS) {
                break RecoveryTicks { served: if has_waiter { MAX_TICKS } else { 0 }, quiet: MAX_TICKS };
            }
            path.push((state_hash, has_waiter));
            self.run_tick(&mut state)?;
        };
        while let Some((state_hash, has_waiter)) = path.pop() {
            ticks.quiet = (ticks.quiet + 1).min(MAX_TICKS);
            ticks.served = if has_waiter { (ticks.served + 1).min(MAX_TICKS) } else { 0 };
            recovery_cache.insert(state_hash, ticks);
        }
        let mut slowest = self.slowest.borrow_mut();
        slowest.served = slowest.served.max(ticks.served);
        slowest.quiet = slowest.quiet.max(ticks.quiet);
        if ticks.served > self.setup.bound {
            return Err(format!("a waiter is still waiting {} ticks after the last fault", self.setup.bound));
        }
        if ticks.quiet > self.setup.bound {
            return Err(format!(
                "a key, queue entry or message remains {} ticks after the last fault",
                self.setup.bound
            ));
        }
        Ok(())
    }

    fn run_tick(&self, state: &mut State) -> Result<(), String> {
        let mut steps = 0;
        // The nodes on which each client has offered to yield in this tick.
        let mut yielded = [[false; NODES]; super::CLIENTS];
        loop {
            let before = steps;
            for (client, yielded) in yielded.iter_mut().enumerate().take(self.setup.plans.len()) {
                while let Some((act, node)) = self.due_action(state, client, yielded) {
                    self.act(state, Action { client: client as u8, node: node as u8, act, mode: Mode::Prompt })?;
                    steps += 1;
                    if steps > MAX_STEPS_PER_TICK {
                        return Err("livelock: the steps of one tick never end".to_owned());
                    }
                }
            }
            if steps == before {
                break;
            }
        }
        self.act(state, Action { client: 0, node: 0, act: Act::Tick, mode: Mode::Prompt })?;
        state.make_canonical();
        Ok(())
    }

    /// Returns a client's next action in a fault-free run, and the node that it targets.
    fn due_action(&self, state: &State, client_index: usize, yielded: &mut [bool; NODES]) -> Option<(Act, usize)> {
        let client = state.get(client_index);
        let nodes =
            || state.nodes.iter().enumerate().map(|(node_index, node)| (node_index, node, &node.links[client_index]));
        for (node_index, _, link) in nodes() {
            if !link.stray.is_empty() {
                return Some((Act::ServeStray, node_index));
            }
            if !link.outbox.is_empty() {
                return Some((Act::Serve, node_index));
            }
            if !link.answers.is_empty() {
                return Some((Act::ReceiveAnswer, node_index));
            }
            if !link.pushes.is_empty() {
                return Some((Act::ReceivePush, node_index));
            }
        }
        match client.phase {
            Phase::Acquiring => {
                let ask = nodes().find(|(_, node, link)| !node.down && link.request_age > 0 && !link.votes());
                if let Some((node_index, ..)) = ask {
                    return Some((Act::Ask { yields: false }, node_index));
                }
                if client.plan == Plan::Try {
                    return Some((Act::GiveUp, 0));
                }
                let ask = nodes().find(|(node_index, node, link)| !node.down && link.votes() && !yielded[*node_index]);
                if let Some((node_index, _, link)) = ask
                    && state.votes(client_index) < QUORUM
                {
                    yielded[node_index] = true;
                    if !self.has_mutant(Mutant::NoYield) {
                        return Some((Act::Ask { yields: true }, node_index));
                    }
                    if link.request_age > 0 {
                        return Some((Act::Ask { yields: false }, node_index));
                    }
                }
                None
            }
            Phase::Holding { .. } => Some((Act::Release, 0)),
            _ => None,
        }
    }
}
