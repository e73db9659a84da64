//! Stores the start and end of a scheduled run or leadership term in the backend.

use std::time::Duration;

use pilotman::blocking::Locks;
use pilotman::{JobRun, JobStart, LastRun, Term};
use pollster::block_on;

use super::clock::Moment;
use super::hold::Hold;
use super::interrupt::{Completion, Interrupts};
use super::signals::Signals;
use super::wrapper::Wrapper;
use crate::args::Run;
use crate::connection::{Connection, is_local};
use crate::exit::{Code, Failure};

/// The minimum time allowed for recording the start, even if the wait or hold limit ends sooner. Giving up early is
/// risky: the server may still record the start, and then every machine skips a job that never ran.
const MIN_START_TIMEOUT: Duration = Duration::from_secs(1);

/// The time limit for recording the end of a job or term.
const END_TIMEOUT: Duration = Duration::from_millis(250);

/// What the backend has on record while the command runs: a run of a scheduled job, a leadership term, or nothing.
#[derive(Debug, Clone)]
pub(super) enum Record {
    Nothing,
    Job(JobRun),
    Term(Term),
}

/// `Ok` contains the new record. `Err` contains the previous run, which is so recent that the job is skipped.
type Start = Result<Record, LastRun>;

/// Returns the error for a backend that can't store records.
pub(super) fn unsupported(locks: &Locks) -> Failure {
    let message = format!(
        "the {} backend can't store records, which elections and --at-least need; use a backend with the 'records' \
         capability (see `pilotman backends --json`)",
        locks.backend_kind()
    );
    Failure::new(Code::Misconfigured, message)
}

impl Record {
    /// Records the start. If this fails, the command must not run, because other machines wouldn't know of the run.
    pub(super) fn begin(
        args: &Run,
        leader_value: Option<&str>,
        hold: &Hold,
        locks: &Locks,
        signals: &Signals,
        wrapper: &Wrapper,
        deadline: Option<Moment>,
    ) -> Result<Completion<Start>, Failure> {
        let Run { at_least: min_interval, retry_failed, .. } = *args;
        let guard = match hold {
            Hold::Fenced(guard) if leader_value.is_some() || min_interval.is_some() => guard,
            _ => return Ok(Completion::Done(Ok(Self::Nothing))),
        };
        // Store the wrapper's pid: once the guardian has exited, readers of the record can't find the wrapper from the
        // guardian's pid.
        let pid = wrapper.pid().as_raw().cast_unsigned();
        let (is_local, locks) = (is_local(locks), locks.as_async());
        let write = async {
            let start = match (leader_value, min_interval) {
                (Some(leader_value), _) => {
                    Ok(Self::Term(locks.election(guard.name()).lead(guard, leader_value).await?))
                }
                (None, Some(min_interval)) => {
                    let job = locks.mutex(guard.name()).job().at_least(min_interval).owner_pid(pid);
                    let job = if retry_failed { job.retry_failed() } else { job };
                    match job.start(guard).await? {
                        JobStart::Started(run) => Ok(Self::Job(run)),
                        JobStart::Recent(last) => Err(last),
                    }
                }
                (None, None) => Ok(Self::Nothing),
            };
            Ok::<_, Failure>(start)
        };
        if is_local {
            return block_on(write).map(Completion::Done);
        }
        let deadline = deadline.and_then(|end| Moment::now().checked_add(end.remaining().max(MIN_START_TIMEOUT)));
        Interrupts::new(signals, wrapper).poll(deadline, write)
    }

    /// Records that the command never started, so that the next scheduled run isn't skipped.
    pub(super) fn withdraw(self, locks: &Connection) {
        // The caller is about to report why the command didn't start. If this write fails, the run counts as failed.
        match self {
            Self::Job(run) => drop(locks.clean_up(END_TIMEOUT, move || block_on(run.withdraw()))),
            other => drop(other.end(false, locks)),
        }
    }

    /// Records the end. Call this before releasing the lock. If a success is recorded, a later call can still replace
    /// it with a failure.
    pub(super) fn end(self, succeeded: bool, locks: &Connection) -> Result<(), Failure> {
        let ended = match self {
            Self::Nothing => return Ok(()),
            Self::Job(run) => locks.clean_up(END_TIMEOUT, move || block_on(run.finish(succeeded))),
            Self::Term(term) => locks.clean_up(END_TIMEOUT, move || block_on(term.withdraw())).map(Ok),
        };
        let timed_out = || Failure::new(Code::Unavailable, "the backend did not answer in time");
        ended.ok_or_else(timed_out)?.map_err(Failure::from)
    }
}
