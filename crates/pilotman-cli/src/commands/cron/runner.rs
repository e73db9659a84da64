//! Supervises one run of a crontab's job as `pilotman run` would, while the daemon holds the lock.

use std::ffi::OsString;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::ops::ControlFlow;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, TryRecvError};
use std::time::Duration;

use pilotman::LossReason;
use pilotman::clock::Time;

use super::link::{self, Assignment, HoldReport};
use crate::exit::{Code, Ending, Failure};
use crate::output::events::{Event, Reporter};
use crate::panics;
use crate::platform::{self, Host, Launch, ProcessTree, Runners, now};
use crate::supervision::limits::Limits;
use crate::supervision::loss::Watchdog;
use crate::supervision::main_loop::{MainLoop, spawn};
use crate::supervision::program;
use crate::supervision::supervise::{Outcome, Rules, Supervisor};
use crate::supervision::watch::{HoldWatch, Observation};

/// The first argument of a runner. The job's shell and its arguments follow. Only the daemon may use it.
pub(crate) const ARGUMENT: &str = "--cron-runner";

/// Holds the shell's last argument, the job's line. Among a runner's arguments, the line would mislead a script that
/// looks for its own copies with `pgrep -f`.
const LINE_VARIABLE: &str = "PILOTMAN_CRON_LINE";

/// Returns the command that starts a runner for this `line` of the `shell`.
pub(super) fn command(shell: &Path, line: &str) -> std::io::Result<Command> {
    let mut command = Runners::own_program()?;
    command.arg(ARGUMENT).arg(shell).arg("-c").env(LINE_VARIABLE, line);
    Ok(command)
}

/// Forks, and returns in both processes. The daemon's link is the standard input.
pub(crate) fn run(arguments: &[OsString]) -> Result<Ending, Failure> {
    let line = std::env::var_os(LINE_VARIABLE).ok_or_else(not_from_cron)?;
    let command = [arguments, &[line]].concat();

    let link = take_link().map_err(|error| Failure::system("can't take over the standard input", error))?;
    let link = Arc::new(link);
    supervise(&command, link.clone()).or_else(|failure| match link::send_start_failure(&*link, &failure) {
        // The daemon reports the failure, and withdraws the start.
        Ok(()) => Ok(failure.code.into()),
        Err(_) => Err(failure),
    })
}

/// Fails only if the command has not started.
fn supervise(command: &[OsString], link: Arc<File>) -> Result<Ending, Failure> {
    let mut host = match Host::for_jobs()? {
        ControlFlow::Continue(host) => host,
        ControlFlow::Break(ending) => return Ok(ending),
    };
    let mut lines = BufReader::new(link).lines().map_while(Result::ok);
    let assignment = lines.next().and_then(|line| Assignment::parse(&line)).ok_or_else(not_from_cron)?;
    if assignment.resets_hangup {
        host.reset_hangup_in_jobs();
    }

    let main_loop = MainLoop::new(host);
    let reporter = Reporter::new(assignment.name.clone(), assignment.verbosity, None);
    let mut hold = ReportedHold::new(lines.filter_map(|line| HoldReport::parse(&line)))?;
    main_loop.host.track_descendants(|warning| reporter.warn(warning));
    let job = start(command, &assignment, &mut hold, &main_loop.host)?;

    let supervisor = Supervisor::new(&main_loop, &reporter, job, &mut hold, rules(&assignment));
    let outcome = panics::catch(|| main_loop.run(supervisor.run())).flatten();
    let ending = outcome.map(Outcome::final_ending).unwrap_or_else(|failure| {
        reporter.report(&Event::Failed(&failure));
        failure.code.into()
    });
    // The daemon reports the end.
    reporter.flush_briefly();
    Ok(ending)
}

/// Moves the link to a descriptor that the job doesn't inherit. As under cron, the job's input is empty.
fn take_link() -> std::io::Result<File> {
    let link = std::os::fd::AsFd::as_fd(&std::io::stdin()).try_clone_to_owned()?;
    nix::unistd::dup2_stdin(File::open("/dev/null")?)?;
    Ok(link.into())
}

fn not_from_cron() -> Failure {
    Failure::usage(format!("{ARGUMENT} is internal to `pilotman cron`; restart that if you have updated pilotman"))
}

fn start<'a>(
    command: &[OsString],
    assignment: &Assignment,
    hold: &mut ReportedHold,
    host: &'a Host,
) -> Result<ProcessTree<'a>, Failure> {
    let shell = command.first().ok_or_else(not_from_cron)?;
    let file = program::resolve(shell)?;
    if let Some(reason) = hold.loss() {
        return Err(Failure::new(Code::Lost, format!("the command was not started: {reason}")));
    }

    let deadline = assignment.acquired.after(assignment.limits.at_most.unwrap_or(Duration::MAX));
    let variables = &[(LINE_VARIABLE, None)];
    let launch = Launch { file: &file, command, variables, inherited: &[], deadline, may_restart: false };
    ProcessTree::start(host, &launch).map_err(|error| program::start_failure(shell, error))
}

fn rules(assignment: &Assignment) -> Rules {
    let Assignment { on_lost, acquired, limits: Limits { grace, at_most, url_limit, .. }, .. } = *assignment;
    let watchdog = Watchdog::new(on_lost, grace, at_most).with_url_limit_after(url_limit.map(|_| Duration::ZERO));
    Rules { watchdog, on_lost, grace, allows_daemons: true, acquired }
}

/// What the daemon has said about its hold.
struct ReportedHold {
    latest: HoldReport,
    reports: Receiver<HoldReport>,
    is_abandoned: bool,
}

impl ReportedHold {
    /// Starts a thread that waits for further reports.
    fn new(mut incoming: impl Iterator<Item = HoldReport> + Send + 'static) -> Result<Self, Failure> {
        let latest = incoming.next().ok_or_else(not_from_cron)?;
        let (sender, reports) = mpsc::channel();
        spawn("pilotman-link", move || {
            for report in incoming {
                // The receiver is gone once the job has ended. The link stays open until this process exits.
                let _ = sender.send(report);
                platform::wake();
            }
        })?;
        Ok(Self { latest, reports, is_abandoned: false })
    }

    fn catch_up(&mut self) {
        loop {
            match self.reports.try_recv() {
                Ok(report) => self.latest = report,
                Err(error) => {
                    self.is_abandoned = error == TryRecvError::Disconnected;
                    return;
                }
            }
        }
    }
}

impl HoldWatch for ReportedHold {
    fn observe(&mut self) -> Observation {
        let lost = self.loss();
        let remaining = self.latest.deadline.map(|deadline| deadline.since(now()));
        Observation { lost, remaining, is_at_risk: self.latest.is_at_risk, next: Time::NEVER }
    }

    fn loss(&mut self) -> Option<LossReason> {
        if self.is_abandoned() {
            return Some(LossReason::Other("`pilotman cron` was killed".into()));
        }
        let has_expired = self.latest.deadline.is_some_and(|deadline| now() >= deadline);
        self.latest.lost.clone().or(has_expired.then_some(LossReason::Expired))
    }

    fn loss_cause(&self) -> Option<String> {
        self.latest.cause.clone()
    }

    /// The daemon knows the same time limit, and releases the lock by itself.
    fn release(&mut self) {}

    fn is_abandoned(&mut self) -> bool {
        self.catch_up();
        self.is_abandoned
    }
}
