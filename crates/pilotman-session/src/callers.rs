//! Restarts the operation timeouts of the callers that wait for a session, whenever its server answers. A caller's
//! command may need several statements, or wait behind others, and the timeout applies to each of them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use pilotman_core::backend::Budget;
use pilotman_core::clock::Time;

/// The shortest time between two restarts. A busy session has many callers and many answers.
const MIN_INTERVAL: Duration = Duration::from_millis(5);

tokio::task_local! {
    static CURRENT: Arc<Callers>;
}

/// Reports that the server of the current task's session has answered.
pub(crate) fn note_answer(now: Time) {
    // Outside a session's task, nobody waits.
    let _ = CURRENT.try_with(|callers| callers.restart(now));
}

/// The callers that wait for one session.
#[derive(Debug, Default)]
pub(crate) struct Callers(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    budgets: BTreeMap<u64, Budget>,
    next_id: u64,
    next_restart: Time,
}

/// Counts as one of the [`Callers`] until it is dropped.
pub(crate) struct Caller(Arc<Callers>, u64);

impl Drop for Caller {
    fn drop(&mut self) {
        self.0.state().budgets.remove(&self.1);
    }
}

impl Callers {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds the engine's call that is being polled.
    pub(crate) fn join(self: &Arc<Self>) -> Caller {
        let mut state = self.state();
        let id = state.next_id;
        state.next_id += 1;
        state.budgets.insert(id, Budget::current());
        Caller(self.clone(), id)
    }

    /// Runs `work`, whose calls of [`note_answer`] concern these callers.
    pub(crate) fn serve<F: Future>(self: Arc<Self>, work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, work)
    }

    fn restart(&self, now: Time) {
        let mut state = self.state();
        if now >= state.next_restart {
            state.next_restart = now.after(MIN_INTERVAL);
            state.budgets.values().for_each(Budget::restart);
        }
    }
}
