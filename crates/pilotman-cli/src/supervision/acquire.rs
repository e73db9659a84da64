//! The first phase: one attempt, which shows whether the backend answers and the lock is held, and then the wait.

use std::cell::RefCell;
use std::future::pending;
use std::io;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::select;
use pilotman::backend::Inspection;
use pilotman::clock::Time;
use pilotman::unstable::{Acquisition, JobClaim};
use pilotman::{Error, ErrorKind};

use super::client::{Client, Stop, interruptible};
use super::hold::Hold;
use super::lock_request::LockRequest;
use super::nested::OuterHolds;
use super::plan::WaitPlan;
use crate::output::events::Event;
use crate::output::holder::{conflicts_with_holders, holders_of_lock};
use crate::platform::now;

/// How long a query for the holders may delay the wait or the exit.
const INSPECT_TIMEOUT: Duration = Duration::from_millis(100);

/// The maximum age of a list of holders that a message presents as current.
const MAX_HOLDERS_AGE: Duration = Duration::from_millis(500);

/// How long a wait stays silent without a terminal. Cron mails every line, so an ordinary wait must print none.
const SILENT_WAIT: Duration = Duration::from_secs(10);

/// How long the query for the message after that time may take. It delays nothing else.
const LONG_WAIT_INSPECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Acquires the locks. Returns [`Hold::Nothing`] if the request only waits, and has found the lock free.
pub(crate) async fn acquire(
    client: &Client<'_>,
    request: &LockRequest,
    wait: WaitPlan,
    mut claim: Option<&mut JobClaim>,
) -> Result<Hold, Stop> {
    // A job that holds the lock may itself be waiting for this process.
    let nested = OuterHolds::from_env().wait_limit(request, &client.locks, &client.backend)?;
    let wait = nested.map_or(wait, |nested| wait.at_most(nested.wait));

    // The backend keeps the limit too, so one that is still silent at this deadline counts as hung. On a busy machine,
    // the kernel is slow to list its locks. A local backend can have the time that closing a connection would take.
    let deadline = wait.overrun(if client.capabilities.local { 3 } else { 1 });
    let acquire = Acquire { client, request, deadline };

    let holders = RefCell::new(None);
    let announce = async {
        client.is_contended.set(true);
        let inspection = acquire.query_holders(INSPECT_TIMEOUT).await;
        let backend = client.locks.backend_kind();
        client.reporter.report(&Event::Waiting { backend, inspection: inspection.as_ref() });
        holders.replace(inspection.map(|inspection| (inspection, now())));
    };
    let report = |error: &Error| client.reporter.report(&Event::Unreachable(&error.clone().into()));
    let mut acquisition =
        Acquisition::new(&client.locks, wait.retries_end(), wait.limit.is_some(), request.only_waits_until_free)
            .with_election(request.is_election.then(|| client.locks.mutex(request.shown())));
    let acquired = acquisition.run(async |limit| acquire.attempt(limit).await, claim.as_deref_mut(), announce, report);
    let acquired = async {
        let long_wait = async {
            acquire.report_long_wait(wait, &holders).await;
            pending().await
        };
        // Boxed, because most acquires end before that future has done anything.
        select(pin!(acquired), Box::pin(long_wait)).await.factor_first().0
    };

    client.report_warnings();
    let answer = interruptible(client.main_loop, client.main_loop.within(deadline, acquired)).await?;
    client.report_warnings();
    let silence = || format!("the {} backend did not answer before the timeout", client.locks.backend_kind());
    if let Some(hold) = answer.unwrap_or_else(|| acquisition.timed_out(Error::unavailable(silence())))? {
        return Ok(hold);
    }

    // The message of a skip names the run instead.
    let has_claim = claim.is_some();
    let is_skipped = claim.is_some_and(|claim| claim.is_skipped());
    let holders =
        if is_skipped { None } else { acquire.current_holders(holders.take(), wait.end()).await.map(Box::new) };
    if let Some(nested) = nested {
        client.reporter.warn(nested.warning);
    }
    // A job that skips for a run on record has not waited, whatever its limit.
    let has_waited = wait.limit.is_some() && (!has_claim || client.is_contended.get());
    let waited = if has_waited { now().since(wait.start) } else { Duration::ZERO };
    Err(Stop::NotAcquired { waited, holders, ending: wait.conflict })
}

struct Acquire<'a> {
    client: &'a Client<'a>,
    request: &'a LockRequest,
    deadline: Time,
}

impl Acquire<'_> {
    async fn attempt(&self, limit: Duration) -> Result<Option<Hold>, Error> {
        let Self { client, request, .. } = self;
        if request.only_waits_until_free
            && client.capabilities.inspect
            && let [name] = &request.names[..]
        {
            match client.inspect(name, request.primitive).await {
                Ok(found) if conflicts_with_holders(request.primitive, &found.holders) => return Ok(None),
                Ok(_) => return Ok(Some(Hold::Nothing)),
                Err(error) if hides_holders(&error, client.capabilities.local) => {}
                Err(error) => return Err(error),
            }
        }
        match request.acquire(&client.locks, limit).await {
            // One lock was lost during the wait for another, and all have been released. So the wait starts over.
            Err(error) if error.kind() == ErrorKind::Lost && request.is_all && !limit.is_zero() => Ok(None),
            result => result,
        }
    }

    /// Names the holders once, if the wait began in silence and has become long. `at_start` are its first ones.
    async fn report_long_wait(&self, wait: WaitPlan, at_start: &RefCell<Option<(Inspection, Time)>>) {
        let Self { client, .. } = self;
        if !client.reporter.begins_wait_silently() {
            return;
        }
        let mut due = wait.start;
        loop {
            due = due.after(SILENT_WAIT);
            // The end of the wait names the holders too.
            if due >= wait.end() {
                return;
            }
            client.main_loop.sleep(due).await;
            // Until then, the wait is for an unreachable backend, which has its own message.
            if client.is_contended.get() {
                break;
            }
        }

        // A wait occupies its database session. If each waiter opened a second one, they could fill the server.
        let has_sessions = client.capabilities.force_release_ends_session;
        let current = if has_sessions { None } else { self.query_holders(LONG_WAIT_INSPECT_TIMEOUT).await };
        let at_start = at_start.borrow();
        let at_start = at_start.as_ref().map(|(holders, _)| holders);
        client.reporter.say_still_waiting(now().since(wait.start), current.as_ref(), at_start);
    }

    /// Returns the holders of the first lock that is held, for a message.
    async fn query_holders(&self, patience: Duration) -> Option<Inspection> {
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
        let patience = if client.capabilities.local { patience.max(MAX_HOLDERS_AGE) } else { patience };
        let deadline = client.allow_for_distance(now().after(patience)).min(self.deadline);
        if client.reporter.shows_holders() { client.main_loop.within(deadline, query).await? } else { None }
    }

    /// Returns the holders at the end of the wait, which may differ from those at its start.
    async fn current_holders(&self, at_start: Option<(Inspection, Time)>, end: Time) -> Option<Inspection> {
        match at_start {
            // The first query has outlasted the wait, and a second one would end too late.
            Some((holders, seen)) if seen >= end => Some(holders),
            earlier => self.query_holders(INSPECT_TIMEOUT).await.or_else(|| {
                earlier.filter(|(_, seen)| now().since(*seen) <= MAX_HOLDERS_AGE).map(|(holders, _)| holders)
            }),
        }
    }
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
