//! Writes the record of a scheduled job or an election.

use std::time::Duration;

use pilotman::LastRun;
use pilotman::blocking::{JobRun, JobStart, Locks, Term};

use super::hold::Hold;
use super::wrapper::Wrapper;
use crate::args::Run;
use crate::connection::Connection;
use crate::exit::{Code, Failure};

/// How long recording the end of a job or term may take.
const END_TIMEOUT: Duration = Duration::from_millis(250);

/// The job run or leadership term recorded while the command runs, if any.
#[derive(Debug)]
pub(super) enum Record {
    Nothing,
    Job(JobRun),
    Term(Term),
}

impl Record {
    /// Records the start. After an error the command must not run, because others wouldn't know of it.
    pub(super) fn begin(
        args: &Run,
        value: Option<&str>,
        hold: &Hold,
        locks: &Locks,
        wrapper: &Wrapper,
    ) -> Result<Result<Self, LastRun>, Failure> {
        let Hold::Fenced(guard) = hold else { return Ok(Ok(Self::Nothing)) };
        if let Some(value) = value {
            return Ok(Ok(Self::Term(locks.election(guard.name()).lead(guard, value)?)));
        }
        let Some(at_least) = args.at_least else { return Ok(Ok(Self::Nothing)) };
        // The record outlives the guardian, so its readers can't look up the wrapper.
        let job = locks.mutex(guard.name()).job().at_least(at_least).owner_pid(wrapper.pid().as_raw().cast_unsigned());
        let job = if args.retry_failed { job.retry_failed() } else { job };
        Ok(match job.start(guard)? {
            JobStart::Started(run) => Ok(Self::Job(run)),
            JobStart::Recent(last) => Err(last),
        })
    }

    /// Records the end. Call it before the release.
    pub(super) fn end(self, succeeded: bool, locks: &Connection) -> Result<(), Failure> {
        let ended = match self {
            Self::Nothing => return Ok(()),
            Self::Job(run) => locks.clean_up(END_TIMEOUT, move || run.finish(succeeded)),
            Self::Term(term) => locks.clean_up(END_TIMEOUT, move || term.withdraw()).map(Ok),
        };
        let late = || Failure::new(Code::Unavailable, "the backend did not answer in time");
        ended.ok_or_else(late)?.map_err(Failure::from)
    }
}
