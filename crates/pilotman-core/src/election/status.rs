//! Whether this process leads.

use std::future::pending;
use std::pin::pin;

use tokio::sync::watch;

use crate::Held;
use crate::select::{Either, either};

/// The hold of a candidate's current term.
pub(super) type CurrentTerm = watch::Sender<Option<Held>>;

/// A cloneable handle that says whether a [`Candidate`](super::Candidate) leads, for example to a load balancer.
#[derive(Debug, Clone)]
pub struct LeaderStatus {
    current: watch::Receiver<Option<Held>>,
    /// The token of the term that `changed` reported last.
    reported: Option<u64>,
}

impl LeaderStatus {
    pub(super) fn new(current: &CurrentTerm) -> Self {
        Self { current: current.subscribe(), reported: None }
    }

    /// Returns whether the candidate leads now. Checks the clock, and sends nothing.
    ///
    /// The answer is `false` as soon as the lease's deadline has passed, the lock is lost, the leader begins to resign,
    /// or its [`Leadership`](super::Leadership) is dropped. That holds even if the candidate's task hasn't run since.
    pub fn is_leader(&self) -> bool {
        self.live_hold().is_some()
    }

    /// Waits until a term begins (`Some(true)`) or ends (`Some(false)`). Returns `None` once the candidate is dropped
    /// and the end of its last term is reported.
    ///
    /// A new handle reports a term that has already begun. A slow caller gets only the latest state, so it can see
    /// `Some(true)` twice in a row, for two terms.
    ///
    /// # Cancel safety
    ///
    /// No change is lost if the future is dropped.
    pub async fn changed(&mut self) -> Option<bool> {
        loop {
            self.current.mark_unchanged();
            let held = self.live_hold();
            let token = held.as_ref().and_then(Held::token);
            if token != self.reported {
                self.reported = token;
                return Some(held.is_some());
            }
            let lost = async {
                match held {
                    Some(held) => held.lost().await,
                    None => pending().await,
                }
            };
            if let Either::First(Err(_)) = either(pin!(self.current.changed()), pin!(lost)).await {
                return None;
            }
        }
    }

    fn live_hold(&self) -> Option<Held> {
        let held = self.current.borrow().clone();
        held.filter(|held| held.ensure_held().is_ok())
    }
}

/// Shows a term to the candidate's [`LeaderStatus`] handles until it is dropped.
#[derive(Debug)]
pub(super) struct StatusGuard {
    current: CurrentTerm,
    token: Option<u64>,
}

impl StatusGuard {
    pub(super) fn new(current: &CurrentTerm, held: &Held) -> Self {
        current.send_replace(Some(held.clone()));
        Self { current: current.clone(), token: held.token() }
    }
}

impl Drop for StatusGuard {
    fn drop(&mut self) {
        // The guard of a lost term may outlive the start of the next term.
        self.current.send_if_modified(|current| current.take_if(|held| held.token() == self.token).is_some());
    }
}
