//! Models the mutex hand-off on one Redis server, following the scripts and `waiting.rs` in `pilotman-redis`.
//!
//! Waiters queue on the server, ordered by a number called their *ticket*. A release hands the lock to the first waiter
//! and sends that waiter a notification (a *push*). A client that needs no fencing token starts with a plain `SET`, and
//! undoes it if there are waiters.
//!
//! Time passes in global ticks. Messages and clients can be delayed without limit, so slow networks and stopped
//! processes need not be modelled as separate faults. The number of other faults is bounded.
//!
//! A lease lasts 4 ticks, and the shorter *initial lease* of a hand-off 3. Waiters refresh their entry after one tick,
//! and holders renew with 2 ticks left. After one hand-off, the next release leaves the lock free. A connection keeps
//! its messages in order, but its requests may arrive after it has broken, even after those of the next connection.
//!
//! The other faults are a lost push or reply, a retry of a request that is merely slow, a client that crashes or
//! cancels, and a server clock that is set back 4 ticks.
//!
//! # Guarantees
//!
//! - Two clients never hold the lock at once, and each token is larger than the previous holder's.
//! - Once faults stop, every waiter is served within one lease, plus one initial lease for each attempt, plus the step
//!   of the clock.
//! - The server is then empty, unless an acquire on a broken connection arrives after its attempt has ended. That key
//!   stays for a lease.
//! - A client never keeps the lock if its plain `SET` overtook a waiter.
//!
//! The model omits clocks that run ahead, failover, data loss, force releases, local hand-offs, `leave-free`, other
//! primitives, other programs' locks, the expiry of the queue's keys, and a waiter's first attempt.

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
/// The shorter lease that a hand-off grants. A queue entry also lasts this long after its waiter's last request.
pub const INITIAL_LEASE: u8 = 3;
/// A holder renews when this many ticks of its lease are left.
pub const RENEWAL_THRESHOLD: u8 = 2;
/// How far the server's clock can be set back, in ticks.
pub const CLOCK_STEP: u8 = 4;
/// The number of consecutive holds after which a release leaves the lock free instead of handing it off.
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
    /// Waiters rely on pushes: they never refresh their queue entries, and the entries never expire.
    NoTimer,
    /// An abandoned attempt leaves the queue, but keeps a lock that it was handed.
    LeavesQueueOnly,
    /// Tokens are the server's time, without a counter.
    TokenByClock,
    /// A ticket is the server's time, or the last ticket in the queue plus one if that is larger.
    TicketByClock,
    /// A client keeps the lock that its plain `SET` took, even if there are waiters.
    IgnoresQueue,
    /// A client keeps using an attempt's id after resending the request that undoes its plain `SET`.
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
    /// Whether messages and clients are never delayed beyond the current tick. Even then, a request on a broken
    /// connection can arrive at any time, and a holder can keep the lock for any length of time.
    pub prompt: bool,
    /// The actions that lead to the state from which the search starts.
    pub before: &'static [Action],
    /// The defect, if any.
    pub mutant: Option<Mutant>,
}

/// The model. Every waiter must get the lock within [`Setup::bound`] ticks.
#[derive(Debug)]
pub struct HandOff {
    setup: Setup,
    recovery_cache: RefCell<HashMap<u64, fair::RecoveryTicks, FingerprintHasher>>,
    slowest: RefCell<fair::RecoveryTicks>,
}

impl Setup {
    /// Returns the deadline for serving all waiters once faults stop: one lease, plus an initial lease per attempt,
    /// plus the clock step if there can be one. The unit is ticks.
    pub fn bound(&self) -> u8 {
        let clock_step = if self.faults.step_back > 0 { CLOCK_STEP } else { 0 };
        LEASE + clock_step + INITIAL_LEASE * self.attempts[..self.clients].iter().sum::<u8>()
    }
}

impl HandOff {
    /// Creates the model.
    pub fn new(setup: Setup) -> Self {
        Self { setup, recovery_cache: RefCell::default(), slowest: RefCell::default() }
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
            self.act(&mut state, *action).expect("the setup actions should cause no violation");
        }
        state.make_canonical();
        state
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if !self.setup.prompt || self.can_tick(state) {
            actions.push(Action { client: 0, act: Act::Tick });
        }
        for client in 0..self.setup.clients {
            self.possible_actions(state, client, &mut |act| actions.push(Action { client: client as u8, act }));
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
        let is_idle = |client: Client| client.phase == Phase::Idle && client.has_nothing_in_flight();
        if !state.had_stray_acquire
            && state.clients.iter().all(is_idle)
            && (state.lock.is_some() || !state.queue.is_empty())
        {
            return Err("all clients are idle, but something is left on the server".to_owned());
        }
        self.check_liveness(state)
    }

    fn show(&self, before: &State, action: Action, after: Option<&State>) -> String {
        let after = after.map_or_else(|| "(violated)".to_owned(), State::to_string);
        format!("{:<14} {after}", before.show(action))
    }
}
