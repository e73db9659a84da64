//! Checks liveness by continuing from each state without faults: all messages arrive, and holders release at once.
//! Waiters refresh in every tick, and offer to yield while they have too few votes.

use super::state::{Phase, State};
use super::{Act, Action, Mode, Mutant, NODES, Plan, QUORUM, Quorum};
use crate::explore::fingerprint;

/// The maximum length of a run, in ticks.
const MAX_TICKS: u8 = 60;
/// The maximum number of steps in one tick.
const MAX_STEPS_PER_TICK: usize = 300;

/// The number of ticks needed to serve all waiters, and to empty the nodes.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct End {
    pub(super) served: u8,
    pub(super) quiet: u8,
}

impl Quorum {
    /// Checks liveness by running from `state` without faults.
    pub(super) fn check_liveness(&self, state: &State) -> Result<(), String> {
        let mut path = Vec::new();
        let mut state = state.clone();
        let mut ends = self.ends.borrow_mut();
        let mut end = loop {
            let waits = state.clients.iter().any(|client| client.waits());
            let busy =
                state.clients.iter().any(|client| matches!(client.phase, Phase::Acquiring | Phase::Holding { .. }));
            if !busy && state.is_silent() && state.is_empty() {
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
        if end.served > self.setup.bound {
            return Err(format!("a waiter has not had the lock {} ticks after the last fault", self.setup.bound));
        }
        if end.quiet > self.setup.bound {
            return Err(format!("something is left {} ticks after the last fault", self.setup.bound));
        }
        Ok(())
    }

    fn pass_tick(&self, state: &mut State) -> Result<(), String> {
        let mut happened = 0;
        // The nodes on which each client has offered to yield in this tick.
        let mut yielded = [[false; NODES]; super::CLIENTS];
        loop {
            let before = happened;
            for (client, yielded) in yielded.iter_mut().enumerate().take(self.setup.plans.len()) {
                while let Some((act, node)) = self.due(state, client, yielded) {
                    self.act(state, Action { client: client as u8, node: node as u8, act, mode: Mode::Prompt })?;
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
        self.act(state, Action { client: 0, node: 0, act: Act::Tick, mode: Mode::Prompt })?;
        state.make_canonical();
        Ok(())
    }

    /// Returns a client's next action in a fault-free run, and the node that it targets.
    fn due(&self, state: &State, number: usize, yielded: &mut [bool; NODES]) -> Option<(Act, usize)> {
        let client = state.get(number);
        let nodes = || state.nodes.iter().enumerate().map(|(at, node)| (at, node, &node.links[number]));
        for (at, _, link) in nodes() {
            if !link.stray.is_empty() {
                return Some((Act::ServeStray, at));
            }
            if !link.out.is_empty() {
                return Some((Act::Serve, at));
            }
            if !link.answers.is_empty() {
                return Some((Act::ReceiveAnswer, at));
            }
            if !link.pushes.is_empty() {
                return Some((Act::ReceivePush, at));
            }
        }
        match client.phase {
            Phase::Acquiring => {
                let ask = nodes().find(|(_, node, link)| !node.down && link.asked > 0 && !link.votes());
                if let Some((at, ..)) = ask {
                    return Some((Act::Ask { yields: false }, at));
                }
                if client.plan == Plan::Try {
                    return Some((Act::GiveUp, 0));
                }
                let ask = nodes().find(|(at, node, link)| !node.down && link.votes() && !yielded[*at]);
                if let Some((at, _, link)) = ask
                    && state.votes(number) < QUORUM
                {
                    yielded[at] = true;
                    if !self.has_mutant(Mutant::NoYield) {
                        return Some((Act::Ask { yields: true }, at));
                    }
                    if link.asked > 0 {
                        return Some((Act::Ask { yields: false }, at));
                    }
                }
                None
            }
            Phase::Holding { .. } => Some((Act::Release, 0)),
            _ => None,
        }
    }
}
