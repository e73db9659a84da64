//! The end of a wait, and the questions on the way there.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use super::{LockQueue, Wait};
use crate::Result;
use crate::clock::{Sleep, Time};

/// The backend is asked whether others have the lock after a quarter of the limit, but after this time at the latest. The
/// question is an attempt and can take a permit for a moment, so a server that is only slow is given time to answer.
const FIRST_QUESTION: Duration = Duration::from_secs(1);
/// An answer may come this late. Whoever waits for a few milliseconds only, on a busy machine, is to hear of others who
/// have the lock, and not of an outage.
pub(super) const GRACE: Duration = Duration::from_millis(20);

/// See the [module](self).
pub(super) struct TimeLimit {
    limit: Duration,
    since: Time,
    ends: Time,
    /// Rings at the end, and before it whenever the backend is to be asked.
    timer: Sleep,
    pause: Duration,
    /// Others are known to have had the lock during this wait.
    is_contended: bool,
}

impl TimeLimit {
    /// Of a wait whose limit counts from `came`. Also one without an end asks: it outlasts an outage only if others had the
    /// lock.
    pub(super) fn new(lock_queue: &LockQueue, wait: Wait, came: Time, is_contended: bool) -> Self {
        let clock = lock_queue.engine.clock.clone();
        let (limit, since) = match wait {
            Wait::For(limit) => (limit, came),
            Wait::No | Wait::Forever => (Duration::MAX, clock.now()),
        };
        let (ends, pause) = (since.after(limit), (limit / 4).min(FIRST_QUESTION));
        let first = if is_contended { ends } else { since.after(pause) };
        Self { limit, since, ends, timer: Sleep::until(clock, first), pause, is_contended }
    }

    /// Completes when the time is over: successfully if others had the lock.
    pub(super) fn poll(&mut self, lock_queue: &Arc<LockQueue>, cx: &mut Context<'_>) -> Poll<Result<()>> {
        let clock = &lock_queue.engine.clock;
        loop {
            std::task::ready!(Pin::new(&mut self.timer).poll(cx));
            let (now, last) = (clock.now(), self.ends.after(GRACE));
            self.is_contended = self.is_contended || lock_queue.is_contended_since(self.since);
            let next = match self.is_contended {
                true if now >= self.ends => return Poll::Ready(Ok(())),
                true => self.ends,
                false if now >= last => return Poll::Ready(Err(lock_queue.no_answer(self.since, self.limit))),
                false if now >= self.ends => last,
                false => {
                    lock_queue.ask_in_background();
                    self.pause *= 2;
                    now.after(self.pause).min(self.ends)
                }
            };
            self.timer = Sleep::until(clock.clone(), next);
        }
    }
}
