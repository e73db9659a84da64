//! The phases in which the job runs: passes signals on, watches the hold, and ends the job's processes in time.

use std::time::Duration;

use pilotman::clock::Time;

use super::loss::{Action, HoldSnapshot, Watchdog};
use super::main_loop::MainLoop;
use super::watch::{HoldWatch, Observation};
use crate::args::on_lost::OnLost;
use crate::exit::{Code, Ending, Failure};
use crate::output::events::{Event, Reporter};
use crate::platform::{Demand, ProcessTree, now};

/// How long the guardian of a nested `pilotman run` may outlive the first kill, to release its lock.
const NESTED_RELEASE_TIMEOUT: Duration = Duration::from_millis(100);

/// A command that survives a kill this long is reported as overdue, and the kill is then repeated less often.
const KILL_TIMEOUT: Duration = Duration::from_secs(1);

/// Signals that come this soon after the first count as the same one. `pkill pilotman` signals the guardian, and also
/// the wrapper, which passes its signal on.
const REPEAT_WINDOW: Duration = Duration::from_millis(250);

/// How a job has ended.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Outcome {
    pub(crate) ending: Ending,
    /// The lock was lost, or reached its time limit, while the job ran.
    pub(crate) lost: bool,
    pub(super) wrapper_died: bool,
    /// The job ended in response to a forwarded signal.
    pub(super) was_asked_to_end: bool,
    pub(super) has_inherited_lock: bool,
}

impl Outcome {
    /// A lost lock outweighs the job's own status.
    pub(crate) fn final_ending(self) -> Ending {
        if self.lost { Code::Lost.into() } else { self.ending }
    }
}

/// What has happened to the job, and what follows from that.
#[derive(Debug, Default)]
struct Progress {
    /// The hold is lost or about to end, and the action of `--on-lost` has been taken.
    lost: bool,
    wrapper_died: bool,
    was_terminated: bool,
    /// When a signal first asked the job to stop.
    first_stop_at: Option<Time>,
    /// The last [ambiguous](Demand::Ambiguous) signal, and when it came.
    ambiguous_signal: Option<(i32, Time)>,
    /// When the command ended. Set only if the processes that it left behind (*leftovers*) must end too.
    ended_at: Option<Time>,
    were_leftovers_signalled: bool,
    /// When the first kill was due.
    killing_since: Option<Time>,
    is_overdue: bool,
    /// Whether the job goes on without its lock.
    is_released: bool,
}

impl Progress {
    fn note(&mut self, request: Demand, now: Time) {
        // Check before noting this signal. The first one, such as a service's stop, must not cut a cleanup short.
        let is_second_signal = self.first_stop_at.is_some_and(|first| now.since(first) >= REPEAT_WINDOW);
        let ends_grace = self.are_leftovers_in_grace() && is_second_signal;
        // An ambiguous signal counts only after the command's end, because an earlier one may have asked for a reload.
        if matches!(request, Demand::End) || self.ended_at.is_some() {
            self.first_stop_at.get_or_insert(now);
        }
        match request {
            Demand::End => self.was_terminated = true,
            Demand::Ambiguous { signal } => self.ambiguous_signal = Some((signal, now)),
            Demand::Die => self.wrapper_died = true,
        }
        if self.wrapper_died || self.were_leftovers_signalled || ends_grace {
            self.killing_since.get_or_insert(now);
        }
    }

    /// Returns whether the hold is ending, and only leftovers use its grace period. That implies `--on-lost kill`.
    fn are_leftovers_in_grace(&self) -> bool {
        self.lost && self.ended_at.is_some()
    }

    /// Returns whether a forwarded signal explains the command's end. An ambiguous one counts only if the command died
    /// of it, or ended within the grace period after it.
    fn was_asked_to_end(&self, ending: Ending, grace: Duration, now: Time) -> bool {
        let explains =
            |(signal, sent)| ending == Ending::ChildSignal(signal) || self.ended_at.unwrap_or(now).since(sent) <= grace;
        self.was_terminated || self.ambiguous_signal.is_some_and(explains)
    }
}

pub(crate) struct Supervisor<'a> {
    main_loop: &'a MainLoop,
    reporter: &'a Reporter,
    job: ProcessTree<'a>,
    hold: &'a mut dyn HoldWatch,
    rules: Rules,
    progress: Progress,
    /// The last known state of the hold.
    snapshot: HoldSnapshot,
}

/// When and how to end the job.
#[derive(Debug)]
pub(crate) struct Rules {
    pub(crate) watchdog: Watchdog,
    pub(crate) on_lost: OnLost,
    pub(crate) grace: Duration,
    /// Whether processes may outlive the lock after the command has exited normally.
    pub(crate) allows_daemons: bool,
    pub(crate) acquired: Time,
}

impl<'a> Supervisor<'a> {
    pub(crate) fn new(
        main_loop: &'a MainLoop,
        reporter: &'a Reporter,
        job: ProcessTree<'a>,
        hold: &'a mut dyn HoldWatch,
        rules: Rules,
    ) -> Self {
        Self { main_loop, reporter, job, hold, rules, progress: Progress::default(), snapshot: HoldSnapshot::default() }
    }

    /// Returns when the job has ended. After an error, it has been killed.
    pub(crate) async fn run(mut self) -> Result<Outcome, Failure> {
        let main_loop = self.main_loop;
        loop {
            if let Some(ending) = self.job.ending()? {
                // A signal for all processes may have ended the command before this process has read it. Left unread,
                // it would make the end look voluntary, and the command's leftovers could outlive the lock.
                main_loop.collect_notices()?;
                self.forward_notices()?;
                if !self.awaits_leftovers(ending) {
                    return self.finish(ending);
                }
            }
            // The hold comes first. The lock may have been lost while the job was suspended, and a forwarded `CONT`
            // would let the job go on before that is noticed.
            let next_check = self.check_hold()?;
            self.forward_notices()?;
            let next_check = next_check.min(self.signal_leftovers()?).min(self.job.tend()?);
            let deadline = if self.progress.killing_since.is_some() { self.kill()? } else { next_check };
            main_loop.next_wakeup(deadline).await;
        }
    }

    fn forward_notices(&mut self) -> Result<(), Failure> {
        while let Some(notice) = self.main_loop.take_notice() {
            if let Some(request) = self.job.forward(notice)? {
                self.progress.note(request, now());
            }
        }
        Ok(())
    }

    /// Returns whether to wait for the processes that the command left behind. They may still be doing the job's work:
    /// a signal ends a shell at once, even while a program that the shell started is still running.
    fn awaits_leftovers(&mut self, ending: Ending) -> bool {
        let Self { progress, rules, job, snapshot, .. } = self;
        let deserves_time = if progress.lost {
            // A hold that is only about to end covers the grace period. After a reported loss, the lock may be free.
            snapshot.lost.is_none()
        } else {
            job.was_interrupted() || progress.was_asked_to_end(ending, rules.grace, now()) || !rules.allows_daemons
        };
        let is_killed = progress.killing_since.is_some();
        let awaits = deserves_time && rules.on_lost == OnLost::Kill && !is_killed && job.has_leftovers();
        if awaits {
            progress.ended_at.get_or_insert_with(now);
        }
        awaits
    }

    /// Asks leftovers to end one grace period after the command. Returns when that is due.
    fn signal_leftovers(&mut self) -> Result<Time, Failure> {
        // Many programs skip their cleanup after a second `TERM`.
        let were_asked = self.progress.were_leftovers_signalled || self.progress.lost;
        let ended_at = self.progress.ended_at.filter(|_| !were_asked);
        let due = ended_at.map_or(Time::NEVER, |ended_at| ended_at.after(self.rules.grace));
        if now() < due {
            return Ok(due);
        }
        self.progress.were_leftovers_signalled = true;
        let action = self.job.terminate_leftovers()?;
        let warning = format!("the command has ended, but processes that it started are still running; {action}");
        self.reporter.warn(&warning);
        Ok(Time::NEVER)
    }

    /// Kills the job, and returns when to repeat that.
    fn kill(&mut self) -> Result<Time, Failure> {
        self.job.kill(self.guardian_deadline())?;
        if self.progress.killing_since.is_some_and(|since| now().since(since) < KILL_TIMEOUT) {
            return Ok(now().after(ProcessTree::KILL_INTERVAL));
        }
        if !std::mem::replace(&mut self.progress.is_overdue, true) {
            self.reporter.report(&Event::Overdue { held: now().since(self.rules.acquired) });
        }
        Ok(now().after(KILL_TIMEOUT))
    }

    /// Returns when to kill nested guardians. Until then, they can release their locks and exit by themselves.
    fn guardian_deadline(&self) -> Time {
        let left = self.rules.watchdog.time_left_for_guardians(&self.snapshot).unwrap_or(Duration::MAX);
        let first_kill = self.progress.killing_since.unwrap_or_else(now);
        first_kill.after(NESTED_RELEASE_TIMEOUT).min(self.rules.acquired.after(self.snapshot.held).after(left))
    }

    fn finish(mut self, ending: Ending) -> Result<Outcome, Failure> {
        let Progress { lost, wrapper_died, killing_since, .. } = self.progress;
        let new_loss = if lost { None } else { self.hold.loss() };
        let lost = lost || new_loss.is_some();
        let kills = killing_since.is_some() || lost && self.rules.on_lost == OnLost::Kill;
        let guardian_deadline = if new_loss.is_some() { Time::ZERO } else { self.guardian_deadline() };
        if let Some(warning) = self.job.finish(kills.then_some(guardian_deadline))? {
            self.reporter.warn(&warning);
        }
        if let Some(reason) = &new_loss {
            self.reporter.report(&Event::Lost { reason, held: now().since(self.rules.acquired) });
        }
        let was_asked_to_end = self.progress.was_asked_to_end(ending, self.rules.grace, now());
        Ok(Outcome { ending, lost, wrapper_died, was_asked_to_end, has_inherited_lock: self.job.has_inherited_lock() })
    }

    /// Acts on the state of the hold, and returns when to check again.
    fn check_hold(&mut self) -> Result<Time, Failure> {
        if self.hold.is_abandoned() {
            self.progress.note(Demand::Die, now());
        }
        if self.progress.is_released {
            return Ok(Time::NEVER);
        }

        let next_look = self.update_snapshot();
        // The grace period outlasts the command only while the lock is held.
        if self.progress.are_leftovers_in_grace() && self.snapshot.lost.is_some() {
            self.progress.killing_since.get_or_insert_with(now);
        }

        while let Some(action) = self.rules.watchdog.step(&self.snapshot) {
            match action {
                Action::Notify(reason) => {
                    // Ask before signalling. The cause may be the job itself, and would be gone once that has ended.
                    let cause = self.hold.loss_cause();
                    self.progress.lost = true;
                    match self.rules.on_lost {
                        OnLost::Kill => self.job.terminate()?,
                        OnLost::Signal(signal) => self.job.signal_loss(signal)?,
                        OnLost::Ignore => {}
                    }
                    self.reporter.report(&Event::Lost { reason: &reason, held: self.snapshot.held });
                    if let Some(cause) = &cause {
                        self.reporter.report(&Event::Notice(cause));
                    }
                }
                Action::Kill => _ = self.progress.killing_since.get_or_insert_with(now),
                Action::Release => {
                    self.hold.release();
                    self.progress.is_released = true;
                }
            }
        }
        let next_action = self.rules.watchdog.next_action_in(&self.snapshot).unwrap_or(Duration::MAX);
        Ok(self.rules.acquired.after(self.snapshot.held).after(next_action).min(next_look))
    }

    /// Looks at the hold, and returns when to look again.
    fn update_snapshot(&mut self) -> Time {
        let held = now().since(self.rules.acquired);
        let last = std::mem::take(&mut self.snapshot);
        let Observation { lost, mut remaining, is_at_risk, mut next } = self.hold.observe();
        let lost = last.lost.or(lost);
        if lost.is_some() {
            // The guards report zero after a loss, but the lease still shows when others may get the lock.
            remaining = last.remaining.map(|left| left.saturating_sub(held.saturating_sub(last.held)));
            next = Time::NEVER;
        }
        if is_at_risk && !last.is_at_risk {
            self.reporter.report(&Event::AtRisk { remaining });
        }
        self.snapshot = HoldSnapshot { held, remaining, is_at_risk, lost };
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Time {
        Time::ZERO.after(Duration::from_secs(seconds))
    }

    #[test]
    fn ambiguous_signal_explains_only_a_prompt_end_or_a_death_by_it() {
        let mut progress = Progress::default();
        let grace = Duration::from_secs(5);
        assert!(!progress.was_asked_to_end(Ending::ChildSignal(1), grace, at(0)));
        progress.note(Demand::Ambiguous { signal: 1 }, at(10));
        assert!(progress.was_asked_to_end(Ending::Child(0), grace, at(15)));
        assert!(!progress.was_asked_to_end(Ending::Child(0), grace, at(16)));
        assert!(progress.was_asked_to_end(Ending::ChildSignal(1), grace, at(16)));
        progress.ended_at = Some(at(15));
        assert!(progress.was_asked_to_end(Ending::Child(0), grace, at(99)), "the wait for leftovers doesn't count");
    }

    #[test]
    fn reload_of_the_command_is_no_first_signal_for_its_leftovers() {
        let mut progress = Progress { lost: true, ..Progress::default() };
        progress.note(Demand::Ambiguous { signal: 1 }, at(1));
        progress.ended_at = Some(at(2));
        progress.note(Demand::Ambiguous { signal: 1 }, at(3));
        assert_eq!(progress.killing_since, None);
        progress.note(Demand::End, at(4));
        assert_eq!(progress.killing_since, Some(at(4)));
    }

    #[test]
    fn repeats_are_ignored_for_250_ms_from_the_first_signal() {
        let mut progress = Progress { lost: true, ended_at: Some(at(0)), ..Progress::default() };
        let after = |millis| at(1).after(Duration::from_millis(millis));
        for millis in [0, 1, 249, 250] {
            progress.note(Demand::End, after(millis));
        }
        assert_eq!(progress.killing_since, Some(after(250)));
    }

    #[test]
    fn signal_kills_only_leftovers_that_were_already_asked_to_end() {
        let mut progress = Progress::default();
        progress.note(Demand::End, at(1));
        assert_eq!(progress.killing_since, None);
        progress.were_leftovers_signalled = true;
        progress.note(Demand::End, at(2));
        assert_eq!(progress.killing_since, Some(at(2)));
    }
}
