//! Acquires the lock. With a local backend, the first attempt usually runs on the main thread. All other attempts run
//! on a worker thread, so that signals and the timeout still work if a server hangs.

use std::sync::mpsc::{self, RecvTimeoutError, TryRecvError};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use pilotman::backend::Inspection;
use pilotman::blocking::{CancelToken, Locks};

use super::campaign::Campaign;
use super::clock::Moment;
use super::hold::{Hold, unreleased_reason};
use super::interrupt::{CANCEL_TIMEOUT, Completion, Interrupts};
use super::lock_request::LockRequest;
use super::nested::NestedLimit;
use super::signals::Signals;
use super::waiting::{Report, Waiting, is_outage, retries_unreachable};
use super::wrapper::Wrapper;
use crate::args::WaitOptions;
use crate::backend::Backend;
use crate::connection::{Connection, is_local, run_with_timeout};
use crate::events::{Event, Reporter};
use crate::exit::{Code, Ending, Failure};

/// How long a non-waiting call (`-n`) may take to read the URL's password and certificate files. It equals the default
/// connect timeout.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// Extra time for the backend to respond after the wait limit. The backend enforces that limit too, so a backend that
/// is still silent after the extra time counts as hung.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(50);

/// The same for a local backend. On a busy machine, the kernel can take more than 50 ms to list its file locks. A local
/// backend closes at once, so it can use the time that closing a connection would take.
const LOCAL_ANSWER_TIMEOUT: Duration = Duration::from_millis(150);

/// How long after the wait limit a failed `--all` may wait for the release of the locks that it had acquired. It must
/// stay below the 250 ms by which `pilotman` may exceed `-w`.
const ROLLBACK_OVERRUN: Duration = Duration::from_millis(200);

/// How long a query for the holders may delay the wait or the exit.
pub(super) const INSPECT_TIMEOUT: Duration = Duration::from_millis(100);

/// The maximum age of a list of holders that a message presents as current.
const MAX_HOLDERS_AGE: Duration = Duration::from_millis(500);

/// How long to wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaitLimit {
    /// One attempt.
    Zero,
    For(Duration),
    Endless,
}

impl From<WaitOptions> for WaitLimit {
    fn from(args: WaitOptions) -> Self {
        match args.wait {
            _ if args.no_wait => Self::Zero,
            Some(Duration::ZERO) => Self::Zero,
            Some(wait) => Self::For(wait),
            None => Self::Endless,
        }
    }
}

impl WaitLimit {
    /// Returns when a wait that began at `start` ends. A single attempt has no deadline.
    pub(super) fn deadline(self, start: Moment) -> Option<Moment> {
        match self {
            Self::For(limit) => start.checked_add(limit),
            Self::Zero | Self::Endless => None,
        }
    }

    fn at_most(self, limit: Option<Duration>) -> Self {
        match (self, limit) {
            (Self::Zero, _) | (_, Some(Duration::ZERO)) => Self::Zero,
            (Self::For(own), Some(limit)) => Self::For(own.min(limit)),
            (Self::Endless, Some(limit)) => Self::For(limit),
            (own, None) => own,
        }
    }
}

/// Opens the backend. For a server, a worker thread does this, because parsing the URL reads password and certificate
/// files, which may hang. The inner `Err` says how `pilotman` ends if a signal interrupts the call.
pub(crate) fn open(
    backend: &Backend,
    wait_options: WaitOptions,
    signals: &Signals,
    wrapper: &Wrapper,
) -> Result<Result<Connection, Ending>, Failure> {
    let retry_unreachable = wait_options.retry_unreachable;
    if backend.is_local() {
        return backend.connect_with_retry_option(retry_unreachable).map(Ok);
    }
    let limit = match WaitLimit::from(wait_options) {
        WaitLimit::For(limit) => limit.saturating_add(ANSWER_TIMEOUT),
        // `--skip-if-held --retry-unreachable` sets both flags: it doesn't wait for the lock, but it waits for the
        // backend without a time limit.
        WaitLimit::Zero if !(wait_options.no_wait && retry_unreachable) => OPEN_TIMEOUT,
        WaitLimit::Zero | WaitLimit::Endless => Duration::MAX,
    };
    let (backend, deadline) = (backend.clone(), Moment::now().checked_add(limit));
    match Interrupts::new(signals, wrapper)
        .run(deadline, move || backend.connect_with_retry_option(retry_unreachable))?
    {
        Completion::Done(locks) => Ok(Ok(locks)),
        Completion::Interrupted(signal, _) => Ok(Err(Ending::Signal(signal as i32))),
        Completion::TimedOut => Err(Failure::new(
            Code::Unavailable,
            "timed out opening the backend; check that its password and certificate files can be read",
        )),
    }
}

/// The result of an acquire.
#[derive(Debug)]
enum AcquireResult {
    Held(Hold),
    /// Others held the lock until the wait limit. Contains the holders, if known.
    TimedOut(Option<Inspection>),
    /// This signal ended the wait. Nothing is held.
    Interrupted(Signal),
}

/// The context of an acquire.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Acquire<'a> {
    pub(crate) locks: &'a Connection,
    pub(crate) wait_options: WaitOptions,
    /// Whether a call that doesn't wait for the lock still waits for the end of a quarantine.
    pub(crate) waits_out_quarantine: bool,
    /// When the wait began. The time spent opening the backend counts as part of the wait.
    pub(crate) start: Moment,
    pub(crate) signals: &'a Signals,
    pub(crate) wrapper: &'a Wrapper,
    /// Caps the wait if this process runs inside a job that holds the lock, since that job is itself waiting for this
    /// process.
    pub(crate) nested_limit: Option<NestedLimit>,
    /// The candidate that waits, in an election.
    pub(crate) campaign: Option<&'a Campaign>,
}

impl Acquire<'_> {
    /// Acquires the lock. The inner `Err` says how `pilotman` ends if the wait times out or a signal interrupts it.
    pub(crate) fn run(self, request: &LockRequest, reporter: &mut Reporter) -> Result<Result<Hold, Ending>, Failure> {
        let start = self.start;
        let limit = WaitLimit::from(self.wait_options).at_most(self.nested_limit.map(|limit| limit.wait));
        let result = self.acquire(request, start, limit, reporter);
        let waited = if limit == WaitLimit::Zero { Duration::ZERO } else { start.elapsed() };
        if request.locks().len() > 1 && !matches!(result, Ok(AcquireResult::Held(_))) {
            self.await_rollback(limit, reporter);
        }
        Ok(match result? {
            AcquireResult::Held(hold) => Ok(hold),
            AcquireResult::Interrupted(signal) => Err(Ending::Signal(signal as i32)),
            AcquireResult::TimedOut(inspection) => {
                if let Some(limit) = self.nested_limit {
                    reporter.warn(limit.warning);
                }
                reporter.report(&Event::NotAcquired { waited, inspection: inspection.as_ref() });
                Err(Ending::Own(self.wait_options.conflict_exit_code.unwrap_or(Code::NotAcquired as u8)))
            }
        })
    }

    /// Closes the locks after a failed `--all`, and reports if some that it had acquired might still be held.
    fn await_rollback(self, limit: WaitLimit, reporter: &mut Reporter) {
        let locks = self.locks;
        if let Some(end) = limit.deadline(self.start).and_then(|until| until.checked_add(ROLLBACK_OVERRUN)) {
            locks.limit_cleanup_time(end.remaining());
        }
        locks.close_patiently();
        if locks.as_async().unconfirmed_releases() > 0 {
            let lease = locks.capabilities().lease.and_then(|bounds| locks.default_options().lease.or(bounds.default));
            let reason = unreleased_reason(None, lease, locks);
            reporter.report(&Event::Unreleased { held: self.start.elapsed(), reason: &reason });
        }
    }

    fn acquire(
        self,
        request: &LockRequest,
        start: Moment,
        limit: WaitLimit,
        reporter: &mut Reporter,
    ) -> Result<AcquireResult, Failure> {
        let queries_holders = reporter.shows_holders();
        let mut is_contended = false;
        // On `os`, an attempt blocks while another process resets the lock table, which could outlast the wait.
        if is_local(self.locks) && (limit == WaitLimit::Zero || !self.locks.capabilities().may_block) {
            match request.try_once(self.locks) {
                Ok(Some(hold)) => return Ok(AcquireResult::Held(hold)),
                Ok(None) => is_contended = true,
                Err(error) if retries_unreachable(self.locks) && is_outage(&error) => {}
                Err(error) => return Err(error.into()),
            }
            if is_contended && limit == WaitLimit::Zero {
                return Ok(AcquireResult::TimedOut(queries_holders.then(|| request.inspect(self.locks)).flatten()));
            }
        }
        let cancel = CancelToken::new();
        let (sender, reports) = mpsc::channel();
        let waiting = Waiting {
            locks: Locks::clone(self.locks),
            request: request.with_cancel(&cancel),
            limit,
            start,
            queries_holders,
            retries_until_answered: self.wait_options.no_wait && self.wait_options.retry_unreachable,
            waits_out_quarantine: self.waits_out_quarantine,
            sender,
        };
        let worker = thread::Builder::new()
            .name("pilotman-wait".into())
            .spawn(move || waiting.run(is_contended))
            .map_err(Failure::no_thread)?;
        let until = limit.deadline(start);
        let mut progress = Progress { is_contended, holders: None, outage: None };
        let result = self.await_result(request, &reports, &cancel, until, &mut progress, reporter)?;
        if is_local(self.locks) && matches!(result, AcquireResult::Held(_)) {
            // Until it has ended, the thread counts against the process limit, which could keep the job from starting.
            let _ = worker.join();
        }
        Ok(result)
    }

    fn await_result(
        self,
        request: &LockRequest,
        reports: &mpsc::Receiver<Report>,
        cancel: &CancelToken,
        until: Option<Moment>,
        progress: &mut Progress,
        reporter: &mut Reporter,
    ) -> Result<AcquireResult, Failure> {
        let answer_timeout = if is_local(self.locks) { LOCAL_ANSWER_TIMEOUT } else { ANSWER_TIMEOUT };
        let answer_deadline = until.and_then(|until| until.checked_add(answer_timeout));
        let mut interrupts = Interrupts::new(self.signals, self.wrapper);
        loop {
            match interrupts.try_recv(reports) {
                Ok(Report::Contended(inspection)) => {
                    reporter.report(&Event::Waiting {
                        backend: self.locks.backend_kind(),
                        inspection: inspection.as_ref(),
                    });
                    if let Some(campaign) = self.campaign {
                        campaign.note_success();
                    }
                    progress.is_contended = true;
                    progress.holders = inspection.map(|inspection| (inspection, Moment::now()));
                    continue;
                }
                Ok(Report::Unreachable(failure)) => {
                    reporter.report(&Event::Unreachable(&failure));
                    progress.outage = Some(failure);
                    continue;
                }
                Ok(Report::End(Ok(Some(hold)))) => return Ok(AcquireResult::Held(hold)),
                // The first query has outlasted the wait. Its answer is current, and a second one would end too late.
                Ok(Report::End(Ok(None)))
                    if progress.holders.as_ref().zip(until).is_some_and(|((_, seen), until)| *seen >= until) =>
                {
                    return Ok(AcquireResult::TimedOut(progress.recent_holders()));
                }
                Ok(Report::End(Ok(None))) => {
                    // Query the holders again, because they may have changed during the wait.
                    let limit = answer_deadline.map_or(INSPECT_TIMEOUT, Moment::remaining);
                    let current = reporter.shows_holders().then(|| inspect(request, self.locks, limit)).flatten();
                    return Ok(AcquireResult::TimedOut(current.or_else(|| progress.recent_holders())));
                }
                // The wait ran out during an outage. If the server reported a holder earlier, treat this as contention.
                Ok(Report::End(Err(failure)))
                    if failure.code == Code::Unavailable
                        && !is_local(self.locks)
                        && until.is_some_and(|until| until.remaining().is_zero()) =>
                {
                    return progress.result_after_silence(failure);
                }
                Ok(Report::End(Err(failure))) => return Err(failure),
                Err(TryRecvError::Disconnected) => {
                    return Err(Failure::internal("can't wait for the lock", "the waiting thread has panicked"));
                }
                Err(TryRecvError::Empty) => {}
            }
            let time_left = answer_deadline.map(Moment::remaining);
            if time_left == Some(Duration::ZERO) {
                cancel.cancel();
                return progress.result_after_silence(self.no_answer_failure());
            }
            let Some(signal) = interrupts.wait(time_left)? else { continue };
            cancel.cancel();
            let cancelled = Moment::now();
            await_cancellation(reports);
            self.locks.shorten_cleanup_time(cancelled.elapsed());
            return Ok(AcquireResult::Interrupted(signal));
        }
    }

    fn no_answer_failure(self) -> Failure {
        let backend = self.locks.backend_kind();
        Failure::new(Code::Unavailable, format!("the {backend} backend did not answer before the timeout"))
    }
}

/// The backend's responses so far.
#[derive(Debug)]
struct Progress {
    /// Whether the backend has reported contention.
    is_contended: bool,
    /// The holders at the start of the wait, and when they were reported.
    holders: Option<(Inspection, Moment)>,
    /// The most recent failure to reach the backend.
    outage: Option<Failure>,
}

impl Progress {
    /// Ends a wait that reached its limit while the backend was unresponsive.
    fn result_after_silence(&mut self, failure: Failure) -> Result<AcquireResult, Failure> {
        if self.is_contended {
            return Ok(AcquireResult::TimedOut(self.recent_holders()));
        }
        Err(self.outage.take().unwrap_or(failure))
    }

    /// Returns the holders from the start of the wait, unless that list is older than [`MAX_HOLDERS_AGE`].
    fn recent_holders(&mut self) -> Option<Inspection> {
        self.holders.take().filter(|(_, seen)| seen.elapsed() <= MAX_HOLDERS_AGE).map(|(inspection, _)| inspection)
    }
}

/// Queries the holders, for a message.
pub(super) fn inspect(request: &LockRequest, locks: &Locks, limit: Duration) -> Option<Inspection> {
    if is_local(locks) {
        return request.inspect(locks);
    }
    let (request, locks) = (request.clone(), locks.clone());
    run_with_timeout(limit, move || request.inspect(&locks)).flatten()
}

/// Waits for a cancelled wait to clean up. Releases a hold that was granted in the meantime.
fn await_cancellation(reports: &mpsc::Receiver<Report>) {
    let until = Instant::now() + CANCEL_TIMEOUT;
    loop {
        match reports.recv_timeout(until.saturating_duration_since(Instant::now())) {
            Ok(Report::Contended(_) | Report::Unreachable(_)) => {}
            // Dropping a hold releases it in the background, and closing the connection waits for that.
            Ok(Report::End(_)) | Err(RecvTimeoutError::Disconnected | RecvTimeoutError::Timeout) => return,
        }
    }
}
