//! A running job. Forwards signals to it, lends it the terminal, and suspends the wrapper when it is suspended.
//!
//! Some programs answer `TSTP` by stopping themselves with `STOP`. So if the child keeps running after a forwarded
//! `TSTP`, its next `STOP` counts as that `TSTP`, whoever sends it.

use std::mem::take;
use std::time::Duration;

use nix::sys::signal::Signal::{self, *};
use nix::unistd::Pid;
use pilotman::clock::Time;

use super::child::{Change, Child};
use super::host::{Host, Notice, RESUME_INTERVAL};
use super::procfs;
use super::terminal::{self, ACCESS_SIGNALS, Terminal};
use super::wrapper::Scope;
use super::{signals, tree};
use crate::exit::{Ending, Failure};
use crate::platform::common::{Demand, Launch, StartError, now};

/// How often to check whether a process other than the child is waiting for the terminal.
const TERMINAL_INTERVAL: Duration = Duration::from_millis(200);

/// How long the leftovers of a terminated job keep the terminal at a time.
const TERMINAL_GRACE: Duration = Duration::from_secs(1);

/// Whether the job's orphans become children of this process. If not, only the child's group can be found.
const ADOPTS_ORPHANS: bool = cfg!(all(target_os = "linux", not(pilotman_portable)));

/// The command (the child) and its descendants. Dropping an unfinished job kills them all.
#[derive(Debug)]
pub(crate) struct ProcessTree<'a> {
    host: &'a Host,
    child: Child,
    terminal: Terminal,
    may_restart: bool,
    /// When to look next for a process that waits for the terminal.
    terminal_check: Time,
    state: State,
}

#[derive(Debug, Default)]
struct State {
    ending: Option<Ending>,
    is_reaped: bool,
    /// Whether the child had the terminal when it ended.
    had_terminal: bool,
    /// The job is being ended because of a loss.
    is_terminated: bool,
    /// When the leftovers of a terminated job lose the terminal.
    terminal_deadline: Option<Time>,
    /// The signal that `--on-lost` has sent.
    loss_signal: Option<Signal>,
    /// Whether the child was last seen stopped.
    is_stopped: bool,
    /// `--on-lost` sent a stop signal, and the child has not stopped since.
    expects_stop: bool,
    /// The child's group got `SIGTSTP`, and since then the child has not stopped and the wrapper got no `SIGCONT`.
    was_asked_to_stop: bool,
    /// Set while the wrapper is asked to stop because the child has stopped.
    stop: Option<Stop>,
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

impl<'a> ProcessTree<'a> {
    /// How often to repeat [`Self::kill`]. New processes may appear in between.
    pub(crate) const KILL_INTERVAL: Duration = tree::LONGEST_PAUSE;

    pub(crate) fn start(host: &'a Host, launch: &Launch<'_>) -> Result<Self, StartError> {
        let mut terminal = Terminal::new(host.wrapper, host.group);
        // No process group has id 0, so the terminal is taken back only if its foreground group is gone.
        let child = Child::start(host, launch, &terminal).inspect_err(|_| terminal.take_back(Pid::from_raw(0)))?;
        let may_restart = launch.may_restart;
        let terminal_check = now().after(TERMINAL_INTERVAL);
        Ok(Self { host, child, terminal, may_restart, terminal_check, state: State::default() })
    }

    /// Returns how the command has ended, if it has.
    pub(crate) fn ending(&mut self) -> Result<Option<Ending>, Failure> {
        if self.child.is_reaped.get() {
            return Ok(self.state.ending);
        }
        while let Some(change) = self.child.change()? {
            match change {
                Change::Ended(ending) => {
                    self.state.had_terminal |= self.terminal.is_lent();
                    self.state.ending = Some(ending);
                    return Ok(Some(ending));
                }
                Change::Stopped(signal) => self.handle_stop(signal)?,
                Change::Continued => {
                    // `resume` clears the flag, so it is set only if another process sent the signal.
                    let was_stopped = take(&mut self.state.is_stopped);
                    if was_stopped && let Some(stop) = &mut self.state.stop {
                        stop.is_over = true;
                    }
                }
            }
        }
        if self.host.has_child_changed.take() {
            tree::reap_orphans(self.child.pid);
        }
        Ok(None)
    }

    /// Returns whether the command's end shows that it was cut short.
    pub(crate) fn was_interrupted(&self) -> bool {
        match self.state.ending {
            // If the child has the terminal, Ctrl-C bypasses `pilotman`, and only the status tells of it.
            Some(Ending::Child(status)) => self.state.had_terminal && status == 128 + SIGINT as u32,
            ending => ending.is_some(),
        }
    }

    /// Returns whether processes that the ended command started are still running.
    pub(crate) fn has_leftovers(&self) -> bool {
        if ADOPTS_ORPHANS { tree::reap_orphans(self.child.pid) } else { self.child.is_outlived_by_group() }
    }

    /// Does the work that no notice announces, and returns when to call again.
    pub(crate) fn tend(&mut self) -> Result<Time, Failure> {
        match self.state.stop {
            Some(Stop { is_over: true, .. }) => {
                self.host.signal_wrapper(SIGCONT);
                return Ok(now().after(RESUME_INTERVAL));
            }
            None if self.shares_terminal_with_leftovers() => {
                self.pass_terminal()?;
                return Ok(now().after(Self::KILL_INTERVAL));
            }
            // Nothing announces the end of the group's last member.
            _ if self.child.is_reaped.get() => return Ok(now().after(Self::KILL_INTERVAL)),
            Some(_) => return Ok(Time::NEVER),
            None if now() < self.terminal_check => return Ok(self.terminal_check),
            None => {}
        }
        let was_sent_on_loss = matches!(self.state.loss_signal, Some(SIGTTIN | SIGTTOU));
        if was_sent_on_loss || self.state.ending.is_some() || !self.terminal.exists() {
            return Ok(Time::NEVER);
        }
        self.terminal_check = now().after(TERMINAL_INTERVAL);
        if !self.terminal.is_lent()
            && let Some(signal) = tree::hidden_stop(self.child.pid, ACCESS_SIGNALS)
        {
            self.handle_stop(signal as i32)?;
        }
        Ok(self.terminal_check)
    }

    /// Returns whether the leftovers of a terminated job have had the terminal. Without `/proc`, they just keep it,
    /// because nothing would show that they need it again.
    fn shares_terminal_with_leftovers(&self) -> bool {
        let are_leftovers_in_grace = self.state.is_terminated && self.state.ending.is_some();
        let have_had_terminal = || self.state.terminal_deadline.is_some() || self.terminal.is_lent();
        are_leftovers_in_grace && have_had_terminal() && ADOPTS_ORPHANS && procfs::has_own_proc()
    }

    /// Takes the terminal from the leftovers, so that Ctrl-C can end their grace period. Lends it again if they use it.
    fn pass_terminal(&mut self) -> Result<(), Failure> {
        let group = self.child.pid;
        let is_wanted = ACCESS_SIGNALS.into_iter().any(|signal| tree::has_stopped_member(group, signal));
        if is_wanted && self.terminal.lend(group) {
            self.state.terminal_deadline = Some(now().after(TERMINAL_GRACE));
            return self.resume();
        }
        let deadline = *self.state.terminal_deadline.get_or_insert(now().after(TERMINAL_GRACE));
        if now() >= deadline {
            self.terminal.take_back(group);
        }
        Ok(())
    }

    /// Passes a notice on, and returns what it asks of the job.
    pub(crate) fn forward(&mut self, notice: Notice) -> Result<Option<Demand>, Failure> {
        let signal = match notice {
            Notice::Signal(signal) => signal,
            Notice::Resumed { stopped } => return self.handle_resume(stopped).map(|()| None),
            Notice::WrapperDied => return Ok(Some(Demand::Die)),
        };
        match signal {
            // The child didn't stop, but other processes of its group may have.
            SIGCONT if take(&mut self.state.was_asked_to_stop) => self.resume()?,
            SIGCONT => {}
            // Nothing would report that the leftovers have stopped, so let them finish.
            SIGTSTP if self.state.ending.is_some() => self.host.stop(signal, Scope::Wrapper),
            SIGTSTP => {
                // The `SIGCONT` that follows must not continue a child that `--on-lost` has stopped.
                self.state.was_asked_to_stop = !(self.state.loss_signal.is_some() && self.state.is_stopped);
                self.child.signal(signal)?;
            }
            // It was this process, not the child, that reached its CPU limit.
            SIGXCPU => self.child.signal(SIGTERM)?,
            _ => self.child.signal(signal)?,
        }
        // A stopped process can't handle the signal, so send SIGCONT too, as shells do.
        if (self.state.is_stopped || self.state.was_asked_to_stop) && matches!(signal, SIGTERM | SIGHUP | SIGXCPU) {
            self.resume()?;
        }
        Ok(match signal {
            SIGTERM | SIGINT | SIGXCPU => Some(Demand::End),
            SIGHUP | SIGQUIT => Some(Demand::Ambiguous { signal: signal as i32 }),
            _ => None,
        })
    }

    /// Sends the signal of `--on-lost` to the command's group.
    pub(crate) fn signal_loss(&mut self, signal: Signal) -> Result<(), Failure> {
        self.child.signal(signal)?;
        self.state.loss_signal = Some(signal);
        self.state.expects_stop = matches!(signal, SIGSTOP | SIGTSTP | SIGTTIN | SIGTTOU);
        // A stopped child can't handle the signal.
        if self.state.expects_stop { Ok(()) } else { self.resume() }
    }

    /// Asks all processes to end, because the hold is lost or about to end.
    pub(crate) fn terminate(&mut self) -> Result<(), Failure> {
        self.state.is_terminated = true;
        // Search first. A later search could miss the children of a dying shell, or find what a cleanup has started.
        let others = tree::Termination::prepare(Some(self.child.pid));
        self.signal_loss(SIGTERM)?;
        others.send();
        Ok(())
    }

    /// Asks the processes that outlived the command to end. Returns what to tell the user about that.
    pub(crate) fn terminate_leftovers(&mut self) -> Result<&'static str, Failure> {
        if !ADOPTS_ORPHANS {
            self.child.signal(SIGTERM)?;
            self.resume()?;
        }
        tree::Termination::prepare(None).send();
        tree::signal_all_except(SIGCONT, &[], &[], Time::ZERO);
        // The next Ctrl-C must reach the wrapper.
        self.terminal.take_back(self.child.pid);
        Ok("sent them TERM and waiting (interrupt pilotman to kill them)")
    }

    /// Kills all processes without waiting. Nested guardians are spared until `guardian_deadline`.
    pub(crate) fn kill(&self, guardian_deadline: Time) -> Result<(), Failure> {
        self.child.signal(SIGKILL)?;
        tree::signal_all_except(SIGKILL, &[self.child.pid], &[], guardian_deadline);
        Ok(())
    }

    /// Cleans up after the command has ended. With `kill`, which is the deadline for nested guardians, also kills what
    /// is left and waits for that. Returns a warning if a process survives.
    pub(crate) fn finish(&mut self, kill: Option<Time>) -> Result<Option<String>, Failure> {
        // Signal the group first, because reaping frees its id for reuse.
        if kill.is_some() {
            self.child.signal(SIGKILL)?;
        }
        self.terminal.take_back_before_reaping(self.child.pid);
        self.child.reap()?;
        self.state.is_reaped = true;
        let warning = kill.and_then(tree::kill_leftovers);
        self.terminal.take_back(self.child.pid);
        if let Some(Ending::ChildSignal(signal)) = self.state.ending {
            self.terminal.restore_modes();
            // Ctrl-C reached only the child's group. Pass it on to the wrapper's group, so that a calling script ends.
            if self.state.had_terminal && signal == SIGINT as i32 {
                self.host.signal_group(SIGINT);
            }
        }
        Ok(warning)
    }

    pub(crate) fn has_inherited_lock(&self) -> bool {
        self.child.has_inherited_lock
    }

    fn resume(&mut self) -> Result<(), Failure> {
        self.state.is_stopped = false;
        self.child.signal(SIGCONT)
    }

    fn handle_stop(&mut self, signal: i32) -> Result<(), Failure> {
        self.state.is_stopped = true;
        // Treat a stop by `--on-lost` like `SIGSTOP`, because a job-control stop may be undone at once.
        let is_expected = take(&mut self.state.expects_stop);
        let was_asked_to_stop = take(&mut self.state.was_asked_to_stop);
        let signal = match Signal::try_from(signal).ok().filter(|_| !is_expected) {
            // Some programs handle `SIGTSTP`, and then stop themselves with `SIGSTOP`.
            Some(SIGSTOP) if was_asked_to_stop => SIGTSTP,
            signal => signal.unwrap_or(SIGSTOP),
        };
        let by_terminal = matches!(signal, SIGTTIN | SIGTTOU);
        if by_terminal && self.terminal.lend(self.child.pid) {
            return self.resume();
        }
        if by_terminal && signals::is_ignored(signal) {
            // The wrapper ignores the signal, so it can't stop.
            return self.refuse_terminal();
        }
        if signal == SIGSTOP && !self.terminal.is_lent() {
            // The process that stopped the child is responsible for continuing it.
            return Ok(());
        }
        if self.state.stop.is_some() {
            // The wrapper is still stopped.
            return Ok(());
        }
        let had_terminal = self.terminal.is_lent();
        self.terminal.take_back(self.child.pid);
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
        self.state.stop = Some(Stop {
            by_terminal,
            had_terminal,
            // As PID 1 of a container, don't let a program that answers Ctrl-Z with `SIGSTOP` freeze the terminal.
            is_unconditional: signal == SIGSTOP && (is_expected || self.host.wrapper.as_raw() != 1),
            group_follows_child: scope != Scope::Wrapper && signal != SIGTSTP,
            is_over: false,
        });
        // Never pass on `SIGSTOP`. It would also stop an orphaned group or an interactive shell, for ever.
        self.host.stop(if signal == SIGSTOP { SIGTSTP } else { signal }, scope);
        Ok(())
    }

    /// Continues a child that can neither get the terminal nor wait for it. Its use of the terminal then fails, as it
    /// would in the wrapper's group. If that can't be arranged, it gets `SIGHUP`, or it would stop again at once.
    fn refuse_terminal(&mut self) -> Result<(), Failure> {
        // A later child would start outside the terminal's session, and could then read the shell's input.
        if self.may_restart && terminal::is_inherited() || !self.terminal.orphan(self.child.pid) {
            self.child.signal(SIGHUP)?;
        }
        self.resume()
    }

    /// Continues the child after the wrapper has continued.
    fn handle_resume(&mut self, wrapper_stopped: bool) -> Result<(), Failure> {
        let Some(stop) = self.state.stop.take() else { return Ok(()) };
        if !wrapper_stopped {
            // The wrapper didn't stop, because its process group is orphaned.
            if stop.by_terminal {
                return self.refuse_terminal();
            }
            if stop.is_unconditional {
                self.terminal.lend_again(self.child.pid, stop.had_terminal);
                return Ok(());
            }
            return self.resume();
        }
        if stop.is_over && stop.group_follows_child {
            self.host.signal_group(SIGCONT);
        }
        if self.state.is_terminated {
            // The child was continued only to handle its `SIGTERM`.
            return Ok(());
        }
        self.terminal.lend_again(self.child.pid, stop.had_terminal);
        self.resume()
    }
}

impl Drop for ProcessTree<'_> {
    fn drop(&mut self) {
        // After an error or a panic, an unsupervised job could outlive the lock.
        if !self.state.is_reaped && self.finish(Some(Time::ZERO)).is_err() {
            tree::kill_leftovers(Time::ZERO);
        }
    }
}
