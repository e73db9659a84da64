//! Lets a few visits run at a time. A *visit* is a backend's own query, such as a record or a listing.

use std::sync::Arc;

use pilotman_core::backend::RecordKind;
use pilotman_core::unstable::Slots;
use tokio::sync::Semaphore;

use crate::pool::limits::{EXTRA_VISITED_SESSIONS, ORDINARY_VISIT_TURNS, VISIT_TURNS};

/// Decides how many sessions the pool opens for such visits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VisitKind {
    /// A write, a listing, or any query of a job.
    Ordinary,
    /// The program asks who leads, or who holds a lock.
    Lookup,
}

impl VisitKind {
    /// Returns the kind of a visit that reads such a record, or inspects its mutex.
    pub fn for_record(kind: RecordKind) -> Self {
        if kind == RecordKind::Election { Self::Lookup } else { Self::Ordinary }
    }
}

/// One limit on visits.
pub(crate) struct VisitQueue {
    pub(crate) turns: Slots,
    /// The right to occupy a session. Unlike the turn, it stays with the query if the caller gives up.
    pub(crate) sessions: Arc<Semaphore>,
}

impl VisitQueue {
    fn new(turns: usize) -> Self {
        Self { turns: Slots::new(turns), sessions: Arc::new(Semaphore::new(turns + EXTRA_VISITED_SESSIONS)) }
    }
}

pub(crate) struct VisitTurns {
    ordinary: VisitQueue,
    all: VisitQueue,
}

impl VisitTurns {
    pub(crate) fn new() -> Self {
        Self { ordinary: VisitQueue::new(ORDINARY_VISIT_TURNS), all: VisitQueue::new(VISIT_TURNS) }
    }

    /// Returns the queues that a visit must pass, in order.
    pub(crate) fn queues(&self, kind: VisitKind) -> impl Iterator<Item = &VisitQueue> {
        let ordinary = (kind == VisitKind::Ordinary).then_some(&self.ordinary);
        ordinary.into_iter().chain([&self.all])
    }
}
