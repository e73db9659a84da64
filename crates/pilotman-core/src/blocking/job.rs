//! Scheduled jobs for code without `async`.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};

use super::*;
use crate::job::{JobReturn, RunEnd};
use crate::{JobOutcome, JobStatus, LastRun, Lost};

/// The blocking form of [`crate::Job`].
///
/// ```
/// # use pilotman_core as pilotman;
/// # fn main() -> pilotman::Result<()> {
/// # let locks = pilotman::blocking::Locks::memory();
/// let job = locks.mutex("invoices").job().skip_if_held().at_most(std::time::Duration::from_secs(3600));
/// let outcome = job.run(|_held, cancel| {
///     for invoice in (1..=3).take_while(|_| !cancel.is_cancelled()) {
///         println!("sending invoice {invoice}");
///     }
/// })?;
/// println!("{outcome}");
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Job {
    pub(super) inner: crate::Job,
    pub(super) cancel: Option<CancelToken>,
}

impl Job {
    setters!(Job: skip_if_held(), at_least(interval: Duration), at_most(limit: Duration), retry_failed(), owner_pid(pid: u32));
    setters!(Job: tick(tick: impl Into<String>), max_attempts(attempts: u32));
    #[cfg(feature = "schedule")]
    setters!(Job: schedule(schedule: crate::Schedule), start_within(limit: Duration));

    /// Runs `work` under the lock, unless [`skip_if_held`](Self::skip_if_held), [`tick`](Self::tick) or
    /// [`at_least`](Self::at_least) skips the run.
    ///
    /// The work gets a [`CancelToken`] that is cancelled when [`at_most`](Self::at_most) elapses or the lock is lost.
    /// The work should then return promptly: it can't be interrupted, and the lock is not released while it runs.
    ///
    /// # Errors
    ///
    /// Any error of [`crate::Job::run`], or `Cancelled` if the token of [`Mutex::with_cancel`] is cancelled before the
    /// lock is acquired.
    ///
    /// Work that returns after `at_most` has `Overran`, whatever it returns. Its error becomes the source, and its
    /// value is dropped.
    pub fn run<F, R>(&self, work: F) -> Result<JobOutcome<R::Value>>
    where
        F: FnOnce(Held, CancelToken) -> R,
        R: JobReturn,
    {
        // This thread will be busy running the work, so only the timer thread can enforce `at_most`.
        self.inner.check_timer()?;
        let job = match self.cancel.clone() {
            Some(cancel) => self.inner.clone().with_shutdown(async move { cancel.cancelled().await }),
            None => self.inner.clone(),
        };
        match block_on(job.begin())? {
            Err(no_run) => no_run.into_outcome(),
            Ok((guard, run)) => self.do_work(guard, run, work).0,
        }
    }

    /// Runs `work` at each due time of the job's [`schedule`](Self::schedule), as [`crate::Job::run_on_schedule`]
    /// does. The shutdown signal is the cancel token passed to [`Mutex::with_cancel`].
    ///
    /// The work gets a [`CancelToken`] that is cancelled at shutdown, when [`at_most`](Self::at_most) elapses, or when
    /// the lock is lost.
    ///
    /// # Errors
    ///
    /// Any error of [`crate::Job::run_on_schedule`]. A shutdown is not an error.
    #[cfg(feature = "schedule")]
    pub fn run_on_schedule<R: JobReturn>(
        &self,
        mut work: impl FnMut(crate::ScheduledRun, CancelToken) -> R,
        mut report: impl FnMut(std::time::SystemTime, Result<JobOutcome<R::Value>>),
    ) -> Result<()> {
        use crate::job::{NoRun, OverrunWarning, Scheduler, SchedulerStep, catch_panic};

        struct CancelOnWake(CancelToken);

        impl Wake for CancelOnWake {
            fn wake(self: Arc<Self>) {
                self.0.cancel();
            }
        }

        struct WarnOnWake(OverrunWarning);

        impl Wake for WarnOnWake {
            fn wake(self: Arc<Self>) {
                self.0.warn();
            }
        }

        let shutdown = self.cancel.clone().unwrap_or_default();
        let signal = shutdown.clone();
        let mut scheduler = Scheduler::new(&self.inner, async move { signal.cancelled().await })?;
        loop {
            match block_on(scheduler.next())? {
                SchedulerStep::Shutdown => return Ok(()),
                SchedulerStep::Run(guard, run, handle) => {
                    let due = handle.due();
                    let (result, end) = self.do_work(guard, run, |held, cancel| {
                        let waker = Waker::from(Arc::new(CancelOnWake(cancel.clone())));
                        let mut signal = pin!(shutdown.cancelled());
                        if signal.as_mut().poll(&mut Context::from_waker(&waker)).is_ready() {
                            cancel.cancel();
                        }
                        let overrun = scheduler.overrun_warning(&handle);
                        let alarm = held.clock().arm(overrun.deadline, Arc::new(WarnOnWake(overrun)).into());
                        let result = catch_panic(|| work(handle, cancel).into_result()).flatten();
                        held.clock().disarm(alarm);
                        result
                    });
                    scheduler.conclude_and_log(&result, end);
                    report(due, result);
                }
                SchedulerStep::Report(due, no_run) => report(due, no_run.and_then(NoRun::into_outcome)),
            }
        }
    }

    /// Does the work of a run that has begun, records its end, and releases the lock.
    fn do_work<R: JobReturn>(
        &self,
        guard: crate::Guard,
        run: crate::JobRun,
        work: impl FnOnce(Held, CancelToken) -> R,
    ) -> (Result<JobOutcome<R::Value>>, RunEnd) {
        let began = guard.held().clock().now();
        let watchdog = JobWatchdog::new(&guard.held(), self.inner.at_most);
        let done = work(guard.held(), watchdog.token.clone()).into_result();
        let overran = watchdog.has_timed_out();
        drop(watchdog);

        let worked = match done {
            Ok(_) if overran => Err(self.inner.overran()),
            // Work that is asked to stop usually returns an error. The limit is still the reason.
            Err(cause) if overran => Err(self.inner.overran().with_boxed_source(cause)),
            done => done.map_err(|cause| self.inner.failed(cause)),
        };
        block_on(self.inner.end(run, guard, worked, began))
    }

    /// See [`crate::Job::last_run`].
    pub fn last_run(&self) -> Result<Option<LastRun>> {
        block_on(self.inner.last_run())
    }

    /// See [`crate::Job::status`].
    pub fn status(&self) -> Result<JobStatus> {
        block_on(self.inner.status())
    }

    /// See [`crate::Job::start`].
    pub fn start(&self, guard: &FencedGuard) -> Result<JobStart> {
        Ok(match block_on(self.inner.start(&guard.0))? {
            crate::JobStart::Started(run) => JobStart::Started(JobRun(run)),
            crate::JobStart::Recent(last) => JobStart::Recent(last),
        })
    }
}

impl Locks {
    /// See [`crate::Locks::jobs`].
    pub fn jobs(&self) -> Result<Vec<JobStatus>> {
        block_on(self.0.jobs())
    }
}

/// The blocking form of [`crate::JobStart`].
#[derive(Debug)]
pub enum JobStart {
    /// The start has been recorded, and the work may begin.
    Started(JobRun),
    /// The job ran less than [`at_least`](Job::at_least) ago, or its tick has run. It must be skipped.
    Recent(LastRun),
}

/// The blocking form of [`crate::JobRun`].
#[derive(Debug, Clone)]
pub struct JobRun(crate::JobRun);

impl JobRun {
    /// See [`crate::JobRun::finish`].
    pub fn finish(self, succeeded: bool) -> Result<()> {
        block_on(self.0.finish(succeeded))
    }

    /// See [`crate::JobRun::withdraw`].
    pub fn withdraw(self) -> Result<()> {
        block_on(self.0.withdraw())
    }
}

/// Cancels the [`CancelToken`] when a job times out or loses its lock.
struct JobWatchdog {
    token: CancelToken,
    held: Held,
    deadline: Time,
    alarm: Option<crate::clock::Alarm>,
    /// Keeps the [`CancelWaker`] registered with the hold, so that a loss of the lock triggers the waker.
    _lost: Lost,
}

/// A waker that cancels the token if the deadline has passed or the lock is no longer held.
struct CancelWaker {
    token: CancelToken,
    held: Held,
    deadline: Time,
}

impl Wake for CancelWaker {
    fn wake(self: Arc<Self>) {
        if self.held.clock().now() >= self.deadline || self.held.ensure_held().is_err() {
            self.token.cancel();
        }
    }
}

impl JobWatchdog {
    fn new(held: &Held, at_most: Option<Duration>) -> Self {
        let clock = held.clock();
        let deadline = at_most.map_or(Time::NEVER, |limit| clock.now().after(limit));
        let token = CancelToken::new();
        let waker = Waker::from(Arc::new(CancelWaker { token: token.clone(), held: held.clone(), deadline }));
        let mut lost = held.lost();
        if Pin::new(&mut lost).poll(&mut Context::from_waker(&waker)).is_ready() {
            token.cancel();
        }
        let alarm = if deadline == Time::NEVER { None } else { Some(clock.arm(deadline, waker)) };
        Self { token, held: held.clone(), deadline, alarm, _lost: lost }
    }

    fn has_timed_out(&self) -> bool {
        self.held.clock().now() >= self.deadline
    }
}

impl Drop for JobWatchdog {
    fn drop(&mut self) {
        if let Some(alarm) = self.alarm.take() {
            self.held.clock().disarm(alarm);
        }
    }
}
