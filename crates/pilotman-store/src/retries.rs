//! Decides what a change does after a write that hasn't succeeded. It does no I/O.

use std::time::Duration;

use pilotman_core::Error;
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
}

impl Retries {
    /// For a change that may have any number of conflicts.
    pub(crate) fn without_time_limit() -> Self {
        Self { conflicts: 0, false_conflicts: 0, has_retried: false, locked_since: None, gives_up: Time::NEVER }
    }

    pub(crate) fn new(now: Time, operation_timeout: Duration) -> Self {
        Self { gives_up: now.after(operation_timeout * CONFLICT_TIMEOUTS), ..Self::without_time_limit() }
    }

    pub(crate) fn conflicts(&self) -> u32 {
        self.conflicts
    }

    /// For a write that was decided at the time `decided`, and whose condition has failed.
    pub(crate) fn after_conflict(&mut self, basis: Basis, decided: Time) -> Next {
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
}

/// Returns whether a read may be repeated without a pause. After a silence, that would make the timeouts add up.
pub(crate) fn may_repeat_at_once(error: &Error) -> bool {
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
        let mut retries = Retries::new(at(0), SECOND);
        assert!(matches!(retries.after_conflict(Basis::Cached, at(0)), Next::Reread));
        assert_eq!(retries.conflicts(), 0);
    }

    #[test]
    fn conflicts_end_a_change_after_twelve_timeouts() {
        let mut retries = Retries::new(at(0), SECOND);
        for second in 0..=12 {
            assert!(matches!(retries.after_conflict(Basis::Current, at(second)), Next::BackOff));
        }
        assert!(fails_with(retries.after_conflict(Basis::Current, at(13)), "too many processes"));
    }

    #[test]
    fn a_late_first_conflict_gets_another_try() {
        let mut retries = Retries::new(at(0), SECOND);
        assert!(matches!(retries.after_conflict(Basis::Current, at(60)), Next::BackOff));
    }

    #[test]
    fn only_false_conflicts_in_a_row_end_a_wait() {
        let mut retries = Retries::without_time_limit();
        let almost_too_many = [Basis::Unchanged; 63];
        for basis in [&almost_too_many[..], &[Basis::Current], &almost_too_many, &[Basis::Unchanged]].concat() {
            assert!(matches!(retries.after_conflict(basis, at(3600)), Next::BackOff));
        }
        assert!(fails_with(retries.after_conflict(Basis::Unchanged, at(3600)), "refused 64 writes"));
    }

    #[test]
    fn pauses_for_a_locked_row_double_until_the_limit_unless_the_row_changes() {
        let mut retries = Retries::new(at(0), SECOND * 3);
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
        let mut retries = Retries::new(at(0), SECOND);
        assert!(fails_with(retries.after_error(Error::misconfigured("denied")), "denied"));
        assert!(matches!(retries.after_error(Error::unavailable("reset")), Next::Retry));
        assert!(fails_with(retries.after_error(Error::unavailable("reset")), "reset"));
    }

    #[test]
    fn a_requested_pause_does_not_use_up_the_retry() {
        let mut retries = Retries::new(at(0), SECOND);
        for _ in 0..3 {
            let throttled = Error::unavailable("slow down").with_retry_after(Some(SECOND));
            assert!(matches!(retries.after_error(throttled), Next::Pause(_)));
        }
        assert!(matches!(retries.after_error(Error::unavailable("reset")), Next::Retry));
    }

    #[test]
    fn only_a_prompt_and_transient_failure_of_a_read_is_repeated_at_once() {
        let broken = || Error::unavailable("the connection was reset");
        assert!(may_repeat_at_once(&broken()));
        assert!(!may_repeat_at_once(&broken().silent().no_effect(true)));
        assert!(!may_repeat_at_once(&broken().with_retry_after(Some(Duration::from_secs(1)))));
        assert!(!may_repeat_at_once(&Error::unsupported("the record is too new")));
    }
}
