//! `pilotman run`: a command under a lock.

use std::path::Path;
use std::time::Duration;

use nix::sys::signal::Signal;
use pilotman::Release;
use pilotman::blocking::Locks;

use crate::args::{Elect, Run, WaitOptions};
use crate::backend::Backend;
use crate::connection::{Connection, is_local};
use crate::duration::shown;
use crate::events::{Event, Reporter};
use crate::exit::{Code, Ending, Failure};
use crate::panics;

pub(crate) mod acquire;
mod child;
pub(crate) mod clock;
mod command;
mod environment;
mod hold;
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

use acquire::Acquire;
use child::{Child, Status};
use clock::Moment;
use environment::{Environment, LockVariables};
use lock_request::LockRequest;
use loss::Watchdog;
use nested::Around;
use record::Record;
use signals::{Blocked, Notice, Signals};
use supervise::{Outcome, Progress, Supervisor};
use terminal::Terminal;
use wrapper::{Role, Scope, Wrapper};

/// The least time between two terms of a leader that campaigns again.
const REST: Duration = Duration::from_secs(1);

/// A term of a leader.
#[derive(Debug)]
struct Campaign {
    /// What the leader proclaims.
    value: String,
    /// Campaigns again when the command has ended.
    restart: bool,
}

/// Runs a command under a lock, and returns in both of the processes that do it.
pub(crate) fn run(args: Run, backend: Option<String>) -> Ending {
    split(args, None, backend)
}

/// Runs a command while this process leads.
pub(crate) fn run_elected(args: Elect, backend: Option<String>) -> Ending {
    let value = args.value.clone().unwrap_or_else(pilotman::backend::host_name);
    split(args.as_run(), Some(Campaign { value, restart: args.restart }), backend)
}

fn split(args: Run, campaign: Option<Campaign>, backend: Option<String>) -> Ending {
    // What fails here does so before there are two processes, and as with any command.
    let split = || {
        let wanted = wanted(&args)?;
        let status = args.status_fd.map(status_fd::open).transpose()?;
        let blocked = Blocked::take()?;
        Ok((wanted, status, blocked, wrapper::split(blocked)?))
    };
    match split() {
        Ok((.., Role::Wrapper(relay))) => relay.run(),
        Ok((wanted, status, blocked, Role::Guardian(wrapper))) => {
            let reporter = Reporter::new(wanted.shown(), args.voice, status);
            guard(Job { args, campaign, wanted, wrapper: &wrapper }, backend, blocked, reporter)
        }
        Err(failure) => crate::report(failure),
    }
}

fn wanted(args: &Run) -> Result<LockRequest, Failure> {
    let wanted = match (&args.name, &args.all) {
        (_, Some(names)) => LockRequest::all(names.clone()),
        (name, None) => {
            let name = name.clone().unwrap_or_default().into_string();
            let name = name.map_err(|_| Failure::usage("the name of the lock is not valid UTF-8"))?;
            LockRequest::one(name, args.kind.primitive())
        }
    };
    Ok(wanted.with_lease(args.lease).with_token(args.token || args.at_least.is_some()))
}

/// The guardian's part: all from the check of the options to the exit status.
fn guard(job: Job<'_>, backend: Option<String>, blocked: Blocked, mut reporter: Reporter) -> Ending {
    let ending = panics::catch(|| job.run(backend, blocked, &mut reporter)).flatten().unwrap_or_else(|failure| {
        reporter.tell(&Event::Failed(&failure));
        failure.code.into()
    });
    reporter.tell(&Event::Exit(ending));
    reporter.finish();
    ending
}

struct Job<'a> {
    args: Run,
    campaign: Option<Campaign>,
    wanted: LockRequest,
    wrapper: &'a Wrapper,
}

impl Job<'_> {
    fn run(self, backend: Option<String>, blocked: Blocked, reporter: &mut Reporter) -> Result<Ending, Failure> {
        self.check()?;
        let program = self.args.command.first().map(|program| program.as_os_str()).unwrap_or_default();
        let labels = self.args.shown.labels(&self.args.command).map_err(|error| Failure::usage(error.to_string()))?;
        let backend = Backend::choose_to_hold(backend, program, labels)?;
        if let Some(warning) = backend.warning() {
            reporter.warn(&warning);
        }
        let file = command::resolve(program)?;
        let signals = Signals::new(blocked)?;
        if let Err(refusal) = tree::adopt_orphans() {
            reporter.warn(&format!(
                "the system refuses prctl ({refusal}): what leaves the command's process group can outlive the lock"
            ));
        }
        if !tree::can_find() {
            reporter.warn(
                "/proc is not mounted: if the lock is lost, it is kept until all processes of the command have ended, as those \
                 that have left its group can't be killed",
            );
        }
        let locks = backend.connect_to_wait(self.args.patience.retry_unreachable)?.named_as(self.args.kind);
        reporter.explain(|| format!("backend: {}", backend.shown()));
        if !locks.capabilities().cross_process {
            reporter.warn(&format!("a {} lock is this process's own: nobody else is kept out", locks.backend_kind()));
        }
        loop {
            let start = Moment::now();
            let (ending, is_last) = self.run_on(&locks, &backend, &file, &signals, reporter)?;
            if is_last || !self.campaign.as_ref().is_some_and(|campaign| campaign.restart) {
                return Ok(ending);
            }
            // Others can lead meanwhile.
            if let Some(signal) = self.rest(start.elapsed() + REST, start, &signals)? {
                return Ok(Ending::Signal(signal as i32));
            }
        }
    }

    /// How to wait for the lock.
    fn patience(&self) -> WaitOptions {
        match (self.args.patience, self.args.skip_if_held) {
            (patience, false) => patience,
            (patience, true) => {
                WaitOptions { no_wait: patience.wait.is_none(), conflict_exit_code: Some(0), ..patience }
            }
        }
    }

    /// Runs the command once. Returns how it ended, and whether that is the end in any case.
    fn run_on(
        &self,
        locks: &Connection,
        backend: &Backend,
        file: &Path,
        signals: &Signals,
        reporter: &mut Reporter,
    ) -> Result<(Ending, bool), Failure> {
        // The limit of the URL, if there is one, is kept by the library: the child has to be dead by then.
        let at_most = self.args.hold_at_most.into_iter().chain(locks.as_async().default_options().hold_at_most).min();
        let grace = self.grace(locks, at_most)?;

        let around = Around::from_env();
        let nested_limit = around.limit(&self.wanted, locks, backend)?;
        let held = around.with(&self.wanted, locks, backend)?;
        let start = Moment::now();
        let acquire = Acquire { locks, patience: self.patience(), signals, wrapper: self.wrapper, nested_limit };
        let hold = match acquire.run(&self.wanted, reporter)? {
            Ok(hold) => hold,
            Err(ending) => return Ok((ending, true)),
        };
        let value = self.campaign.as_ref().map(|campaign| campaign.value.as_str());
        let record = match Record::begin(&self.args, value, &hold, locks)? {
            Ok(record) => record,
            Err(last) => {
                reporter.tell(&Event::Skipped(&last));
                // What it says changes nothing: the command does not run.
                let _ = hold.release(locks);
                return Ok((Ending::Own(self.patience().conflict_exit_code.unwrap_or(Code::NotAcquired as u8)), true));
            }
        };
        let (acquired, waited) = (Moment::now(), start.elapsed());
        let variables = LockVariables {
            name: hold.name(),
            token: hold.token(),
            owner: hold.owner(),
            backend_kind: locks.backend_kind(),
            backend: backend.inheritance(),
            held,
        };
        reporter.tell(&Event::Acquired {
            backend: variables.backend_kind,
            waited,
            token: variables.token,
            owner: &variables.owner,
        });

        let inherited = if self.args.close { Vec::new() } else { hold.descriptors() };
        let is_inherited = !inherited.is_empty();
        let environment = Environment::new(&variables, self.wrapper.pid());
        let mut terminal = Terminal::new(self.wrapper);
        reporter.settle();
        let child = match Child::start(file, &self.args.command, environment, inherited, signals, &terminal) {
            Ok(child) => child,
            Err(failure) => {
                terminal.take_back_from_nobody();
                // The failure to start is what the user has to know; the lock ends with us at the latest, and an open record
                // counts as a failure.
                let _ = record.end(false, locks);
                let _ = hold.release(locks);
                return Err(failure);
            }
        };
        let outcome = Supervisor {
            child: &child,
            signals,
            wrapper: self.wrapper,
            terminal: &mut terminal,
            watchdog: Watchdog::new(self.args.on_lost, grace, at_most),
            on_lost: self.args.on_lost,
            acquired,
            can_be_lost: locks.capabilities().loss,
            is_local: is_local(locks),
            progress: Progress::default(),
            reporter,
        }
        .run(hold)?;
        let is_last = outcome.was_asked_to_end || outcome.orphaned;
        let succeeded = outcome.status == Status::Exited(0) && !outcome.lost;
        if let Err(failure) = record.end(succeeded, locks) {
            reporter.warn(&format!("the end of the command is not on record: {}", failure.message));
        }
        Ok((self.finish(outcome, locks, signals, acquired, is_inherited, reporter)?, is_last))
    }

    /// What clap can't see: options that contradict each other by their values.
    fn check(&self) -> Result<(), Failure> {
        let Run { hold_at_least, hold_at_most, at_least, lease, on_lost, grace, .. } = &self.args;
        if at_least.is_some_and(|least| least.is_zero()) {
            return Err(Failure::usage("--at-least 0 skips nothing"));
        }
        if let (Some(least), Some(most)) = (at_least, hold_at_most)
            && least > most
        {
            return Err(Failure::usage("--at-least is longer than --at-most"));
        }
        if hold_at_most.is_some_and(|most| most.is_zero()) {
            return Err(Failure::usage("--hold-at-most 0 leaves no time to run in"));
        }
        if lease.is_some_and(|lease| lease.is_zero()) {
            return Err(Failure::usage("--lease 0 leaves no time to run in"));
        }
        if let (Some(least), Some(most)) = (hold_at_least, hold_at_most)
            && least > most
        {
            return Err(Failure::usage("--hold-at-least is longer than --hold-at-most"));
        }
        if grace.is_some() && *on_lost == loss::OnLost::Ignore {
            return Err(Failure::usage(
                "--grace has no meaning with --on-lost ignore, which tells the command nothing",
            ));
        }
        if let (Some(grace), Some(most)) = (grace, hold_at_most)
            && grace >= most
        {
            return Err(Failure::usage("--grace takes up all the time that --hold-at-most leaves"));
        }
        Ok(())
    }

    /// The time before the end of the hold at which the child is told.
    fn grace(&self, locks: &Locks, at_most: Option<Duration>) -> Result<Duration, Failure> {
        let asked = self.args.lease.or(locks.as_async().default_options().lease);
        let lease = locks.capabilities().lease.and_then(|bounds| asked.or(bounds.default));
        let grace = loss::grace(self.args.grace, lease, at_most);
        // A lease is renewed when a third of it has passed: it has two thirds left before, and less after a hiccup.
        if let Some(lease) = lease
            && grace > lease / 2
        {
            let (grace, lease) = (shown(grace), shown(lease));
            return Err(Failure::usage(format!(
                "--grace {grace} is more than half the lease of {lease}, so a late renewal would end the command"
            )));
        }
        Ok(grace)
    }

    /// After the child: keeps the lock as long as was asked for, releases it, and says how it all ended.
    fn finish(
        &self,
        outcome: Outcome,
        locks: &Connection,
        signals: &Signals,
        acquired: Moment,
        is_inherited: bool,
        reporter: &mut Reporter,
    ) -> Result<Ending, Failure> {
        let Outcome { status, mut lost, orphaned, hold, .. } = outcome;
        let mut interrupted = None;
        let mut lost_at_rest = false;
        if let (Some(least), false) = (self.args.hold_at_least, lost || orphaned) {
            interrupted = self.rest(least, acquired, signals)?;
            // The command had ended under its lock.
            if let Some(reason) = hold.as_ref().and_then(hold::Hold::loss) {
                lost_at_rest = true;
                reporter.tell(&Event::Lost { reason: &reason, held: acquired.elapsed() });
            }
        }
        match hold {
            // What the child has left behind holds the lock too: as with flock(1), it ends with the last of them, and our
            // part in it when we exit. Unlocking would take it away from them.
            Some(hold) if is_inherited && !lost => {
                std::mem::forget(hold);
                reporter.tell(&Event::Released { held: acquired.elapsed() });
            }
            Some(hold) => match (hold.lease_left(), hold.release(locks)) {
                // After a loss the event of that is the last of this lock.
                (_, Some(_)) if lost_at_rest => {}
                (_, Some(Ok(Release::Released))) if lost => {}
                (_, Some(Ok(Release::Released))) => reporter.tell(&Event::Released { held: acquired.elapsed() }),
                (_, Some(Ok(Release::AlreadyLost(reason)))) => {
                    reporter.explain(|| reason.to_string());
                    lost = true;
                }
                (_, Some(Err(_)) | None) if lost => {}
                (left, refused) => {
                    let reason = match (refused, left) {
                        (Some(Err(error)), _) => error.to_string(),
                        (_, Some(left)) => {
                            format!(
                                "the backend did not answer in time; the lock is free within {} in any case",
                                shown(left)
                            )
                        }
                        (_, None) => "the backend did not answer in time; the lock ends with the connection".into(),
                    };
                    reporter.tell(&Event::Unreleased { held: acquired.elapsed(), reason: &reason });
                }
            },
            None => {}
        }
        Ok(match (lost, interrupted, status) {
            (true, ..) => Code::Lost.into(),
            (_, Some(signal), _) => Ending::Signal(signal as i32),
            (.., Status::Exited(code)) => Ending::Child(code),
            (.., Status::Killed(signal)) => Ending::ChildSignal(signal),
        })
    }

    /// Waits until the lock has been held for `least`. A signal ends that.
    fn rest(&self, least: Duration, acquired: Moment, signals: &Signals) -> Result<Option<Signal>, Failure> {
        loop {
            let left = least.saturating_sub(acquired.elapsed());
            if left.is_zero() {
                return Ok(None);
            }
            match signals.next(self.wrapper, Some(left))? {
                Some(Notice::Signal(signal)) if Signals::is_ending(signal) => return Ok(Some(signal)),
                Some(Notice::Orphaned) => return Ok(Some(Signal::SIGKILL)),
                Some(Notice::Signal(Signal::SIGTSTP)) => self.wrapper.stop(Signal::SIGTSTP, Scope::Wrapper)?,
                _ => {}
            }
        }
    }
}

/// Ends the process as `ending` says, by the signal where that is what our caller has to see.
pub(crate) fn leave(ending: Ending) {
    let signal = match ending {
        Ending::Signal(signal) => signal,
        // A shell goes on with its script after a command that has dealt with Ctrl-C itself, which ours has not.
        Ending::ChildSignal(signal) if signal == Signal::SIGINT as i32 => signal,
        _ => return,
    };
    if let Ok(signal) = Signal::try_from(signal) {
        signals::die_by(signal);
    }
}
