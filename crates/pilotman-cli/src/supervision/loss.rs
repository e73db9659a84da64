//! Decides when to signal and kill the job's command (the child) as its hold ends. This is a pure state machine: the
//! caller supplies the times and performs the actions.

use std::time::Duration;

use pilotman::LossReason;

use crate::args::on_lost::OnLost;

/// How long the child has to exit after it is signalled, if there is neither `--grace` nor a lease.
const DEFAULT_GRACE: Duration = Duration::from_secs(5);

/// Allows for the delay between the clock readings of one snapshot.
const SNAPSHOT_TOLERANCE: Duration = Duration::from_millis(250);

/// Returns the grace period: the time between signalling the child and the end of the hold.
///
/// The default is a sixth of the lease or of the hold limit `at_most`, whichever is shorter. Unless it comes from the
/// lease, it is at most [`DEFAULT_GRACE`].
pub(crate) fn grace(requested: Option<Duration>, lease: Option<Duration>, at_most: Option<Duration>) -> Duration {
    requested.unwrap_or_else(|| {
        let shortest = lease.into_iter().chain(at_most).min();
        shortest.map_or(DEFAULT_GRACE, |shortest| {
            if lease == Some(shortest) { shortest / 6 } else { DEFAULT_GRACE.min(shortest / 6) }
        })
    })
}

/// The state of the hold at one moment.
#[derive(Debug, Clone, Default)]
pub(super) struct HoldSnapshot {
    /// The time since the acquire.
    pub(crate) held: Duration,
    /// The time left on the lease, if there is one. A loss doesn't change it.
    pub(crate) remaining: Option<Duration>,
    /// Whether a renewal has failed.
    pub(crate) is_at_risk: bool,
    /// Set once the backend or the engine reports a loss.
    pub(crate) lost: Option<LossReason>,
}

/// The supervisor's next step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Action {
    /// Take the action of `--on-lost`, because the hold ends for this reason.
    Notify(LossReason),
    /// Kill the child's group.
    Kill,
    /// Release the lock. The child continues without it.
    Release,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Holding,
    /// The child was notified. `kill_at` is when to kill it, measured from the acquire. `None` means never.
    Notified {
        kill_at: Option<Duration>,
    },
    /// No action remains.
    Done,
}

/// Tracks one hold and decides when to signal or kill the child.
#[derive(Debug)]
pub(crate) struct Watchdog {
    on_lost: OnLost,
    grace: Duration,
    /// The hold limit (`--hold-at-most`).
    at_most: Option<Duration>,
    /// How much earlier than `at_most` the library may enforce the URL's hold limit.
    limit_tolerance: Duration,
    stage: Stage,
}

impl Watchdog {
    pub(crate) fn new(on_lost: OnLost, grace: Duration, at_most: Option<Duration>) -> Self {
        // A child that gets no signal needs no time to react, so it can use the whole hold.
        let grace = if on_lost == OnLost::Ignore { Duration::ZERO } else { grace };
        Self { on_lost, grace, at_most, limit_tolerance: Duration::ZERO, stage: Stage::Holding }
    }

    /// Allows for a hold limit in the URL. The library caps the time left on a lease at that limit, and counts from
    /// the grant of the first lock. That grant was at most `waited` ago. Pass `None` if the URL sets no limit.
    pub(crate) fn with_url_limit_after(self, waited: Option<Duration>) -> Self {
        Self { limit_tolerance: waited.map_or(Duration::ZERO, |waited| waited + SNAPSHOT_TOLERANCE), ..self }
    }

    /// Returns the action that is due. Call this method again after each action, and at the latest after the delay that
    /// [`Self::next_action_in`] returns.
    pub(super) fn step(&mut self, snapshot: &HoldSnapshot) -> Option<Action> {
        match self.stage {
            Stage::Holding => self.step_holding(snapshot),
            Stage::Notified { kill_at } => self.step_notified(snapshot, kill_at),
            Stage::Done => None,
        }
    }

    fn step_holding(&mut self, snapshot: &HoldSnapshot) -> Option<Action> {
        let (time_left, reason) = self.time_left(snapshot)?;
        if snapshot.lost.is_none() && time_left > self.grace {
            return None;
        }
        let kill_at = (self.on_lost == OnLost::Kill).then(|| {
            let margin = if snapshot.lost.is_some() { Duration::ZERO } else { self.kill_margin() };
            snapshot.held + time_left.min(self.grace).saturating_sub(margin)
        });
        self.stage = Stage::Notified { kill_at };
        Some(Action::Notify(reason))
    }

    fn step_notified(&mut self, snapshot: &HoldSnapshot, kill_at: Option<Duration>) -> Option<Action> {
        match kill_at {
            Some(kill_at) if snapshot.held >= kill_at => {
                self.stage = Stage::Done;
                Some(Action::Kill)
            }
            Some(kill_at) => {
                // A loss during the grace period may bring the kill forward.
                if snapshot.lost.is_some() {
                    let time_left = snapshot.remaining.unwrap_or(self.grace);
                    self.stage = Stage::Notified { kill_at: Some(kill_at.min(snapshot.held + time_left)) };
                }
                None
            }
            None if self.at_most.is_some_and(|limit| snapshot.held >= limit) => {
                self.stage = Stage::Done;
                Some(Action::Release)
            }
            None => None,
        }
    }

    /// Returns the time left and why the hold will end, or `None` if it has no deadline.
    fn time_left(&self, snapshot: &HoldSnapshot) -> Option<(Duration, LossReason)> {
        if let Some(reason) = &snapshot.lost {
            // Without a lease, the child gets the whole grace period.
            return Some((snapshot.remaining.unwrap_or(self.grace), reason.clone()));
        }
        let until_limit = self.at_most.map(|limit| limit.saturating_sub(snapshot.held));
        let time_left = snapshot.remaining.into_iter().chain(until_limit).min()?;
        let tolerance = if snapshot.is_at_risk { Duration::ZERO } else { self.limit_tolerance };
        let ends_at_limit = until_limit.is_some_and(|until_limit| until_limit - time_left <= tolerance);
        Some((time_left, if ends_at_limit { LossReason::HoldLimit } else { LossReason::Expired }))
    }

    /// Returns how long before the end of the hold to send `SIGKILL`. A killed process needs a moment to exit.
    fn kill_margin(&self) -> Duration {
        (self.grace / 4).min(Duration::from_millis(250))
    }

    /// Returns how long the guardians of nested jobs may still live, or `None` if the hold has no deadline. They run no
    /// work, so they can use half of the kill margin. After a loss, they get no more time than the child.
    pub(super) fn time_left_for_guardians(&self, snapshot: &HoldSnapshot) -> Option<Duration> {
        if snapshot.lost.is_some() {
            return Some(self.next_action_in(snapshot).unwrap_or_default());
        }
        self.time_left(snapshot).map(|(time_left, _)| time_left.saturating_sub(self.kill_margin() / 2))
    }

    /// Returns the time until the next action, if the state doesn't change.
    pub(super) fn next_action_in(&self, snapshot: &HoldSnapshot) -> Option<Duration> {
        match self.stage {
            Stage::Holding => self.time_left(snapshot).map(|(time_left, _)| time_left.saturating_sub(self.grace)),
            Stage::Notified { kill_at: Some(kill_at) } => Some(kill_at.saturating_sub(snapshot.held)),
            Stage::Notified { kill_at: None } => self.at_most.map(|limit| limit.saturating_sub(snapshot.held)),
            Stage::Done => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    fn lease(held: u64, remaining: u64) -> HoldSnapshot {
        HoldSnapshot { held: ms(held), remaining: Some(ms(remaining)), ..HoldSnapshot::default() }
    }

    fn lost(held: u64, remaining: Option<u64>) -> HoldSnapshot {
        HoldSnapshot { held: ms(held), remaining: remaining.map(ms), is_at_risk: false, lost: Some(LossReason::Gone) }
    }

    #[test]
    fn default_grace_scales_with_lease_and_hold_limit() {
        assert_eq!(grace(None, None, None), DEFAULT_GRACE);
        assert_eq!(grace(None, Some(ms(60_000)), None), ms(10_000));
        assert_eq!(grace(None, None, Some(ms(600_000))), DEFAULT_GRACE);
        assert_eq!(grace(None, Some(ms(30_000)), Some(ms(600))), ms(100));
        assert_eq!(grace(Some(ms(7)), Some(ms(30_000)), None), ms(7));
    }

    #[test]
    fn renewed_lease_causes_no_action() {
        let mut watchdog = Watchdog::new(OnLost::Kill, ms(5_000), None);
        assert_eq!(watchdog.step(&lease(100, 29_900)), None);
        assert_eq!(watchdog.next_action_in(&lease(100, 29_900)), Some(ms(24_900)));
        assert_eq!(watchdog.step(&lease(20_000, 30_000)), None);
    }

    #[test]
    fn sigterm_starts_grace_period_and_sigkill_precedes_expiry() {
        let mut watchdog = Watchdog::new(OnLost::Kill, ms(5_000), None);
        assert_eq!(watchdog.step(&lease(25_000, 5_000)), Some(Action::Notify(LossReason::Expired)));
        assert_eq!(watchdog.step(&lease(25_100, 4_900)), None);
        assert_eq!(watchdog.next_action_in(&lease(25_100, 4_900)), Some(ms(4_650)));
        assert_eq!(watchdog.step(&lease(29_749, 251)), None);
        assert_eq!(watchdog.step(&lease(29_750, 250)), Some(Action::Kill));
        assert_eq!(watchdog.step(&lease(29_750, 250)), None);
    }

    #[test]
    fn expired_lease_and_hold_limit_are_told_apart() {
        for (limit, waited, is_at_risk, reason) in [
            (30_000, None, true, LossReason::HoldLimit),
            (30_010, None, false, LossReason::Expired),
            (30_010, Some(ms(1)), false, LossReason::HoldLimit),
            (30_010, Some(ms(1)), true, LossReason::Expired),
            (32_000, Some(ms(1)), false, LossReason::Expired),
            (32_000, Some(ms(2_000)), false, LossReason::HoldLimit),
        ] {
            let mut watchdog = Watchdog::new(OnLost::Kill, ms(5_000), Some(ms(limit))).with_url_limit_after(waited);
            let snapshot = HoldSnapshot { is_at_risk, ..lease(25_000, 5_000) };
            assert_eq!(watchdog.step(&snapshot), Some(Action::Notify(reason)), "{limit} {waited:?}");
        }
    }

    #[test]
    fn late_renewal_does_not_call_off_the_kill() {
        let mut watchdog = Watchdog::new(OnLost::Kill, ms(400), None);
        assert!(watchdog.step(&lease(600, 400)).is_some());
        assert_eq!(watchdog.step(&lease(900, 1_000)), Some(Action::Kill));
    }

    #[test]
    fn reported_loss_kills_child_when_grace_or_lease_ends() {
        let mut watchdog = Watchdog::new(OnLost::Kill, ms(5_000), None);
        assert_eq!(watchdog.step(&lost(100, None)), Some(Action::Notify(LossReason::Gone)));
        assert_eq!(watchdog.next_action_in(&lost(100, None)), Some(ms(5_000)));
        assert_eq!(watchdog.step(&lost(5_100, None)), Some(Action::Kill));

        let mut watchdog = Watchdog::new(OnLost::Kill, ms(5_000), None);
        assert!(watchdog.step(&lost(100, Some(2_000))).is_some());
        assert_eq!(watchdog.next_action_in(&lost(100, Some(2_000))), Some(ms(2_000)));

        let mut watchdog = Watchdog::new(OnLost::Kill, ms(5_000), None);
        assert!(watchdog.step(&lost(100, Some(0))).is_some());
        assert_eq!(watchdog.step(&lost(100, Some(0))), Some(Action::Kill));
    }

    #[test]
    fn loss_during_the_grace_shortens_it() {
        let mut watchdog = Watchdog::new(OnLost::Kill, ms(5_000), None);
        assert!(watchdog.step(&lease(25_000, 5_000)).is_some());
        assert_eq!(watchdog.step(&lost(26_000, Some(1_000))), None);
        assert_eq!(watchdog.next_action_in(&lost(26_000, Some(1_000))), Some(ms(1_000)));
        assert_eq!(watchdog.step(&lost(27_000, None)), Some(Action::Kill));
    }

    #[test]
    fn nested_guardians_end_before_the_hold_and_with_the_grace_period_of_a_loss() {
        let mut watchdog = Watchdog::new(OnLost::Kill, ms(5_000), None);
        assert_eq!(watchdog.time_left_for_guardians(&HoldSnapshot::default()), None);
        assert_eq!(watchdog.time_left_for_guardians(&lease(29_750, 250)), Some(ms(125)));
        assert_eq!(watchdog.time_left_for_guardians(&lease(29_900, 100)), Some(ms(0)));
        assert!(watchdog.step(&lost(100, None)).is_some());
        assert_eq!(watchdog.time_left_for_guardians(&lost(5_070, None)), Some(ms(30)));
        assert_eq!(watchdog.step(&lost(5_100, None)), Some(Action::Kill));
        assert_eq!(watchdog.time_left_for_guardians(&lost(5_100, None)), Some(ms(0)));
    }

    #[test]
    fn limit_ends_a_hold_without_a_lease() {
        let mut watchdog = Watchdog::new(OnLost::Kill, ms(100), Some(ms(600)));
        let held_for = |held| HoldSnapshot { held: ms(held), ..HoldSnapshot::default() };
        assert_eq!(watchdog.step(&held_for(499)), None);
        assert_eq!(watchdog.next_action_in(&held_for(499)), Some(ms(1)));
        assert_eq!(watchdog.step(&held_for(500)), Some(Action::Notify(LossReason::HoldLimit)));
        assert_eq!(watchdog.step(&held_for(574)), None);
        assert_eq!(watchdog.step(&held_for(575)), Some(Action::Kill));
    }

    #[test]
    fn job_that_gets_no_signal_has_the_whole_hold() {
        let mut watchdog = Watchdog::new(OnLost::Ignore, ms(500), Some(ms(3_000)));
        assert_eq!(watchdog.step(&lease(1_000, 1)), None);
        assert_eq!(watchdog.step(&lease(2_999, 9_000)), None);
        assert_eq!(watchdog.next_action_in(&lease(2_999, 9_000)), Some(ms(1)));
        let at_limit = lease(3_000, 9_000);
        assert_eq!(watchdog.step(&at_limit), Some(Action::Notify(LossReason::HoldLimit)));
        assert_eq!(watchdog.step(&at_limit), Some(Action::Release));
    }

    #[cfg(unix)]
    #[test]
    fn job_that_is_not_killed_continues_without_lock() {
        let held_for = |held| HoldSnapshot { held: ms(held), ..HoldSnapshot::default() };
        let mut watchdog = Watchdog::new(OnLost::Signal(crate::platform::Signal::SIGUSR1), ms(100), Some(ms(600)));
        assert_eq!(watchdog.step(&held_for(500)), Some(Action::Notify(LossReason::HoldLimit)));
        assert_eq!(watchdog.step(&held_for(599)), None);
        assert_eq!(watchdog.step(&held_for(600)), Some(Action::Release));
        assert_eq!(watchdog.step(&held_for(700)), None);

        let mut watchdog = Watchdog::new(OnLost::Ignore, ms(100), None);
        assert_eq!(watchdog.step(&lost(5, None)), Some(Action::Notify(LossReason::Gone)));
        assert_eq!((watchdog.step(&lost(9_000, None)), watchdog.next_action_in(&lost(9_000, None))), (None, None));
    }
}
