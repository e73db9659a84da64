//! `pilotman run`: runs a command under a lock.

use std::path::Path;
use std::time::Duration;

use nix::sys::signal::Signal;
use pilotman::blocking::Locks;
use pilotman::{Election, LossReason, Release};

use crate::args::{Elect, Run, WaitOptions};
use crate::backend::Backend;
use crate::connection::{Connection, is_local};
use crate::duration::format_duration;
use crate::events::{Event, Reporter};
use crate::exit::{Code, Ending, Failure};
use crate::panics;

pub(crate) mod acquire;
mod campaign;
mod child;
pub(crate) mod clock;
mod command;
mod environment;
pub(crate) mod hold;
mod interrupt;
pub(crate) mod lock_request;
pub(crate) mod loss;
pub(crate) mod nested;
mod record;
pub(crate) mod signals;
mod spawn;
mod status_fd;
mod supervise;
mod terminal;
mod tree;
mod waiting;
pub(crate) mod wrapper;

use acquire::{Acquire, WaitLimit};
use campaign::{Campaign, RESTART_DELAY};
use child::{Child, Status};
use clock::Moment;
use environment::{Environment, LockVariables};
use hold::{Hold, unreleased_reason};
use interrupt::{Completion, Interrupts};
use lock_request::LockRequest;
use loss::Watchdog;
use nested::OuterHolds;
use record::Record;
use signals::{BlockedSignals, Notice, Signals};
use supervise::{Outcome, Progress, Supervisor};
use terminal::Terminal;
use wrapper::{Role, Scope, Wrapper};

/// How long after the `-w` limit a lock that was granted in time may wait for its first renewal. The library sends that
/// renewal within 100 ms of the grant.
const FIRST_RENEWAL_OVERRUN: Duration = Duration::from_millis(150);

/// The time for the cleanup if that renewal doesn't arrive. Both times together must stay below the 250 ms by which
/// `pilotman` may exceed `-w`.
const OVERRUN_CLEANUP_TIMEOUT: Duration = Duration::from_millis(50);

/// The time for the cleanup if recording the start times out. It must stay below the same 250 ms.
const RECORD_CLEANUP_TIMEOUT: Duration = Duration::from_millis(100);

/// Runs a command under a lock. This function forks, and returns in both the wrapper and the guardian.
pub(crate) fn run(args: Run, backend: Option<String>) -> Ending {
    fork_and_run(args, None, backend)
}

/// Runs a command while this process is the leader of an election.
pub(crate) fn run_elected(args: Elect, backend: Option<String>) -> Ending {
    let value = args.value.clone().unwrap_or_else(pilotman::backend::host_name);
    fork_and_run(args.as_run(), Some(Campaign::new(value, args.restart)), backend)
}

fn fork_and_run(args: Run, campaign: Option<Campaign>, backend: Option<String>) -> Ending {
    // Events need the name and the status descriptor, so these errors are printed directly.
    let prepare = || Ok((request(&args)?, args.status_fd.map(status_fd::open).transpose()?));
    let (request, status_output) = match prepare() {
        Ok(prepared) => prepared,
        Err(failure) => return crate::report(failure),
    };
    // The reporter starts no thread before its first line, so it is safe to fork.
    let mut reporter = Reporter::new(request.shown(), args.verbosity, status_output).skip_if_held(args.skip_if_held);
    match BlockedSignals::take().and_then(|blocked| Ok((blocked, wrapper::fork_guardian(blocked)?))) {
        Ok((_, Role::Wrapper(relay))) => relay.run(),
        Ok((blocked, Role::Guardian(wrapper))) => {
            let job = Job { args, campaign, request, wrapper: &wrapper };
            let result = panics::catch(|| job.run(backend, blocked, &mut reporter)).flatten();
            let ending = reporter.finish(result);
            wrapper.resume();
            ending
        }
        Err(failure) => reporter.finish(Err(failure)),
    }
}

fn request(args: &Run) -> Result<LockRequest, Failure> {
    let request = match (&args.name, &args.all) {
        (_, Some(names)) => LockRequest::all(names.clone()),
        (name, None) => {
            let name = name.clone().unwrap_or_default().into_string();
            let name = name.map_err(|_| Failure::usage("the lock name is not valid UTF-8"))?;
            LockRequest::one(name, args.kind.primitive())
        }
    };
    Ok(request.with_lease(args.lease).with_token(args.token || args.at_least.is_some()))
}

struct Job<'a> {
    args: Run,
    campaign: Option<Campaign>,
    request: LockRequest,
    wrapper: &'a Wrapper,
}

impl Job<'_> {
    fn run(self, backend: Option<String>, blocked: BlockedSignals, reporter: &mut Reporter) -> Result<Ending, Failure> {
        self.check()?;
        if let Some(campaign) = &self.campaign {
            // Otherwise a standby would fail only when it has to take over.
            Election::check_value(&campaign.value)
                .map_err(|error| error.with_advice("give --value a text such as the leader's address"))?;
        }
        let program = self.args.command.first().map(|program| program.as_os_str()).unwrap_or_default();
        let labels =
            self.args.label_options.labels(&self.args.command).map_err(|error| Failure::usage(error.to_string()))?;
        let backend = Backend::choose_for_job(backend, program, labels)?;
        let names = self.request.locks().into_iter().map(|(name, _)| name);
        for warning in backend.warning().into_iter().chain(backend.slips(names)) {
            reporter.warn(&warning);
        }
        nested::check_size(&self.request)?;
        let file = command::resolve(program)?;
        let signals = Signals::new(blocked)?;
        tree::reserve_descriptor();
        if let Err(refusal) = tree::adopt_orphans() {
            reporter.warn(&format!(
                "prctl failed ({refusal}): processes that leave the command's process group can outlive the lock"
            ));
        }
        if !tree::can_find_descendants() {
            reporter.warn(
                "/proc is not mounted for this PID namespace: processes that leave the command's process group \
                 can't be killed, so pilotman waits for them before it releases a lost lock",
            );
        }
        let mut start = Moment::now();
        let opened = acquire::open(&backend, self.wait_options(), &signals, self.wrapper);
        let locks = match opened.map_err(terminal::advise_pipe)? {
            Ok(locks) => locks.with_name_mode(self.args.kind),
            Err(ending) => return Ok(ending),
        };
        // A conflict with the URL's hold limit is only a warning, because an error would break existing scripts.
        if let Err(conflict) = self.check_hold_limit(locks.default_options().hold_at_most, "the URL's hold-at-most") {
            reporter.warn(&conflict);
        }
        reporter.explain(|| format!("backend: {}", backend.shown()));
        if (self.campaign.is_some() || self.args.at_least.is_some()) && !locks.capabilities().records {
            return Err(record::unsupported(&locks));
        }
        if !locks.capabilities().cross_process {
            reporter.warn(&format!("a {} lock doesn't exclude other processes", locks.backend_kind()));
        }
        let restarting = self.campaign.as_ref().filter(|campaign| campaign.restart);
        loop {
            let pause = match (self.run_once(&locks, &backend, &file, &signals, start, reporter), restarting) {
                (Ok((_, false)), Some(_)) => RESTART_DELAY,
                (Err(failure), Some(campaign)) => {
                    let Some(pause) = campaign.pause_after(&failure) else { return Err(failure) };
                    reporter.report(&Event::Unreachable(&failure));
                    pause
                }
                (result, _) => return result.map(|(ending, _)| ending),
            };
            self.wrapper.resume();
            if let Some(signal) = Interrupts::new(&signals, self.wrapper).sleep(pause)? {
                return Ok(Ending::Signal(signal as i32));
            }
            start = Moment::now();
        }
    }

    /// Returns the wait options, adjusted for `--skip-if-held`.
    fn wait_options(&self) -> WaitOptions {
        match (self.args.wait_options, self.args.skip_if_held) {
            (wait_options, false) => wait_options,
            (wait_options, true) => {
                WaitOptions { no_wait: wait_options.wait.is_none(), conflict_exit_code: Some(0), ..wait_options }
            }
        }
    }

    /// Runs the command once. Returns how it ended, and `true` if `--restart` must not run it again.
    fn run_once(
        &self,
        locks: &Connection,
        backend: &Backend,
        file: &Path,
        signals: &Signals,
        start: Moment,
        reporter: &mut Reporter,
    ) -> Result<(Ending, bool), Failure> {
        // The library enforces a hold limit set in the URL, so the child must have ended by that limit too.
        let url_limit = locks.default_options().hold_at_most;
        let at_most = self.args.hold_at_most.into_iter().chain(url_limit).min();
        let grace = self.grace(locks, at_most)?;

        locks.reset_cleanup_time();
        let outer = OuterHolds::from_env();
        let nested_limit = outer.wait_limit(&self.request, &locks.as_async().clone().into(), backend)?;
        let held_variable = outer.variable_for_job(&self.request, &locks.as_async().clone().into(), backend)?;
        let (wait_options, campaign, wrapper) = (self.wait_options(), self.campaign.as_ref(), self.wrapper);
        // An explicit `-n` fails at once. The one that `--skip-if-held` implies only concerns other holders.
        let waits_out_quarantine = wait_options.no_wait && !self.args.wait_options.no_wait;
        let acquire =
            Acquire { locks, wait_options, waits_out_quarantine, start, signals, wrapper, nested_limit, campaign };
        let hold = match acquire.run(&self.request, reporter)? {
            Ok(hold) => hold,
            Err(ending) => return Ok((ending, true)),
        };
        let acquired = Moment::now();
        // The library measures the URL's hold limit from the grant of the first lock, and with `--all` that grant can
        // be long ago. The supervisor doesn't poll the deadlines of local holds, so pass it the time that is left.
        let at_most = match at_most {
            Some(most) if is_local(locks) && locks.capabilities().lease.is_none() => {
                Some(hold.remaining().map_or(most, |left| left.min(most)))
            }
            other => other,
        };
        let limit_end = at_most.and_then(|most| acquired.checked_add(most));
        match self.await_full_lease(&hold, locks, grace, start, signals)? {
            Completion::Done(()) => {}
            Completion::TimedOut => {
                locks.limit_cleanup_time(OVERRUN_CLEANUP_TIMEOUT);
                // Ignore errors, because the process is about to exit. At worst, the lease expires.
                let _ = hold.release(locks);
                return Err(Failure::new(
                    Code::Unavailable,
                    "the command was not started: timed out waiting for the first renewal of the lease",
                ));
            }
            Completion::Interrupted(signal, _) => {
                locks.shorten_cleanup_time(interrupt::CANCEL_TIMEOUT);
                let _ = hold.release(locks);
                return Ok((Ending::Signal(signal as i32), true));
            }
        }
        let value = campaign.map(|campaign| campaign.value.as_str());
        let deadline = WaitLimit::from(self.wait_options()).deadline(start).into_iter().chain(limit_end).min();
        let record = match Record::begin(&self.args, value, &hold, locks, signals, self.wrapper, deadline)? {
            Completion::Done(Ok(record)) => record,
            Completion::TimedOut => {
                locks.limit_cleanup_time(RECORD_CLEANUP_TIMEOUT);
                self.release_unused(hold, locks, acquired, reporter);
                return Err(Failure::new(
                    Code::Unavailable,
                    "the command was not started: timed out recording its start",
                ));
            }
            Completion::Interrupted(signal, late_result) => {
                locks.shorten_cleanup_time(interrupt::CANCEL_TIMEOUT);
                if let Some(Ok(record)) = late_result {
                    record.withdraw(locks);
                }
                self.release_unused(hold, locks, acquired, reporter);
                return Ok((Ending::Signal(signal as i32), true));
            }
            Completion::Done(Err(recent_run)) => {
                reporter.report(&Event::Skipped(&recent_run));
                // The command is skipped even if the release fails.
                self.release_unused(hold, locks, acquired, reporter);
                return Ok((
                    Ending::Own(self.wait_options().conflict_exit_code.unwrap_or(Code::NotAcquired as u8)),
                    true,
                ));
            }
        };
        if let Record::Job(run) = &record
            && let Some(warning) = run.warning()
        {
            reporter.warn(warning);
        }
        if let Some(campaign) = campaign {
            campaign.note_success();
        }
        let waited = start.elapsed();
        let variables = LockVariables {
            name: hold.name(),
            token: hold.token(),
            owner: hold.owner(),
            backend_kind: locks.backend_kind(),
            backend: backend.inheritance(),
            held: held_variable,
        };
        reporter.report(&Event::Acquired {
            backend: variables.backend_kind,
            waited,
            token: variables.token,
            owner: &variables.owner,
        });

        let inherited = if self.args.close { Vec::new() } else { hold.descriptors() };
        let is_inherited = !inherited.is_empty();
        let environment = Environment::new(&variables, self.wrapper.pid());
        let mut terminal = Terminal::new(self.wrapper);
        reporter.flush_briefly();
        // The lock may already be lost: this process may have been stopped, or recording the start may have been slow.
        let is_overdue = limit_end.is_some_and(|end| end.remaining().is_zero());
        let limit = spawn::StartLimit { deadline: limit_end, wrapper: self.wrapper.link() };
        let started = match hold.loss().or(is_overdue.then_some(LossReason::HoldLimit)) {
            Some(reason) => Err(Failure::new(Code::Lost, format!("the command was not started: {reason}"))),
            None => Child::start(file, &self.args.command, environment, inherited, signals, &terminal, limit),
        };
        let child = match started {
            Ok(child) => child,
            Err(failure) => {
                terminal.take_back_after_failed_start();
                record.withdraw(locks);
                // Report only the failed start. The hold ends with this process anyway.
                let _ = hold.release(locks);
                return Err(failure);
            }
        };
        let outcome = Supervisor {
            child: &child,
            signals,
            wrapper: self.wrapper,
            terminal: &mut terminal,
            watchdog: Watchdog::new(self.args.on_lost, grace, at_most).with_url_limit_after(url_limit.map(|_| waited)),
            on_lost: self.args.on_lost,
            grace,
            allows_daemons: self.campaign.is_none(),
            may_restart: self.campaign.as_ref().is_some_and(|campaign| campaign.restart),
            acquired,
            can_be_lost: locks.capabilities().loss,
            is_local: is_local(locks),
            progress: Progress::default(),
            reporter,
        }
        .run(hold)?;
        let prevents_restart = outcome.was_asked_to_end || outcome.wrapper_died;
        let succeeded = outcome.status == Status::Exited(0) && !outcome.lost;
        if let Err(failure) = record.clone().end(succeeded, locks) {
            reporter.warn(&format!("can't record the end of the command: {}", failure.message));
        }
        let ending = self.finish(outcome, locks, signals, acquired, is_inherited, reporter)?;
        if succeeded
            && ending == Ending::from(Code::Lost)
            && matches!(record, Record::Job(_))
            && let Err(failure) = record.end(false, locks)
        {
            reporter.warn(&format!("can't record that the run lost its lock: {}", failure.message));
        }
        Ok((ending, prevents_restart))
    }

    /// Refuses contradictory option values, which clap can't detect.
    fn check(&self) -> Result<(), Failure> {
        let Run { hold_at_most, at_least, lease, on_lost, grace, .. } = &self.args;
        if at_least.is_some_and(|least| least.is_zero()) {
            return Err(Failure::usage("--at-least must be greater than 0"));
        }
        if hold_at_most.is_some_and(|most| most.is_zero()) {
            return Err(Failure::usage("--hold-at-most must be greater than 0"));
        }
        if lease.is_some_and(|lease| lease.is_zero()) {
            return Err(Failure::usage("--lease must be greater than 0"));
        }
        if grace.is_some() && *on_lost == loss::OnLost::Ignore {
            return Err(Failure::usage("--grace can't be used with --on-lost ignore, which sends no signal"));
        }
        self.check_hold_limit(*hold_at_most, "--hold-at-most").map_err(Failure::usage)
    }

    /// Checks that the other options fit within the hold limit. `source` names the option that sets it.
    fn check_hold_limit(&self, limit: Option<Duration>, source: &str) -> Result<(), String> {
        let Some(limit) = limit else { return Ok(()) };
        if self.args.hold_at_least.is_some_and(|least| least > limit) {
            return Err(format!("--hold-at-least is longer than {source}"));
        }
        if self.args.grace.is_some_and(|grace| grace >= limit) {
            return Err(format!("--grace must be shorter than {source}"));
        }
        Ok(())
    }

    /// Returns how long before the end of the hold the child gets its signal.
    fn grace(&self, locks: &Locks, at_most: Option<Duration>) -> Result<Duration, Failure> {
        let lease = self.lease(locks);
        let grace = loss::grace(self.args.grace, lease, at_most);
        // The child is signalled when only the grace period is left of the lease. Renewals are due with two thirds of
        // the lease left, and can be late, so the grace period must be well below two thirds of the lease.
        if let Some(lease) = lease
            && grace > lease / 2
        {
            let (grace, lease) = (format_duration(grace), format_duration(lease));
            return Err(Failure::usage(format!(
                "--grace {grace} is more than half the lease of {lease}, so a late renewal would terminate the command"
            )));
        }
        Ok(grace)
    }

    /// Returns the length of the lease, if the backend has leases.
    fn lease(&self, locks: &Locks) -> Option<Duration> {
        let requested_lease = self.args.lease.or(locks.as_async().default_options().lease);
        locks.capabilities().lease.and_then(|bounds| requested_lease.or(bounds.default))
    }

    /// Returns how long the server may keep the lock without a release, or `None` if no lease ends the hold.
    fn lease_left(&self, hold: &Hold, locks: &Locks) -> Option<Duration> {
        match locks.as_async().default_options().hold_at_most {
            // This limit caps the time that the guards report, but the server doesn't enforce it.
            Some(_) => self.lease(locks),
            None => hold.lease_left(),
        }
    }

    /// Releases a hold under which the command didn't run. Reports only a release that isn't confirmed.
    fn release_unused(&self, hold: Hold, locks: &Connection, granted: Moment, reporter: &mut Reporter) {
        let (lease_left, released) = (self.lease_left(&hold, locks), hold.release(locks));
        if !matches!(released, Some(Ok(_))) {
            let reason = unreleased_reason(released.and_then(Result::err), lease_left, locks);
            reporter.report(&Event::Unreleased { held: granted.elapsed(), reason: &reason });
        }
    }

    /// Waits for the first renewal if the lease is so short that the child would be signalled at once. A hand-off may
    /// grant only a part of the lease.
    fn await_full_lease(
        &self,
        hold: &Hold,
        locks: &Locks,
        grace: Duration,
        start: Moment,
        signals: &Signals,
    ) -> Result<Completion<()>, Failure> {
        let Some(lease) = self.lease(locks) else { return Ok(Completion::Done(())) };
        // The time left also counts the URL's hold limit, which no renewal extends.
        let hold_limit = locks.as_async().default_options().hold_at_most.unwrap_or(Duration::MAX);
        // A full lease is renewed only when two thirds of it are left, so don't ask for that much. With `--all`, the
        // first lock can be old enough for this to matter.
        let needed = grace.saturating_add(grace / 2).min(hold_limit / 2).min(lease / 5 * 3);
        let wait_deadline = WaitLimit::from(self.wait_options()).deadline(start);
        let deadline = wait_deadline.and_then(|end| end.checked_add(FIRST_RENEWAL_OVERRUN));
        let granted = Moment::now();
        loop {
            let pause = deadline.map_or(Duration::MAX, Moment::remaining).min(Duration::from_millis(10));
            // With `--all`, the wait may have used up the hold limit of the earlier locks, which looks like a short
            // lease. Once a first renewal is overdue, wait only for those with less time than that limit must leave.
            let is_overdue = pause.is_zero() || granted.elapsed() >= FIRST_RENEWAL_OVERRUN;
            let needed_by_earlier =
                if is_overdue { needed.min(hold_limit.saturating_sub(start.elapsed())) } else { needed };
            if !hold.needs_first_renewal(needed, needed_by_earlier) || hold.loss().is_some() {
                return Ok(Completion::Done(()));
            }
            if pause.is_zero() {
                return Ok(Completion::TimedOut);
            }
            if let Some(signal) = Interrupts::new(signals, self.wrapper).sleep(pause)? {
                return Ok(Completion::Interrupted(signal, None));
            }
        }
    }

    /// Waits for `--hold-at-least`, releases the lock, and returns the exit status.
    fn finish(
        &self,
        outcome: Outcome,
        locks: &Connection,
        signals: &Signals,
        acquired: Moment,
        is_inherited: bool,
        reporter: &mut Reporter,
    ) -> Result<Ending, Failure> {
        let Outcome { status, mut lost, wrapper_died, hold, .. } = outcome;
        let mut interrupting_signal = None;
        let mut lost_after_exit = false;
        let mut was_held_at_exit = None;
        if let (Some(least), Some(hold), false) = (self.args.hold_at_least, &hold, lost || wrapper_died) {
            // A lock on a server may be lost long before a renewal or the release detects the loss. Query the server
            // now, to learn whether such a loss happened before or after the command exited.
            if acquired.elapsed() < least {
                was_held_at_exit = hold.is_listed(locks, self.args.kind.primitive());
            }
            interrupting_signal = self.sleep_until_elapsed(least, acquired, signals)?;
            if let Some(reason) = hold.loss() {
                lost = was_held_at_exit == Some(false);
                lost_after_exit = !lost;
                self.handle_late_loss(&reason, lost, acquired, reporter);
            }
        }
        match hold {
            // Processes that the child left behind share the lock, as with flock(1). Unlocking would take the lock from
            // them too, so exit without unlocking.
            Some(hold) if is_inherited && !lost => {
                std::mem::forget(hold);
                if !lost_after_exit {
                    reporter.report(&Event::Released { held: acquired.elapsed() });
                }
            }
            Some(hold) => match (self.lease_left(&hold, locks), hold.release(locks)) {
                // Don't report a release after a `lost` event.
                (_, Some(_)) if lost_after_exit => {}
                _ if lost => {}
                (_, Some(Ok(Release::Released))) => reporter.report(&Event::Released { held: acquired.elapsed() }),
                (_, Some(Ok(Release::AlreadyLost(reason)))) => {
                    lost = was_held_at_exit != Some(true);
                    self.handle_late_loss(&reason, lost, acquired, reporter);
                }
                (lease_left, release_result) => {
                    let reason = unreleased_reason(release_result.and_then(Result::err), lease_left, locks);
                    reporter.report(&Event::Unreleased { held: acquired.elapsed(), reason: &reason });
                }
            },
            None => {}
        }
        Ok(match (lost, interrupting_signal, status) {
            (true, ..) => Code::Lost.into(),
            (_, Some(signal), _) => Ending::Signal(signal as i32),
            (.., Status::Exited(code)) => Ending::Child(code),
            (.., Status::Killed(signal)) => Ending::ChildSignal(signal),
        })
    }

    /// Reports a loss that was noticed after the command ended. If the command may have run without the lock, first
    /// kills the processes that it left behind.
    fn handle_late_loss(&self, reason: &LossReason, affects_job: bool, acquired: Moment, reporter: &mut Reporter) {
        if affects_job && self.args.on_lost == loss::OnLost::Kill {
            tree::kill_all();
            if let Some(warning) = tree::survivor_warning() {
                reporter.warn(&warning);
            }
        }
        reporter.report(&Event::Lost { reason, held: acquired.elapsed() });
    }

    /// Sleeps until `duration` has passed since `start`. Returns the terminating signal that cut the sleep short, if
    /// any. Ctrl-Z suspends only the wrapper, so that the lock is still renewed.
    fn sleep_until_elapsed(
        &self,
        duration: Duration,
        start: Moment,
        signals: &Signals,
    ) -> Result<Option<Signal>, Failure> {
        loop {
            let left = duration.saturating_sub(start.elapsed());
            if left.is_zero() {
                return Ok(None);
            }
            match signals.next(self.wrapper, Some(left))? {
                Some(Notice::Signal(signal)) if Signals::is_terminating(signal) => return Ok(Some(signal)),
                Some(Notice::WrapperDied) => return Ok(Some(Signal::SIGKILL)),
                Some(Notice::Signal(Signal::SIGTSTP)) => self.wrapper.stop(Signal::SIGTSTP, Scope::Wrapper)?,
                _ => {}
            }
        }
    }
}

/// Ends this process: by a signal if the parent needs to see that cause of death, and with an exit status otherwise.
/// All output must already be flushed.
pub(crate) fn exit_process(ending: Ending) -> ! {
    let signal = match ending {
        Ending::Signal(signal) => Signal::try_from(signal).ok(),
        // A shell stops its script after Ctrl-C only if the command died of the signal.
        Ending::ChildSignal(signal) if signal == Signal::SIGINT as i32 => Some(Signal::SIGINT),
        _ => None,
    };
    if let Some(signal) = signal {
        signals::die_by(signal);
    }
    #[expect(unsafe_code, reason = "exit handlers cost page faults, and would wait for releases that we gave up on")]
    // SAFETY: the call has no preconditions.
    unsafe {
        nix::libc::_exit(ending.status().into())
    }
}
