//! Opens sessions one at a time. If many callers need a session at once, the first caller opens one and the others
//! share it. Callers that can't share a session log in side by side.

use std::sync::{Mutex, PoisonError};

use pilotman_core::Error;
use tokio::sync::watch;

/// Allows one caller at a time to open a session.
#[derive(Debug, Default)]
pub(crate) struct ConnectGate {
    permit: tokio::sync::Mutex<()>,
    /// How many callers still log in after [`ConnectPermit::admit_next`].
    parallel_logins: watch::Sender<usize>,
    failures: Mutex<Failures>,
}

#[derive(Debug, Default)]
struct Failures {
    count: u64,
    last: Option<Error>,
}

/// The right to open a session.
#[derive(Debug)]
pub(crate) struct ConnectPermit<'a> {
    gate: &'a ConnectGate,
    /// `None` after [`Self::admit_next`].
    lock: Option<tokio::sync::MutexGuard<'a, ()>>,
    /// The number of failures when the permit was requested.
    earlier_failures: u64,
}

impl ConnectGate {
    /// Waits for the caller's turn. `room` returns how many more sessions the pool may have. If running logins may
    /// use up that room, also waits for their results.
    pub(crate) async fn permit(&self, room: impl Fn() -> usize + Send + Sync) -> ConnectPermit<'_> {
        let earlier_failures = self.failure_count();
        let lock = Some(self.permit.lock().await);
        // This can't fail, because `self` has the sender.
        let _ = self.parallel_logins.subscribe().wait_for(|logins| *logins == 0 || *logins < room()).await;
        ConnectPermit { lock, gate: self, earlier_failures }
    }

    /// Returns how many connects have failed so far.
    pub(crate) fn failure_count(&self) -> u64 {
        self.failures().count
    }

    fn failures(&self) -> std::sync::MutexGuard<'_, Failures> {
        self.failures.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for ConnectPermit<'_> {
    fn drop(&mut self) {
        if self.lock.is_none() {
            self.gate.parallel_logins.send_modify(|logins| *logins -= 1);
        }
    }
}

impl ConnectPermit<'_> {
    /// Gives the next caller its turn while this one logs in.
    pub(crate) fn admit_next(&mut self) {
        if let Some(_lock) = self.lock.take() {
            self.gate.parallel_logins.send_modify(|logins| *logins += 1);
        }
    }

    /// Returns the error of another caller that failed to connect while this one waited. This caller would fail too,
    /// after the same delay.
    pub(crate) fn failure_while_waiting(&self) -> Option<Error> {
        let failures = self.gate.failures();
        failures.last.clone().filter(|_| failures.count > self.earlier_failures)
    }

    pub(crate) fn record_failure(&self, error: &Error) {
        let mut failures = self.gate.failures();
        failures.count += 1;
        failures.last = Some(error.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn waiting_caller_gets_the_error_of_a_failed_connect() {
        let gate = ConnectGate::default();
        let first = gate.permit(|| 1).await;
        assert!(first.failure_while_waiting().is_none());
        let second = gate.permit(|| 1);
        let mut second = std::pin::pin!(second);
        tokio::select! {
            biased;
            _ = &mut second => panic!("two callers had a permit"),
            () = std::future::ready(()) => {}
        }
        first.record_failure(&Error::unavailable("down"));
        drop(first);
        assert_eq!(second.await.failure_while_waiting().unwrap().to_string(), Error::unavailable("down").to_string());
        assert!(gate.permit(|| 1).await.failure_while_waiting().is_none(), "a later caller tries again");
    }
}
