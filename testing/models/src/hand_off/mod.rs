//! Models the mutex hand-off on one Redis, following the scripts and `waiting.rs` in `pilotman-redis`.
//!
//! Time passes in global ticks. Messages and clients may be delayed without limit, so slow networks and stopped
//! processes need not be modelled as separate faults. The number of other faults is bounded.

mod canonical;
mod client;
mod fair;
mod server;
mod state;

use std::cell::RefCell;
use std::collections::HashMap;

use crate::explore::{FingerprintHasher, Model};
pub use state::{Act, Action, Faults, State};
use state::{Client, Phase};

/// The lease, in ticks.
pub const LEASE: u8 = 4;
/// The initial lease after a hand-off, and how long a waiter counts as alive after a request.
pub const INITIAL_LEASE: u8 = 3;
/// A holder renews when this many ticks are left.
pub const RENEW: u8 = 2;
/// How far the server's clock can step back.
pub const STEP: u8 = 4;
/// After this many hand-offs in a row, the lock is left free.
pub const HAND_OFFS: u8 = 2;

/// A deliberate defect in the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mutant {
    /// A waiter accepts a push for an earlier queue entry.
    AcceptsStalePush,
    /// The lease of a pushed hold is measured from the push's arrival.
    FromArrival,
    /// A waiter assumes a full lease, although a hand-off grants only the initial lease.
    WholeLease,
    /// A release doesn't compare the owner.
    AnyOwner,
    /// A renewal recreates a missing lock.
    RenewalCreates,
    /// Waiters rely on pushes: they never refresh and never expire.
    NoTimer,
    /// An abandoned attempt leaves the queue, but keeps a lock that it was handed.
    LeavesQueueOnly,
    /// Tokens are the server's time, without a counter.
    TokenByClock,
    /// A ticket is the server's time, or the last ticket in the queue plus one.
    TicketByClock,
    /// An acquire without a token keeps the lock even if there are waiters.
    IgnoresQueue,
    /// An acquire without a token goes on under the same id after it had to send its undo twice.
    ContinuesAfterRepeatedUndo,
}

/// The parameters of a search.
#[derive(Debug, Clone, Copy)]
pub struct Setup {
    /// How many clients there are: three at most.
    pub clients: usize,
    /// The number of attempts that each client makes.
    pub attempts: [u8; 3],
    /// How many of the clients need no token, and so start each attempt with a plain `SET`.
    pub without_token: usize,
    /// How many faults of each kind there can be.
    pub faults: Faults,
    /// The maximum number of faults of all kinds combined.
    pub max_total_faults: u8,
    /// Messages arrive and due actions happen within a tick. Stray requests and the length of a hold are exempt.
    pub prompt: bool,
    /// The actions before the search starts.
    pub before: &'static [Action],
    /// The defect, if any.
    pub mutant: Option<Mutant>,
}

/// The model. Every waiter must get the lock within [`Setup::bound`] ticks.
#[derive(Debug)]
pub struct HandOff {
    setup: Setup,
    ends: RefCell<HashMap<u64, fair::End, FingerprintHasher>>,
    slowest: RefCell<fair::End>,
}

impl Setup {
    /// Returns the deadline for serving all waiters once faults stop: one lease plus an initial lease per attempt, in
    /// ticks.
    pub fn bound(&self) -> u8 {
        let back = if self.faults.step_back > 0 { STEP } else { 0 };
        LEASE + back + INITIAL_LEASE * self.attempts[..self.clients].iter().sum::<u8>()
    }
}

impl HandOff {
    /// Creates the model.
    pub fn new(setup: Setup) -> Self {
        Self { setup, ends: RefCell::default(), slowest: RefCell::default() }
    }

    fn has_mutant(&self, mutant: Mutant) -> bool {
        self.setup.mutant == Some(mutant)
    }

    /// Returns the worst-case number of fault-free ticks needed to serve all waiters, and to empty the server.
    pub fn slowest(&self) -> (u8, u8) {
        let slowest = self.slowest.borrow();
        (slowest.served, slowest.quiet)
    }
}

impl Model for HandOff {
    type State = State;
    type Action = Action;

    fn start(&self) -> State {
        let mut state = State::new(&self.setup);
        for action in self.setup.before {
            self.act(&mut state, *action).expect("nothing is violated before it begins");
        }
        state.make_canonical();
        state
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if !self.setup.prompt || self.can_tick(state) {
            actions.push(Action { client: 0, act: Act::Tick });
        }
        for client in 0..self.setup.clients {
            self.acts(state, client, &mut |act| actions.push(Action { client: client as u8, act }));
        }
        if state.can_inject(state.left.step_back) {
            actions.push(Action { client: 0, act: Act::StepBack });
        }
    }

    fn step(&self, state: &State, action: Action) -> Result<State, String> {
        let mut next = state.clone();
        self.act(&mut next, action)?;
        next.make_canonical();
        Ok(next)
    }

    fn check(&self, state: &State) -> Result<(), String> {
        let undisturbed = |client: Client| client.phase == Phase::Idle && client.is_silent();
        if !state.strayed && state.clients.iter().all(undisturbed) && (state.lock.is_some() || !state.queue.is_empty())
        {
            return Err("nobody wants the lock or has it, and something is left on the server".to_owned());
        }
        self.check_liveness(state)
    }

    fn show(&self, before: &State, action: Action, after: Option<&State>) -> String {
        let after = after.map_or_else(|| "(violated)".to_owned(), State::to_string);
        format!("{:<14} {after}", before.show(action))
    }
}
