//! The signal that ends a wait on the server.

use std::time::Duration;

use pilotman_core::backend::{AttemptId, Events};
use tokio::sync::watch;

/// Why a wait should end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StopReason {
    /// The waiter's turn is over. It still wants the lock.
    Displaced,
    /// Nobody wants the lock any more.
    Unwanted,
}

/// A signal to cancel a wait, because its caller no longer wants the lock or has to make room for another waiter.
#[derive(Debug, Clone)]
pub struct Stop {
    reason: watch::Sender<Option<StopReason>>,
    /// Where to report the wait's signs of life. An upgrade has no attempt.
    attempt: Option<(Events, AttemptId)>,
}

impl Stop {
    pub(crate) fn new() -> (Stopper, Self) {
        let reason = watch::Sender::new(None);
        (Stopper(reason.clone()), Self { reason, attempt: None })
    }

    pub(crate) fn reporting_to(self, events: Events, id: AttemptId) -> Self {
        Self { attempt: Some((events, id)), ..self }
    }

    /// Reports a sign that the server still keeps this session waiting, and when the next one is due. Without such
    /// signs, a wait with a timeout takes a second session near its end, to tell a holder from a silent server.
    pub fn still_waiting(&self, next_within: Duration) {
        if let Some((events, id)) = &self.attempt {
            events.still_waiting(*id, next_within);
        }
    }

    /// Completes when cancellation is requested.
    ///
    /// # Errors
    ///
    /// None.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    ///
    /// # Cost
    ///
    /// None.
    pub async fn requested(&mut self) {
        // This can't fail, because `self` is a sender.
        let _ = self.reason.subscribe().wait_for(Option::is_some).await;
    }

    /// Returns whether cancellation was requested.
    pub fn is_requested(&self) -> bool {
        self.reason.borrow().is_some()
    }

    /// Returns whether only the waiter's turn is over.
    pub fn is_displacement(&self) -> bool {
        *self.reason.borrow() == Some(StopReason::Displaced)
    }

    /// Withdraws a displacement, for a driver that can't reach the server to cancel the wait. The pool asks again
    /// later. Returns `false` if the wait must end all the same, because nobody wants the lock.
    pub fn decline(&self) -> bool {
        self.reason.send_if_modified(|reason| reason.take_if(|reason| *reason == StopReason::Displaced).is_some())
    }
}

/// The pool's end of a [`Stop`]. Dropping it stops the wait.
pub(crate) struct Stopper(watch::Sender<Option<StopReason>>);

impl Stopper {
    pub(crate) fn request(&self, reason: StopReason) {
        self.0.send_replace(Some(reason));
    }

    /// Completes when the driver has declined the latest request.
    pub(crate) async fn declined(&self) {
        // This can't fail, because `self` is a sender.
        let _ = self.0.subscribe().wait_for(Option::is_none).await;
    }
}

impl Drop for Stopper {
    fn drop(&mut self) {
        self.request(StopReason::Unwanted);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_displacement_can_be_declined() {
        let (stopper, stop) = Stop::new();
        stopper.request(StopReason::Displaced);
        assert!(stop.is_requested() && stop.is_displacement());
        assert!(stop.decline());
        assert!(!stop.is_requested());

        stopper.request(StopReason::Displaced);
        drop(stopper);
        assert!(!stop.decline());
        assert!(stop.is_requested() && !stop.is_displacement());
    }
}
