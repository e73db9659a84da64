//! Lets a few visits run at a time. A *visit* is a backend's own query, such as a record or a listing.

use std::sync::Arc;

use pilotman_core::unstable::Slots;
use tokio::sync::Semaphore;

use crate::pool::limits::{VISIT_TURNS, VISITED_SESSIONS};

pub(crate) struct VisitTurns {
    pub(crate) turns: Slots,
    /// The right to occupy a session. Unlike the turn, it stays with the query if the caller gives up.
    pub(crate) sessions: Arc<Semaphore>,
}

impl VisitTurns {
    pub(crate) fn new() -> Self {
        Self { turns: Slots::new(VISIT_TURNS), sessions: Arc::new(Semaphore::new(VISITED_SESSIONS)) }
    }
}
