//! Decides what a change does after a request that hasn't succeeded, and whether its next one may be part of a
//! [batch](crate::batch). It does no I/O.

use std::time::Duration;

use pilotman_core::Error;
use pilotman_core::backend::BackendError;
use pilotman_core::clock::Time;

/// How many conflicts in a row one change accepts although the record is unchanged.
const MAX_FALSE_CONFLICTS: u32 = 64;
/// A crowd can keep a call from writing. Unless it is a wait, the call then fails after this many operation timeouts.
/// The engine would end it after 16, with an error that blames the store instead of the crowd.
pub(crate) const CONFLICT_TIMEOUTS: u32 = 12;
/// Keeps a change from spinning on a locked row of a fast store.
const SHORTEST_ROW_PAUSE: Duration = Duration::from_millis(2);

/// What follows a write that hasn't succeeded. Each new try begins with a read.
#[derive(Debug)]
pub(crate) enum Next {
    /// The write has relied on an outdated view. That is normal, and no sign of a crowd.
    Reread,
    /// Another writer was faster, so try again after a random pause.
    BackOff,
    /// Try again at once, as the connection may only have been too old.
    Retry,
    /// Another session has locked the row, so try again after this time.
    AwaitRow(Duration),
    /// Try again after the pause that this error asks for.
    Pause(Error),
    Fail(Error),
}

/// The view on which a write has relied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Basis {
    /// The last state seen, or a peek.
    Cached,
    /// A current view.
    Current,
    /// A current view that is the same as the one before it. Nobody has written, so a conflict in between was *false*.
    Unchanged,
}

/// The failures of one change so far.
pub(crate) struct Retries {
    /// The conflicts of writes that relied on a current view.
    conflicts: u32,
    /// How many of the latest ones were false.
    false_conflicts: u32,
    has_retried: bool,
    /// Since when the row has been locked without changing.
    locked_since: Option<Time>,
    gives_up: Time,
    /// Once this is false, the change goes alone until its end.
    may_share: bool,
    has_repeated_read: bool,
    is_attempt: bool,
}

impl Retries {
    /// For a change that ends as crowded if it still has conflicts at the time `gives_up`.
    pub(crate) fn new(gives_up: Time, may_share: bool) -> Self {
        Self {
            conflicts: 0,
            false_conflicts: 0,
            has_retried: false,
            locked_since: None,
            gives_up,
            may_share,
            has_repeated_read: false,
            is_attempt: false,
        }
    }

    /// The same for an attempt.
    pub(crate) fn for_attempt(gives_up: Time, may_share: bool) -> Self {
        Self { is_attempt: true, ..Self::new(gives_up, may_share) }
    }

    pub(crate) fn may_share(&self) -> bool {
        self.may_share
    }

    /// For a change whose view shows that others use the lock.
    pub(crate) fn go_alone(&mut self) {
        self.may_share = false;
    }

    /// Returns whether a read whose batch has failed is repeated at once. One broken connection must not fail a whole
    /// batch of callers, so the read goes in a second batch, and then alone.
    pub(crate) fn repeats_batched_read(&mut self, error: &Error) -> bool {
        if !may_repeat_at_once(error) {
            return false;
        }
        self.may_share &= !self.has_repeated_read;
        self.has_repeated_read = true;
        true
    }

    /// For a write that a batch has left out, because only a request of its own shows what is wrong with it.
    pub(crate) fn after_unsent_write(&mut self) -> Next {
        self.go_alone();
        Next::Reread
    }

    pub(crate) fn conflicts(&self) -> u32 {
        self.conflicts
    }

    /// For a write that was decided at the time `decided`, and whose condition has failed.
    pub(crate) fn after_conflict(&mut self, basis: Basis, decided: Time) -> Next {
        // A write that waits in line after its read would lose every further race too. But an attempt's cached view is
        // outdated whenever another replica has had the lock since, however long ago.
        if !(self.is_attempt && basis == Basis::Cached) {
            self.go_alone();
        }
        if self.false_conflicts == MAX_FALSE_CONFLICTS {
            return Next::Fail(always_conflicts());
        }
        // One slow try is no sign of a crowd.
        if decided > self.gives_up && self.conflicts > 0 {
            return Next::Fail(Error::crowded());
        }
        match basis {
            Basis::Cached => return Next::Reread,
            Basis::Current => self.false_conflicts = 0,
            Basis::Unchanged => self.false_conflicts += 1,
        }
        self.conflicts += 1;
        Next::BackOff
    }

    /// For a write that was left out because another session has locked its row. That is usually another write, so the
    /// first pause is half a `write_time`. The pauses then double, until the row has stayed the same for `limit`.
    pub(crate) fn after_locked_row(
        &mut self,
        basis: Basis,
        decided: Time,
        write_time: Duration,
        limit: Duration,
    ) -> Next {
        if basis != Basis::Unchanged {
            self.locked_since = None;
        }
        let waited = decided.since(*self.locked_since.get_or_insert(decided));
        if waited >= limit {
            return Next::Fail(locked_row());
        }
        if decided > self.gives_up {
            return Next::Fail(Error::crowded());
        }
        let pause = waited.max(write_time / 2).max(SHORTEST_ROW_PAUSE);
        Next::AwaitRow(pause.min(limit / 4))
    }

    /// For a write that has failed. The pauses have a time limit of their own.
    pub(crate) fn after_error(&mut self, error: Error) -> Next {
        if error.retry_after().is_some() {
            return Next::Pause(error);
        }
        if !error.is_retryable() || self.has_retried {
            return Next::Fail(error);
        }
        self.has_retried = true;
        Next::Retry
    }

    /// For a write whose batch has failed. A brief fault must not fail all callers at once, so an attempt gets a last
    /// try of its own. The engine repeats the other changes by itself.
    pub(crate) fn after_error_of_batch(&mut self, error: Error) -> Next {
        match self.after_error(error) {
            Next::Fail(error) if self.is_attempt && error.is_retryable() => {
                self.go_alone();
                Next::Retry
            }
            next => next,
        }
    }
}

/// Returns whether a read may be repeated without a pause. After a silence, that would make the timeouts add up.
fn may_repeat_at_once(error: &Error) -> bool {
    error.is_retryable() && error.retry_after().is_none() && !error.is_silent()
}

fn always_conflicts() -> Error {
    Error::unavailable(format!("the store refused {MAX_FALSE_CONFLICTS} writes in a row, but the lock didn't change"))
        .with_advice("check its conditional writes with `pilotman doctor`")
}

fn locked_row() -> Error {
    Error::unavailable("another session keeps the lock's row locked")
        .with_advice("look for a transaction on the lock table that stays open, or for commits that hang")
}

#[cfg(test)]
mod tests {
    use pilotman_core::backend::{Cause, Effect};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn at(seconds: u32) -> Time {
        Time::ZERO.after(SECOND * seconds)
    }

    fn fails_with(next: Next, text: &str) -> bool {
        matches!(next, Next::Fail(error) if error.to_string().contains(text))
    }

    #[test]
    fn an_outdated_view_is_read_again_and_counts_as_no_conflict() {
        let mut retries = Retries::new(at(12), true);
        assert!(matches!(retries.after_conflict(Basis::Cached, at(0)), Next::Reread));
        assert_eq!(retries.conflicts(), 0);
    }

    #[test]
    fn conflicts_end_a_change_after_its_time() {
        let mut retries = Retries::new(at(12), true);
        for second in 0..=12 {
            assert!(matches!(retries.after_conflict(Basis::Current, at(second)), Next::BackOff));
        }
        assert!(fails_with(retries.after_conflict(Basis::Current, at(13)), "too many processes"));
    }

    #[test]
    fn a_late_first_conflict_gets_another_try() {
        let mut retries = Retries::new(at(12), true);
        assert!(matches!(retries.after_conflict(Basis::Current, at(60)), Next::BackOff));
    }

    #[test]
    fn only_false_conflicts_in_a_row_end_a_wait() {
        let mut retries = Retries::new(Time::NEVER, true);
        let almost_too_many = [Basis::Unchanged; 63];
        for basis in [&almost_too_many[..], &[Basis::Current], &almost_too_many, &[Basis::Unchanged]].concat() {
            assert!(matches!(retries.after_conflict(basis, at(3600)), Next::BackOff));
        }
        assert!(fails_with(retries.after_conflict(Basis::Unchanged, at(3600)), "refused 64 writes"));
    }

    #[test]
    fn pauses_for_a_locked_row_double_until_the_limit_unless_the_row_changes() {
        let mut retries = Retries::new(at(36), true);
        let mut after = |basis, second| retries.after_locked_row(basis, at(second), SECOND * 2, SECOND * 16);
        for (second, pause) in [(0, 1), (1, 1), (2, 2), (4, 4), (8, 4)] {
            assert!(matches!(after(Basis::Unchanged, second), Next::AwaitRow(time) if time == SECOND * pause));
        }
        assert!(matches!(after(Basis::Current, 12), Next::AwaitRow(SECOND)));
        assert!(matches!(after(Basis::Unchanged, 27), Next::AwaitRow(_)));
        assert!(fails_with(after(Basis::Unchanged, 28), "row locked"));
        assert!(fails_with(after(Basis::Current, 37), "too many processes"));
    }

    #[test]
    fn an_outage_gets_one_retry_and_a_mistake_none() {
        let mut retries = Retries::new(at(12), true);
        assert!(fails_with(retries.after_error(Error::misconfigured("denied")), "denied"));
        assert!(matches!(retries.after_error(Error::unavailable("reset")), Next::Retry));
        assert!(fails_with(retries.after_error(Error::unavailable("reset")), "reset"));
    }

    #[test]
    fn a_requested_pause_does_not_use_up_the_retry() {
        let mut retries = Retries::new(at(12), true);
        for _ in 0..3 {
            let throttled = Error::unavailable("slow down").with_retry_after(Some(SECOND));
            assert!(matches!(retries.after_error(throttled), Next::Pause(_)));
        }
        assert!(matches!(retries.after_error(Error::unavailable("reset")), Next::Retry));
    }

    #[test]
    fn a_failed_batch_is_shared_once_more_and_then_its_members_go_alone() {
        let reset = || Error::unavailable("reset");
        let mut read = Retries::new(at(12), true);
        let mut attempt = Retries::for_attempt(at(12), true);
        for may_share in [true, false] {
            assert!(read.repeats_batched_read(&reset()));
            assert!(matches!(attempt.after_error_of_batch(reset()), Next::Retry));
            assert_eq!([read.may_share(), attempt.may_share()], [may_share; 2]);
        }
        assert!(fails_with(attempt.after_error(reset()), "reset"));
    }

    #[test]
    fn only_a_prompt_and_transient_failure_of_a_read_is_repeated_at_once() {
        let broken = || Error::unavailable("the connection was reset");
        assert!(may_repeat_at_once(&broken()));
        assert!(!may_repeat_at_once(&broken().with_cause(Cause::Silence).with_effect(Effect::None)));
        assert!(!may_repeat_at_once(&broken().with_retry_after(Some(Duration::from_secs(1)))));
        assert!(!may_repeat_at_once(&Error::unsupported("the record is too new")));
    }
}
