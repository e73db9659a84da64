//! The first phase: one attempt, which shows whether the backend answers and the lock is held, and then the wait.

use std::io;
use std::time::Duration;

use pilotman::backend::{Inspection, OPERATION_LIMIT, SHORT_OUTAGE};
use pilotman::clock::Time;
use pilotman::{Error, ErrorKind, JobClaim};

use super::client::{Client, Stop, interruptible};
use super::hold::Hold;
use super::lock_request::LockRequest;
use super::nested::OuterHolds;
use super::plan::WaitPlan;
use crate::events::Event;
use crate::exit::{Code, Failure};
use crate::holder::{conflicts_with_holders, holders_of_lock};
use crate::platform::now;

/// The pause between attempts on an unreachable backend, and the longest pause between two queries of `wait`.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// How long a query for the holders may delay the wait or the exit.
const INSPECT_TIMEOUT: Duration = Duration::from_millis(100);

/// The maximum age of a list of holders that a message presents as current.
const MAX_HOLDERS_AGE: Duration = Duration::from_millis(500);

/// Acquires the locks. Returns [`Hold::Nothing`] if the request only waits, and has found the lock free.
pub(crate) async fn acquire(
    client: &Client<'_>,
    request: &LockRequest,
    wait: WaitPlan,
    claim: Option<&mut JobClaim>,
) -> Result<Hold, Stop> {
    // A job that holds the lock may itself be waiting for this process.
    let nested = OuterHolds::from_env().wait_limit(request, &client.locks, &client.backend)?;
    let wait = nested.map_or(wait, |nested| wait.at_most(nested.wait));
    // The backend keeps the limit too, so one that is still silent at this deadline counts as hung. On a busy machine,
    // the kernel is slow to list its locks. A local backend can have the time that closing a connection would take.
    let deadline = wait.overrun(if client.capabilities.local { 3 } else { 1 });
    let mut acquire = Acquire { client, request, wait, deadline, holders: None, is_refused: false, outage: None };
    client.report_warnings();
    let answer = interruptible(client.main_loop, client.main_loop.within(deadline, acquire.run(claim))).await?;
    client.report_warnings();
    match answer {
        Some(Ok(Some(hold))) => return Ok(hold),
        Some(Ok(None)) => {}
        Some(Err(error)) => return Err(error.into()),
        None if acquire.is_refused => {}
        None => {
            let message = format!("the {} backend did not answer before the timeout", client.locks.backend_kind());
            return Err(acquire.outage.unwrap_or_else(|| Failure::new(Code::Unavailable, message)).into());
        }
    }
    let holders = acquire.current_holders().await.map(Box::new);
    nested.inspect(|nested| client.reporter.warn(nested.warning));
    let waited = wait.limit.map_or(Duration::ZERO, |_| now().since(wait.start));
    Err(Stop::NotAcquired { waited, holders, ending: wait.conflict })
}

struct Acquire<'a> {
    client: &'a Client<'a>,
    request: &'a LockRequest,
    wait: WaitPlan,
    deadline: Time,
    /// The holders at the start of the wait, and when they were reported.
    holders: Option<(Inspection, Time)>,
    /// Whether the last answer was that others hold the lock. Silence leaves that standing, but an error does not.
    is_refused: bool,
    /// The error to report if the backend is silent at the deadline.
    outage: Option<Failure>,
}

impl Acquire<'_> {
    async fn run(&mut self, claim: Option<&mut JobClaim>) -> Result<Option<Hold>, Error> {
        let Client { main_loop, reporter, .. } = self.client;
        loop {
            let error = match self.attempt(Duration::ZERO).await {
                Ok(None) if self.wait.limit.is_some() => break,
                Err(error) if now() < retry_deadline(&error, self.wait) => error,
                result => return result,
            };
            let until = retry_deadline(&error, self.wait);
            if self.outage.is_none() {
                reporter.report(&Event::Unreachable(self.outage.insert(error.into())));
            }
            main_loop.sleep(until.min(now().after(RETRY_INTERVAL))).await;
        }
        self.client.is_contended.set(true);
        self.is_refused = true;
        match claim {
            Some(claim) => claim.wait(self.announce_and_wait()).await,
            None => self.announce_and_wait().await,
        }
    }

    async fn announce_and_wait(&mut self) -> Result<Option<Hold>, Error> {
        let Client { reporter, locks, .. } = self.client;
        let inspection = self.query_holders().await;
        reporter.report(&Event::Waiting { backend: locks.backend_kind(), inspection: inspection.as_ref() });
        self.holders = inspection.map(|inspection| (inspection, now()));
        self.wait_for_lock().await
    }

    /// The library does the waiting. The loop is for `wait`, which polls, for an `--all` that starts over, and for an
    /// outage that begins before the library's wait has seen the holder.
    async fn wait_for_lock(&mut self) -> Result<Option<Hold>, Error> {
        let (end, mut pause, mut last_refusal) = (self.wait.end(), RETRY_INTERVAL / 32, now());
        let retries_outages = self.request.only_waits_until_free || !self.client.capabilities.local;
        loop {
            // Zero would mean a single attempt, which may block.
            let left = if end == Time::NEVER { Duration::MAX } else { end.since(now()).max(Duration::from_nanos(1)) };
            let outage = match self.attempt(left).await {
                Ok(None) => None,
                // One lock was lost during the wait for another, and all have been released.
                Err(error) if error.kind() == ErrorKind::Lost && self.request.is_all => None,
                Err(error) if now() >= end && is_silence(&error) => {
                    let earlier = self.outage.take().and_then(|failure| failure.cause);
                    // The library's last refusal stands only if the rest of the wait was too short for another answer.
                    let is_recent = end.since(last_refusal) < OPERATION_LIMIT;
                    return if self.is_refused && is_recent { Ok(None) } else { Err(earlier.unwrap_or(error)) };
                }
                Err(error) if is_outage(&error) && retries_outages => Some(error),
                result => return result,
            };
            match &outage {
                None => (self.is_refused, last_refusal) = (true, now()),
                Some(error) if is_silence(error) => {}
                Some(error) => (self.is_refused, self.outage) = (false, Some(error.clone().into())),
            }
            if now() >= end || now().since(last_refusal) >= SHORT_OUTAGE && !self.wait.retries_unreachable {
                return outage.map_or(Ok(None), Err);
            }
            self.client.main_loop.sleep(end.min(now().after(pause))).await;
            pause = (pause * 2).min(RETRY_INTERVAL);
        }
    }

    async fn attempt(&self, limit: Duration) -> Result<Option<Hold>, Error> {
        let Self { client, request, .. } = self;
        if let ([name], true) = (&request.names[..], request.only_waits_until_free && client.capabilities.inspect) {
            match client.inspect(name, request.primitive).await {
                Ok(found) if conflicts_with_holders(request.primitive, &found.holders) => return Ok(None),
                Ok(_) => return Ok(Some(Hold::Nothing)),
                Err(error) if hides_holders(&error, client.capabilities.local) => {}
                Err(error) => return Err(error),
            }
        }
        request.acquire(&client.locks, limit).await
    }

    /// Returns the holders of the first lock that is held, for a message.
    async fn query_holders(&self) -> Option<Inspection> {
        let Self { client, request, .. } = self;
        let query = async {
            for name in &request.names {
                // The attempt itself reports an unreachable backend.
                let Ok(mut inspection) = client.inspect(name, request.primitive).await else { continue };
                inspection.holders = holders_of_lock(request.primitive, inspection.holders);
                if !request.is_all || !inspection.holders.is_empty() {
                    return Some(inspection);
                }
            }
            None
        };
        // A local query only uses the processor, so a busy machine must not cut it short.
        let patience = if client.capabilities.local { MAX_HOLDERS_AGE } else { INSPECT_TIMEOUT };
        let deadline = client.allow_for_distance(now().after(patience)).min(self.deadline);
        if client.reporter.shows_holders() { client.main_loop.within(deadline, query).await? } else { None }
    }

    /// Returns the holders at the end of the wait, which may differ from those at its start.
    async fn current_holders(&mut self) -> Option<Inspection> {
        match self.holders.take() {
            // The first query has outlasted the wait, and a second one would end too late.
            Some((holders, seen)) if seen >= self.wait.end() => Some(holders),
            earlier => self.query_holders().await.or_else(|| {
                earlier.filter(|(_, seen)| now().since(*seen) <= MAX_HOLDERS_AGE).map(|(holders, _)| holders)
            }),
        }
    }
}

/// Returns until when to repeat a first attempt that has failed with `error`.
fn retry_deadline(error: &Error, wait: WaitPlan) -> Time {
    if (error.is_unsettled() || error.is_crowded()) && wait.limit.is_some() {
        return wait.end();
    }
    let is_passing = error.is_quarantine() || wait.retries_unreachable && is_outage(error);
    // Enough nodes of a quorum have voted, but no client is known to have won.
    let is_split_vote = error.kind() == ErrorKind::NoQuorum
        && error.votes().is_some_and(|votes| votes.granted() + votes.conflicted() >= votes.needed);
    match wait.limit {
        Some(_) if is_passing || is_split_vote => wait.end(),
        None if is_passing && wait.outlasts_outages => Time::NEVER,
        _ => Time::ZERO,
    }
}

fn is_outage(error: &Error) -> bool {
    Code::of(error.kind()) == Code::Unavailable && error.is_retryable()
}

/// Returns whether a request has only timed out. A server's rejection has a cause, or is known to have had no effect.
fn is_silence(error: &Error) -> bool {
    error.kind() == ErrorKind::Unavailable
        && !error.is_unsettled()
        && !error.has_no_effect()
        && std::error::Error::source(error).is_none()
}

/// Returns whether a query for the holders failed because the backend can't show them, or not to this user.
fn hides_holders(error: &Error, is_local: bool) -> bool {
    let io_error = std::error::Error::source(error).and_then(|source| source.downcast_ref::<io::Error>());
    match error.kind() {
        ErrorKind::Unsupported => true,
        // A server's refusal has no kind of its own. Other errors of this kind, such as a wrong password, fail the
        // acquire too.
        ErrorKind::Misconfigured => {
            !is_local || io_error.is_some_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::WaitOptions;

    #[test]
    fn outage_is_retried_only_on_request_and_within_the_wait() {
        let second = Duration::from_secs(1);
        for (retry_unreachable, wait, skip_if_held, expected) in [
            (false, None, false, Time::ZERO),
            (false, None, true, Time::ZERO),
            (true, None, false, Time::NEVER),
            (true, None, true, Time::NEVER),
            (true, Some(second), true, Time::ZERO.after(second)),
            (true, Some(Duration::ZERO), true, Time::ZERO),
        ] {
            let options = WaitOptions { retry_unreachable, wait, ..WaitOptions::default() };
            let plan = WaitPlan::new(options, skip_if_held, Time::ZERO);
            assert_eq!(retry_deadline(&Error::unavailable("down"), plan), expected, "{plan:?}");
            assert_eq!(retry_deadline(&Error::misconfigured("wrong password"), plan), Time::ZERO);
        }
    }

    #[test]
    fn wait_takes_the_lock_only_if_the_holders_are_hidden() {
        let file_error = |kind| Error::misconfigured("can't open").with_source(io::Error::from(kind));
        for (error, is_hidden) in [
            (Error::unsupported("no such view"), true),
            (file_error(io::ErrorKind::PermissionDenied), true),
            (file_error(io::ErrorKind::IsADirectory), false),
            (Error::unavailable("bad disk").retryable(false), false),
            (Error::new(ErrorKind::Internal, "invalid response"), false),
        ] {
            assert_eq!(hides_holders(&error, true), is_hidden, "{error}");
        }
    }
}
