//! Supervises the job's command (the child) from the guardian. Forwards signals, suspends the wrapper when the child is
//! suspended, and kills the child's process tree when the lock is lost.
//!
//! Nothing here blocks on a terminal, a server, or a process that reads the output.
//!
//! Some programs answer `TSTP` by stopping themselves with `STOP`. So if the child keeps running after a forwarded
//! `TSTP`, its next `STOP` counts as that `TSTP`, whoever sends it.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use nix::sys::signal::Signal;
use pilotman::LossReason;

use super::child::{Change, Child, Status};
use super::clock::Moment;
use super::hold::Hold;
use super::loss::{Action, HoldSnapshot, OnLost, Watchdog};
use super::signals::{self, Notice, Signals};
use super::terminal::{self, Terminal};
use super::tree;
use super::wrapper::{RESUME_INTERVAL_MS, Scope, Wrapper};
use crate::events::{Event, Reporter};
use crate::exit::Failure;

/// The delay before the thread that watches for a lost lock starts. Short jobs thus avoid the cost of a thread.
const LOSS_WATCH_DELAY: Duration = Duration::from_millis(100);

/// How often to check whether a lease is at risk.
const RISK_INTERVAL: Duration = Duration::from_millis(500);

/// How often to check whether a process other than the child is waiting for the terminal.
const TERMINAL_INTERVAL: Duration = Duration::from_millis(200);

/// The exit status by which a program conventionally says that Ctrl-C has ended it.
const INTERRUPTED_STATUS: i32 = 128 + Signal::SIGINT as i32;

/// How often to resend `SIGKILL` to the process tree until the child is dead. New processes may appear in between.
const KILL_INTERVAL: Duration = tree::LONGEST_PAUSE;

/// How long the guardian of a nested `pilotman run` may outlive the first `SIGKILL`, to release its lock. Together with
/// the cleanup time, this must stay below the 500 ms in which `pilotman` exits after the job.
const NESTED_RELEASE_TIMEOUT: Duration = Duration::from_millis(100);

/// A child that survives `SIGKILL` this long is reported as overdue, and `SIGKILL` is then resent less often.
const KILL_TIMEOUT: Duration = Duration::from_secs(1);

/// The result of supervising a child.
#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) status: Status,
    /// The lock was lost, or reached its time limit, while the child ran.
    pub(crate) lost: bool,
    /// The wrapper was killed.
    pub(crate) wrapper_died: bool,
    /// The job ended in response to a forwarded signal.
    pub(crate) was_asked_to_end: bool,
    /// The hold, unless it was released.
    pub(crate) hold: Option<Hold>,
}

/// Supervises a child until it exits.
#[derive(Debug)]
pub(crate) struct Supervisor<'a> {
    pub(crate) child: &'a Child,
    pub(crate) signals: &'a Signals,
    pub(crate) wrapper: &'a Wrapper,
    pub(crate) terminal: &'a mut Terminal,
    pub(crate) reporter: &'a mut Reporter,
    pub(crate) watchdog: Watchdog,
    pub(crate) on_lost: OnLost,
    pub(crate) grace: Duration,
    /// Whether processes may outlive the lock after the child has exited normally.
    pub(crate) allows_daemons: bool,
    /// Whether this process may start the command again.
    pub(crate) may_restart: bool,
    pub(crate) acquired: Moment,
    /// Whether this backend's holds can be lost at all.
    pub(crate) can_be_lost: bool,
    /// Whether the locks are on this machine.
    pub(crate) is_local: bool,
    pub(crate) progress: Progress,
}

/// The state of the supervision.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// The lock was lost, or reached its time limit, while the child ran.
    lost: bool,
    /// The wrapper was killed.
    wrapper_died: bool,
    /// The child got a signal that unambiguously asks it to end: `SIGTERM` or `SIGINT`.
    was_terminated: bool,
    /// When the child last got `SIGHUP` or `SIGQUIT`. Many programs only reload their configuration or print a thread
    /// dump, and continue.
    last_ambiguous_signal: Option<(Signal, Moment)>,
    /// When the first `SIGKILL` was due.
    killing_since: Option<Moment>,
    /// The latest time that the hold allows for killing nested guardians, if it sets one.
    last_guardian_kill: Option<Moment>,
    /// Whether the child was reported as overdue; see [`KILL_TIMEOUT`].
    overdue: bool,
    /// Whether the child was last seen stopped.
    is_child_stopped: bool,
    /// `--on-lost` sent a stop signal, and the child has not stopped since.
    expects_stop: bool,
    /// The child's group got `SIGTSTP`, and since then the child has not stopped and the wrapper got no `SIGCONT`.
    was_asked_to_stop: bool,
    /// Set while the wrapper is asked to stop because the child has stopped.
    stop: Option<Stop>,
    /// A `SIGCHLD` arrived, so an orphaned process that the guardian adopted may need reaping.
    should_reap_orphans: bool,
    /// The time at which the child ended. Set only if the processes that it left behind (*leftovers*) must end too.
    child_ended_at: Option<Moment>,
    /// Whether the leftovers were sent `SIGTERM`.
    leftovers_signalled: bool,
    /// Whether the child had the terminal when it ended.
    had_terminal: bool,
    /// When [`Supervisor::check_terminal`] last looked, measured from the acquire.
    terminal_checked: Duration,
}

/// A job-control stop of the child, mirrored by the wrapper.
#[derive(Debug, Clone, Copy)]
struct Stop {
    /// The child was stopped for using the terminal from the background.
    by_terminal: bool,
    had_terminal: bool,
    /// The child stays stopped even if the wrapper can't stop, as `SIGSTOP` demands.
    is_unconditional: bool,
    /// The wrapper's group was stopped too, but not by Ctrl-Z. So it continues when the child does.
    group_follows_child: bool,
    /// Another process has continued the child, so the wrapper must continue too.
    is_over: bool,
}

impl Supervisor<'_> {
    pub(crate) fn run(mut self, hold: Hold) -> Result<Outcome, Failure> {
        let mut hold = Some(hold);
        // On a panic, this kills the tree before the hold is dropped.
        let _kill_on_panic = tree::KillOnPanic;
        let status = match self.event_loop(&mut hold) {
            Ok(status) => status,
            Err(failure) => {
                // An unsupervised job could outlive the lock.
                self.child.signal(Signal::SIGKILL)?;
                self.child.reap()?;
                tree::kill_all();
                self.terminal.take_back(self.child.pid());
                return Err(failure);
            }
        };
        self.terminal.take_back(self.child.pid());
        if let Status::Killed(signal) = status {
            self.terminal.restore_modes();
            // Ctrl-C reached only the child's group. Pass it on to the wrapper's group, so that a calling script ends.
            if self.progress.had_terminal && signal == Signal::SIGINT as i32 {
                self.wrapper.signal_group(Signal::SIGINT);
            }
        }
        let Progress { lost, wrapper_died, last_ambiguous_signal, .. } = self.progress;
        let died_of_signal = last_ambiguous_signal.is_some_and(|(signal, _)| status == Status::Killed(signal as i32));
        let was_asked_to_end = died_of_signal || self.was_asked_to_end();
        Ok(Outcome { status, lost, wrapper_died, was_asked_to_end, hold })
    }

    fn event_loop(&mut self, hold: &mut Option<Hold>) -> Result<Status, Failure> {
        let mut watch = LossWatch { listening: !self.can_be_lost, is_local: self.is_local, ..LossWatch::default() };
        loop {
            match self.child.change()? {
                Some(Change::Ended { exit_status }) => {
                    self.progress.had_terminal |= self.terminal.is_lent();
                    if !self.awaits_leftovers(exit_status) {
                        return self.handle_exit(hold.as_ref());
                    }
                    self.progress.child_ended_at.get_or_insert_with(Moment::now);
                }
                Some(Change::Stopped(signal)) => {
                    self.handle_stop(signal)?;
                    continue;
                }
                Some(Change::Continued) => {
                    // `resume` clears the flag, so it is set only if another process sent the signal.
                    if let (true, Some(stop)) = (self.progress.is_child_stopped, &mut self.progress.stop) {
                        stop.is_over = true;
                    }
                    self.progress.is_child_stopped = false;
                    continue;
                }
                None => {}
            }
            if std::mem::take(&mut self.progress.should_reap_orphans) && self.progress.child_ended_at.is_none() {
                tree::reap_orphans(self.child.pid());
            }
            let pauses = [self.check_hold(hold, &mut watch)?, self.signal_leftovers(), self.check_terminal()?];
            let mut pause = pauses.into_iter().flatten().chain(self.wake_wrapper()).min();
            if let Some(since) = self.progress.killing_since {
                pause = Some(self.kill(since)?);
            }
            match self.signals.next(self.wrapper, pause)? {
                Some(Notice::Signal(signal)) => self.forward(signal)?,
                Some(Notice::Resumed { stopped }) => self.handle_resume(stopped, &watch)?,
                Some(Notice::WrapperDied) => {
                    self.progress.wrapper_died = true;
                    self.progress.killing_since.get_or_insert_with(Moment::now);
                }
                None => {}
            }
        }
    }

    /// Returns whether a forwarded signal explains the child's end. `SIGHUP` and `SIGQUIT` count only if the child
    /// ended within the grace period after them.
    fn was_asked_to_end(&self) -> bool {
        let Progress { was_terminated, last_ambiguous_signal, child_ended_at, .. } = self.progress;
        let since_end = child_ended_at.map_or(Duration::ZERO, Moment::elapsed);
        was_terminated
            || last_ambiguous_signal.is_some_and(|(_, sent)| sent.elapsed().saturating_sub(since_end) <= self.grace)
    }

    /// Returns whether to wait for the processes that the ended child left behind. They may still be doing the job's
    /// work: a signal ends a shell at once, even while a program that the shell started is still running.
    fn awaits_leftovers(&self, exit_status: Option<i32>) -> bool {
        let Progress { lost, killing_since, child_ended_at, had_terminal, .. } = self.progress;
        // If the child has the terminal, Ctrl-C bypasses `pilotman`, and only the status tells of it.
        let was_interrupted = exit_status.is_none_or(|status| had_terminal && status == INTERRUPTED_STATUS);
        let leftovers_must_end =
            child_ended_at.is_some() || was_interrupted || self.was_asked_to_end() || !self.allows_daemons;
        leftovers_must_end
            && self.on_lost == OnLost::Kill
            && !lost
            && killing_since.is_none()
            && tree::reap_orphans(self.child.pid())
    }

    /// Sends `SIGTERM` to the processes that are still running one grace period after the child ended. Returns the time
    /// until the signal is due.
    fn signal_leftovers(&mut self) -> Option<Duration> {
        let child_ended_at = self.progress.child_ended_at.filter(|_| !self.progress.leftovers_signalled)?;
        let grace_left = self.grace.checked_sub(child_ended_at.elapsed());
        if grace_left.is_none() {
            self.progress.leftovers_signalled = true;
            tree::terminate_all(None);
            tree::signal_all(Signal::SIGCONT, None, None);
            // The next Ctrl-C must reach the wrapper.
            self.terminal.take_back(self.child.pid());
            self.reporter.warn(
                "the command has ended, but processes that it started are still running; \
                 sent them TERM and waiting (interrupt pilotman to kill them)",
            );
        }
        grace_left
    }

    /// Kills the whole tree, and returns the delay until the next round.
    fn kill(&mut self, since: Moment) -> Result<Duration, Failure> {
        self.child.signal(Signal::SIGKILL)?;
        tree::signal_all(Signal::SIGKILL, Some(self.child.pid()), self.guardian_deadline());
        if since.elapsed() < KILL_TIMEOUT {
            return Ok(KILL_INTERVAL);
        }
        if !std::mem::replace(&mut self.progress.overdue, true) {
            self.reporter.report(&Event::Overdue { held: self.acquired.elapsed() });
        }
        Ok(KILL_TIMEOUT)
    }

    /// Returns when to kill nested guardians. Until then, they can release their locks and exit by themselves.
    fn guardian_deadline(&self) -> Option<Moment> {
        let first_kill = self.progress.killing_since.unwrap_or_else(Moment::now);
        first_kill.checked_add(NESTED_RELEASE_TIMEOUT).into_iter().chain(self.progress.last_guardian_kill).min()
    }

    fn forward(&mut self, signal: Signal) -> Result<(), Failure> {
        use Signal::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};
        if matches!(signal, SIGTERM | SIGINT | SIGQUIT | SIGHUP | Signal::SIGXCPU) {
            match signal {
                SIGHUP | SIGQUIT => self.progress.last_ambiguous_signal = Some((signal, Moment::now())),
                _ => self.progress.was_terminated = true,
            }
            if self.progress.leftovers_signalled {
                self.progress.killing_since.get_or_insert_with(Moment::now);
            }
        }
        match signal {
            Signal::SIGCHLD => self.progress.should_reap_orphans = true,
            // The child didn't stop, but other processes of its group may have.
            Signal::SIGCONT if std::mem::take(&mut self.progress.was_asked_to_stop) => self.resume()?,
            Signal::SIGCONT => {}
            // Nothing would report that the leftovers have stopped, so let them finish.
            Signal::SIGTSTP if self.progress.child_ended_at.is_some() => self.wrapper.stop(signal, Scope::Wrapper)?,
            Signal::SIGTSTP => {
                // The `SIGCONT` that follows must not continue a child that `--on-lost` has stopped.
                self.progress.was_asked_to_stop = !(self.progress.lost && self.progress.is_child_stopped);
                self.child.signal(signal)?;
            }
            // It was this process, not the child, that reached its CPU limit. So ask the child to end instead of
            // forwarding the signal.
            Signal::SIGXCPU => self.child.signal(Signal::SIGTERM)?,
            _ => self.child.signal(signal)?,
        }
        // A stopped process can't handle the signal, so send SIGCONT too, as shells do.
        let may_be_stopped = self.progress.is_child_stopped || self.progress.was_asked_to_stop;
        if may_be_stopped && matches!(signal, Signal::SIGTERM | Signal::SIGHUP | Signal::SIGXCPU) {
            self.resume()?;
        }
        Ok(())
    }

    fn resume(&mut self) -> Result<(), Failure> {
        self.progress.is_child_stopped = false;
        self.child.signal(Signal::SIGCONT)
    }

    /// Reaps the exited child. Its process group is signalled first, because reaping frees the group's id for reuse.
    fn handle_exit(&mut self, hold: Option<&Hold>) -> Result<Status, Failure> {
        let loss = hold.filter(|_| !self.progress.lost).and_then(Hold::loss);
        self.progress.lost |= loss.is_some();
        let kills_tree = self.progress.killing_since.is_some() || self.progress.lost && self.on_lost == OnLost::Kill;
        if kills_tree {
            self.child.signal(Signal::SIGKILL)?;
        }
        self.terminal.take_back_before_reaping(self.child.pid());
        let status = self.child.reap()?;
        if kills_tree {
            // The deadline doesn't account for a loss that was noticed only now.
            tree::kill_all_except(&[], &[], self.guardian_deadline().filter(|_| loss.is_none()));
            if let Some(warning) = tree::survivor_warning() {
                self.reporter.warn(&warning);
            }
        }
        if let Some(reason) = loss {
            self.reporter.report(&Event::Lost { reason: &reason, held: self.acquired.elapsed() });
        }
        Ok(status)
    }

    /// Acts on the state of the hold, and returns when to check again.
    fn check_hold(&mut self, hold: &mut Option<Hold>, watch: &mut LossWatch) -> Result<Option<Duration>, Failure> {
        let age = self.acquired.elapsed();
        let Some(held) = hold else { return Ok(None) };
        if !watch.listening && age >= LOSS_WATCH_DELAY {
            let loss_reason = watch.loss_reason.clone();
            let report = move |reason| {
                // Keep the first reason.
                let _ = loss_reason.set(reason);
                signals::wake_main_thread();
            };
            watch.listening = true;
            if let Err(error) = held.on_loss(report) {
                watch.polls = true;
                self.reporter.warn(&format!("can't start a thread to watch the lock ({error}); polling it instead"));
            }
        }
        let snapshot = watch.snapshot(held, age);
        watch.report_risk(&snapshot, self.reporter);
        while let Some(action) = self.watchdog.step(&snapshot) {
            match action {
                Action::Notify { signal, reason } => {
                    self.progress.lost = true;
                    if let Some(signal) = signal {
                        self.child.signal(signal)?;
                        if matches!(signal, Signal::SIGSTOP | Signal::SIGTSTP | Signal::SIGTTIN | Signal::SIGTTOU) {
                            self.progress.expects_stop = true;
                        } else {
                            // A stopped child can't handle the signal.
                            self.resume()?;
                        }
                    }
                    if self.on_lost == OnLost::Kill {
                        tree::terminate_all(Some(self.child.pid()));
                    }
                    self.reporter.report(&Event::Lost { reason: &reason, held: age });
                }
                Action::Kill => _ = self.progress.killing_since.get_or_insert_with(Moment::now),
                Action::Release => {
                    if let Some(held) = hold.take() {
                        held.release_in_background();
                    }
                    return Ok(None);
                }
            }
        }
        let time_left = self.watchdog.time_left_for_guardians(&snapshot);
        self.progress.last_guardian_kill =
            time_left.and_then(|left| self.acquired.checked_add(age.saturating_add(left)));
        let next_check = if !watch.listening {
            Some(LOSS_WATCH_DELAY.saturating_sub(age))
        } else {
            let polls = watch.polls || snapshot.remaining.is_some();
            (polls && snapshot.lost.is_none()).then_some(RISK_INTERVAL)
        };
        Ok(self.watchdog.next_action_in(&snapshot).into_iter().chain(next_check).min())
    }

    /// Handles a use of the terminal that hasn't stopped the child, and returns when to check again.
    fn check_terminal(&mut self) -> Result<Option<Duration>, Failure> {
        let Progress { lost, stop, child_ended_at, terminal_checked, .. } = self.progress;
        let age = self.acquired.elapsed();
        if let Some(left) = (terminal_checked + TERMINAL_INTERVAL).checked_sub(age) {
            return Ok(Some(left));
        }
        let was_sent_on_loss = lost && matches!(self.on_lost, OnLost::Signal(Signal::SIGTTIN | Signal::SIGTTOU));
        if was_sent_on_loss || stop.is_some() || child_ended_at.is_some() || !self.terminal.exists() {
            return Ok(None);
        }
        self.progress.terminal_checked = age;
        if !self.terminal.is_lent()
            && let Some(signal) = tree::hidden_terminal_stop(self.child.pid())
        {
            self.handle_stop(signal as i32)?;
        }
        Ok(Some(TERMINAL_INTERVAL))
    }

    /// Handles a stop of the child.
    fn handle_stop(&mut self, signal: i32) -> Result<(), Failure> {
        self.progress.is_child_stopped = true;
        // Treat a stop by `--on-lost` like `SIGSTOP`, because a job-control stop may be undone at once.
        let is_expected = std::mem::take(&mut self.progress.expects_stop);
        let was_asked_to_stop = std::mem::take(&mut self.progress.was_asked_to_stop);
        let signal = match Signal::try_from(signal).ok().filter(|_| !is_expected) {
            // Some programs handle `SIGTSTP`, and then stop themselves with `SIGSTOP`.
            Some(Signal::SIGSTOP) if was_asked_to_stop => Signal::SIGTSTP,
            signal => signal.unwrap_or(Signal::SIGSTOP),
        };
        let by_terminal = matches!(signal, Signal::SIGTTIN | Signal::SIGTTOU);
        if by_terminal && self.terminal.lend(self.child.pid()) {
            return self.resume();
        }
        if by_terminal && signals::is_ignored(signal) {
            // The wrapper ignores the signal, so it can't stop.
            return self.refuse_terminal();
        }
        if signal == Signal::SIGSTOP && !self.terminal.is_lent() {
            // The process that stopped the child is responsible for continuing it.
            return Ok(());
        }
        if self.progress.stop.is_some() {
            // The wrapper is still stopped.
            return Ok(());
        }
        let had_terminal = self.terminal.is_lent();
        self.terminal.take_back(self.child.pid());
        // Ctrl-Z, or a use of the terminal from the background, stopped only the child's group. Without `pilotman`, it
        // would have stopped the wrapper's whole group, so do that now. The sender of a forwarded `SIGTSTP` has
        // already stopped everything else that it wanted to.
        let scope = if was_asked_to_stop {
            Scope::Wrapper
        } else if had_terminal {
            Scope::Group
        } else if by_terminal && self.terminal.exists() {
            Scope::BackgroundGroup
        } else {
            Scope::Wrapper
        };
        self.progress.stop = Some(Stop {
            by_terminal,
            had_terminal,
            // As PID 1 of a container, don't let a program that answers Ctrl-Z with `SIGSTOP` freeze the terminal.
            is_unconditional: signal == Signal::SIGSTOP && (is_expected || self.wrapper.pid().as_raw() != 1),
            group_follows_child: scope != Scope::Wrapper && signal != Signal::SIGTSTP,
            is_over: false,
        });
        // Never pass on `SIGSTOP`. It would also stop an orphaned group or an interactive shell, for ever.
        self.wrapper.stop(if signal == Signal::SIGSTOP { Signal::SIGTSTP } else { signal }, scope)
    }

    /// Continues a child that can neither get the terminal nor wait for it. Its use of the terminal then fails, as it
    /// would in the wrapper's group. If that can't be arranged, it gets `SIGHUP`, or it would stop again at once.
    fn refuse_terminal(&mut self) -> Result<(), Failure> {
        // A later child would start outside the terminal's session, and could then read the shell's input.
        if self.may_restart && terminal::is_inherited() || !self.terminal.orphan(self.child.pid()) {
            self.child.signal(Signal::SIGHUP)?;
        }
        self.resume()
    }

    /// Continues the wrapper if another process has continued the child. Returns when to repeat the signal, because the
    /// wrapper may not have stopped yet.
    fn wake_wrapper(&self) -> Option<Duration> {
        self.progress.stop.filter(|stop| stop.is_over)?;
        self.wrapper.wake();
        Some(Duration::from_millis(RESUME_INTERVAL_MS.into()))
    }

    /// Continues the child after the wrapper has continued.
    fn handle_resume(&mut self, wrapper_stopped: bool, watch: &LossWatch) -> Result<(), Failure> {
        let Some(stop) = self.progress.stop.take() else { return Ok(()) };
        if !wrapper_stopped {
            // The wrapper didn't stop, because its process group is orphaned.
            if stop.by_terminal {
                return self.refuse_terminal();
            }
            if stop.is_unconditional {
                self.terminal.lend_again(self.child.pid(), stop.had_terminal);
                return Ok(());
            }
            return self.resume();
        }
        if stop.is_over && stop.group_follows_child {
            self.wrapper.signal_group(Signal::SIGCONT);
        }
        if watch.loss_reason.get().is_some() && self.on_lost == OnLost::Kill {
            // The child must not continue without its lock. `check_hold` ends the child.
            return Ok(());
        }
        self.terminal.lend_again(self.child.pid(), stop.had_terminal);
        self.resume()
    }
}

/// The last known state of the hold.
#[derive(Debug, Default)]
struct LossWatch {
    /// Whether the thread that watches for a loss was started (see `polls` if that failed), or is not needed.
    listening: bool,
    /// That thread couldn't start, so the supervisor polls the hold.
    polls: bool,
    /// Whether the locks are on this machine. Such locks are polled only as a last resort: the check is a system call,
    /// which hangs if the file system does.
    is_local: bool,
    /// Why the hold was lost.
    loss_reason: Arc<OnceLock<LossReason>>,
    at_risk: bool,
    /// When the lease expires, measured from the acquire, as of the last successful check.
    expires: Option<Duration>,
}

impl LossWatch {
    fn snapshot(&mut self, hold: &Hold, age: Duration) -> HoldSnapshot {
        if self.is_local && !self.polls {
            // A local hold has no lease, and the watchdog knows its time limit.
            return HoldSnapshot { held: age, lost: self.loss_reason.get().cloned(), ..HoldSnapshot::default() };
        }
        let lost = self.loss_reason.get().cloned().or_else(|| hold.loss());
        if lost.is_none() {
            self.expires = hold.remaining().map(|remaining| age + remaining);
        }
        let remaining = self.expires.map(|end| end.saturating_sub(age));
        HoldSnapshot { held: age, remaining, is_at_risk: !self.is_local && hold.is_at_risk(), lost }
    }

    fn report_risk(&mut self, snapshot: &HoldSnapshot, reporter: &mut Reporter) {
        if snapshot.is_at_risk && !self.at_risk {
            reporter.report(&Event::AtRisk { remaining: snapshot.remaining });
        }
        self.at_risk = snapshot.is_at_risk;
    }
}
