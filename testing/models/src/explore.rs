//! Visits every reachable state breadth first, so a counter-example is as short as possible.

use std::collections::{HashSet, VecDeque};
use std::fmt;
use std::hash::{BuildHasherDefault, Hash, Hasher};
use std::time::{Duration, Instant};

/// A state machine and its invariants.
pub trait Model {
    /// Everything that determines the next steps.
    type State: Clone + Hash;
    /// One thing that can happen.
    type Action: Copy;

    /// Returns the initial state.
    fn start(&self) -> Self::State;

    /// Adds the possible actions of a state to `actions`.
    fn actions(&self, state: &Self::State, actions: &mut Vec<Self::Action>);

    /// Returns the state after an action.
    ///
    /// # Errors
    ///
    /// Returns the invariant that the step violates.
    fn step(&self, state: &Self::State, action: Self::Action) -> Result<Self::State, String>;

    /// Checks the invariants of a state.
    ///
    /// # Errors
    ///
    /// Returns the violated invariant.
    fn check(&self, state: &Self::State) -> Result<(), String>;

    /// Describes a step and its result.
    fn show(&self, before: &Self::State, action: Self::Action, after: Option<&Self::State>) -> String;
}

/// What an exploration found.
#[derive(Debug)]
pub struct Exploration {
    /// How many different states were visited.
    pub states: usize,
    /// How many steps between them were taken.
    pub steps: usize,
    /// How many steps the farthest state is from the start.
    pub depth: u32,
    /// How long it took.
    pub took: Duration,
    /// The first violation, if there is one.
    pub violation: Option<Violation>,
}

/// A violation and the shortest trace that leads to it.
#[derive(Debug)]
pub struct Violation {
    /// The violated invariant.
    pub what: String,
    /// Each step with the state after it.
    pub trace: Vec<String>,
}

impl fmt::Display for Exploration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { states, steps, depth, took, violation } = self;
        write!(f, "{states} states, {steps} steps, depth {depth}, {:.1} s", took.as_secs_f64())?;
        if let Some(Violation { what, trace }) = violation {
            write!(f, "; violated after {} steps: {what}", trace.len())?;
            for line in trace {
                write!(f, "\n  {line}")?;
            }
        }
        Ok(())
    }
}

/// A fast, weak hasher. `finish` mixes the bits once more.
#[derive(Debug, Default, Clone, Copy)]
pub struct FastHasher(u64);

impl FastHasher {
    fn add(&mut self, word: u64) {
        self.0 = (self.0.rotate_left(23) ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }
}

impl Hasher for FastHasher {
    fn finish(&self) -> u64 {
        let mixed = (self.0 ^ (self.0 >> 32)).wrapping_mul(0xd6e8_feb8_6659_fd93);
        mixed ^ (mixed >> 29)
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes.iter() {
            self.write_u8(*byte);
        }
    }

    fn write_u8(&mut self, byte: u8) {
        self.add(u64::from(byte) + 1);
    }

    fn write_u64(&mut self, word: u64) {
        self.add(word);
    }

    fn write_usize(&mut self, word: usize) {
        self.add(word as u64 + 1);
    }

    fn write_isize(&mut self, word: isize) {
        self.add(word as u64 + 1);
    }
}

/// Returns the hash that identifies a visited state. Among a million states, the odds of a collision are 3 in 10^8.
pub fn fingerprint(state: &impl Hash) -> u64 {
    let mut hasher = FastHasher::default();
    state.hash(&mut hasher);
    hasher.finish()
}

/// The hasher for keys that are already fingerprints.
pub type FingerprintHasher = BuildHasherDefault<FastHasher>;

/// Explores all states of a model, stopping at the first violation.
///
/// # Panics
///
/// Panics if there are more than `limit` states, because an incomplete search proves nothing.
pub fn explore<M: Model>(model: &M, limit: usize) -> Exploration {
    let started_at = Instant::now();
    let start = model.start();
    let mut visited: HashSet<u64, FingerprintHasher> = HashSet::default();
    visited.insert(fingerprint(&start));
    // For each state, the index of its predecessor and the action that led from there.
    let mut origins: Vec<(u32, Option<M::Action>)> = vec![(0, None)];
    let mut explored = Exploration { states: 1, steps: 0, depth: 0, took: Duration::ZERO, violation: None };
    // Holds the violated invariant and the index of the last state reached. If a step from that state caused the
    // violation, it also holds that step's action.
    let mut first_violation = model.check(&start).err().map(|what| (what, 0, None));
    let mut frontier = VecDeque::from([(start, 0_u32, 0_u32)]);
    let mut actions = Vec::new();
    'search: while let Some((state, state_index, depth)) = frontier.pop_front() {
        if first_violation.is_some() {
            break;
        }
        explored.depth = depth;
        actions.clear();
        model.actions(&state, &mut actions);
        for &action in &actions {
            explored.steps += 1;
            let next = match model.step(&state, action) {
                Ok(next) => next,
                Err(what) => {
                    first_violation = Some((what, state_index, Some(action)));
                    break 'search;
                }
            };
            if !visited.insert(fingerprint(&next)) {
                continue;
            }
            explored.states += 1;
            assert!(explored.states <= limit, "more than {limit} states");
            let next_index = origins.len() as u32;
            origins.push((state_index, Some(action)));
            if let Err(what) = model.check(&next) {
                first_violation = Some((what, next_index, None));
                break 'search;
            }
            frontier.push_back((next, next_index, depth + 1));
        }
    }
    explored.violation = first_violation.map(|(what, state_index, failed_action)| {
        let mut path: Vec<_> = failed_action.into_iter().collect();
        let mut index = state_index;
        while let (before, Some(action)) = origins[index as usize] {
            path.push(action);
            index = before;
        }
        path.reverse();
        Violation { what, trace: retrace(model, &path) }
    });
    explored.took = started_at.elapsed();
    explored
}

/// Replays `path` from the initial state, and describes each step.
fn retrace<M: Model>(model: &M, path: &[M::Action]) -> Vec<String> {
    let mut lines = Vec::new();
    let mut state = model.start();
    for (index, &action) in path.iter().enumerate() {
        let next = model.step(&state, action).ok();
        lines.push(format!("{:>3} {}", index + 1, model.show(&state, action, next.as_ref())));
        let Some(next) = next else { break };
        state = next;
    }
    lines
}
