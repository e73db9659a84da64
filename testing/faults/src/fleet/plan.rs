//! Chooses a fleet's faults. Each comes once before any comes again, so that a short run has no blind spot by chance.

use std::hash::{DefaultHasher, Hash, Hasher};

use serde::{Deserialize, Serialize};

use super::servers::Backend;
use Aim::{AroundEnd, BeforeEnd, Start};
use Harm::{Cut, LostReplies, LostUnlock, Outage, Restart, RestartTwo, StopInCut, StopThenOutage};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Harm {
    /// The server, or one node of a quorum, is killed and later started again.
    Restart,
    /// The same happens to two nodes of a quorum.
    RestartTwo,
    /// The traffic of all instances is held back.
    Outage,
    /// The traffic of one instance is held back.
    Cut,
    /// One instance's requests arrive, but it gets no replies. Then its connections break.
    LostReplies,
    /// A session breaks in place of the reply to the unlock of `retry`.
    LostUnlock,
    /// One instance gets TERM as an outage begins, and is started again afterwards.
    StopThenOutage,
    /// One instance gets TERM after a while without a network, and has to stop without it.
    StopInCut,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Aim {
    /// A due time of several jobs.
    Start,
    /// The last 0.3 s of this job's work.
    BeforeEnd(&'static str),
    /// The moment at which this job's work ends, is recorded, or gives up its lock.
    AroundEnd(&'static str),
}

/// A fault, its seconds, and its aim.
pub(super) type Step = (Harm, u64, Aim);

const COMMON: &[Step] = &[
    (Restart, 1, AroundEnd("skip")),
    (Restart, 8, Start),
    (Restart, 13, BeforeEnd("retry")),
    (Outage, 4, AroundEnd("long")),
    (Outage, 33, BeforeEnd("skip")),
    (Cut, 17, Start),
    (Cut, 20, AroundEnd("retry")),
    // Longer than the record of `quick` remembers.
    (Cut, 58, BeforeEnd("long")),
    (LostReplies, 3, AroundEnd("retry")),
    (LostReplies, 7, Start),
    (StopThenOutage, 8, BeforeEnd("retry")),
    (StopInCut, 12, Start),
];

pub(super) struct Plan {
    backend: Backend,
    hasher: DefaultHasher,
    left: Vec<Step>,
}

impl Plan {
    pub(super) fn new(backend: Backend, seed: u64) -> Self {
        let mut hasher = DefaultHasher::new();
        (backend, seed).hash(&mut hasher);
        Self { backend, hasher, left: vec![loss_after_success(backend)] }
    }

    pub(super) fn next_step(&mut self) -> Step {
        if self.left.is_empty() {
            self.left.extend(COMMON);
            self.left.push(loss_after_success(self.backend));
            if self.backend == Backend::Quorum {
                self.left.push((RestartTwo, 1, AroundEnd("skip")));
            }
        }
        let index = self.below(self.left.len());
        self.left.swap_remove(index)
    }

    /// Returns a random number.
    pub(super) fn below(&mut self, limit: usize) -> usize {
        self.hasher.write_u8(0);
        self.hasher.finish() as usize % limit
    }
}

/// Returns a fault that ends a hold after its work has succeeded. Every run begins with it.
fn loss_after_success(backend: Backend) -> Step {
    match backend.lease() {
        Some(lease) => (Outage, lease as u64 + 1, BeforeEnd("retry")),
        None => (LostUnlock, 0, BeforeEnd("retry")),
    }
}
