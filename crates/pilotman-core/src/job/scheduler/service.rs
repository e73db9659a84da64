//! Runs a scheduler in an async service.

use std::fmt;
use std::future::poll_fn;
use std::ops::Deref;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::SystemTime;

use super::{Scheduler, SchedulerStep};
use crate::job::{JobError, NoRun};
use crate::schedule::ScheduleExt;
use crate::select::{Either, either};
use crate::shutdown::Shutdown;
use crate::{Fence, Held, Job, JobOutcome, JobReturn, Result, Schedule};

/// What the work of [`Job::run_on_schedule`] knows about its run. Dereferences to [`Held`].
#[derive(Clone)]
pub struct ScheduledRun {
    pub(super) held: Held,
    pub(super) token: u64,
    pub(super) due: SystemTime,
    pub(super) shutdown: Arc<Shutdown>,
}

impl ScheduledRun {
    /// Returns the time at which this run was due. It may have started much later.
    pub fn due(&self) -> SystemTime {
        self.due
    }

    /// Returns the due time as the run's [tick](Job::tick), such as `2026-03-29T18:00:00Z`.
    pub fn tick(&self) -> String {
        Schedule::tick(self.due)
    }

    /// Returns the run's fencing token as a [`Fence`], to send to the protected resource with each write.
    pub fn fence(&self) -> Fence {
        self.held.fence_with_token(self.token)
    }

    /// Completes when the work should stop: the shutdown signal has arrived, or the lock is
    /// [lost or about to be](Held::stopping). Work that stops before it is done should return an error, so that the
    /// run doesn't count as a success.
    pub async fn stopping(&self) {
        either(pin!(self.shutdown.requested()), pin!(self.held.stopping())).await;
    }
}

impl Deref for ScheduledRun {
    type Target = Held;

    fn deref(&self) -> &Held {
        &self.held
    }
}

impl fmt::Debug for ScheduledRun {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ScheduledRun").field("tick", &self.tick()).field("held", &self.held).finish_non_exhaustive()
    }
}

impl Job {
    /// Runs `work` at each due time of the job's [`schedule`](Self::schedule), until `shutdown` completes. Run this
    /// *scheduler* in every replica of a service: each due time runs on one of them.
    ///
    /// ```
    /// # use pilotman_core as pilotman;
    /// # async fn write_report(_: String, _: pilotman::Fence) -> std::io::Result<()> { Ok(()) }
    /// # async fn example() -> pilotman::Result<()> {
    /// # let (locks, shutdown) = (pilotman::Locks::memory(), async {});
    /// let job = locks.mutex("report").job().schedule("0 3 * * * Europe/Berlin".parse()?);
    /// job.run_on_schedule(
    ///     shutdown,
    ///     async |run| write_report(run.tick(), run.fence()).await,
    ///     |_due, outcome| println!("report: {outcome:?}"),
    /// )
    /// .await?;
    /// # Ok(())
    /// # }
    /// # pollster::block_on(example()).unwrap();
    /// ```
    ///
    /// `report` gets the due time and the result of each attempt, as [`run`](Self::run) would return it. So work
    /// that fails here is the error `Failed`, and so is a panic in the work. A tick that has failed earlier or on
    /// another replica is only a skip.
    ///
    /// A failed run, a missed tick and an outage are also logged, and don't end the scheduler. Due times that were
    /// missed in a row get one `TimedOut`, with the first of them. Its message has their number. A run that is still
    /// going when the next due time can no longer start gets one warning in the log.
    ///
    /// If due times have passed while all replicas were down or the backend was away, the scheduler catches up on the
    /// latest one. [`start_within`](Self::start_within) limits how late that may be. A new job waits for its first due
    /// time. The scheduler records that time at its start, so that a restart can't lose the run. A change of the
    /// schedule causes no extra run.
    ///
    /// A failed run is repeated only with [`retry_failed`](Self::retry_failed), until the next due time. The pause
    /// before that doubles from one second to five minutes. [`max_attempts`](Self::max_attempts) sets a limit.
    /// A replica whose last run has failed starts up to a second late, so that a healthy one takes over.
    ///
    /// After the shutdown signal, the scheduler no longer waits for a due time or for the lock. A run that already has
    /// the lock goes on, because the other replicas skip for it. Its work sees the signal through
    /// [`ScheduledRun::stopping`], and this method returns once that work has. [`Locks::close`](crate::Locks::close)
    /// ends the scheduler too, and also lets running work finish.
    ///
    /// # Errors
    ///
    /// `Misconfigured` if the job has no schedule, `Closed`, or an error that shows a wrong configuration at the start,
    /// such as a wrong password. Once the scheduler has read the job's record, no answer of a server ends it.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops the work and releases the lock in the background. That run counts as crashed.
    ///
    /// # Cost
    ///
    /// A read and a write at the start, and one [`run`](Self::run) for each due time. Nothing is sent in between.
    #[allow(clippy::manual_async_fn, reason = "callers can't prove an async fn Send if the work's error is boxed")]
    pub fn run_on_schedule<F, Fut>(
        &self,
        shutdown: impl Future<Output = ()> + Send + 'static,
        mut work: F,
        mut report: impl FnMut(SystemTime, Result<JobOutcome<<Fut::Output as JobReturn>::Value>>) + Send,
    ) -> impl Future<Output = Result<()>> + Send
    where
        F: FnMut(ScheduledRun) -> Fut + Send,
        Fut: Future + Send,
        Fut::Output: JobReturn<Value: Send> + Send,
    {
        async move {
            let mut scheduler = Scheduler::new(self, shutdown)?;
            loop {
                match Box::pin(scheduler.next()).await? {
                    SchedulerStep::Shutdown => return Ok(()),
                    SchedulerStep::Run(guard, run, handle) => {
                        let due = handle.due();
                        let overrun = scheduler.overrun_warning(&handle);
                        let work = async |_| {
                            let mut running = pin!(async { work(handle).await.into_result() });
                            let poll = poll_fn(|cx| {
                                catch_panic(|| running.as_mut().poll(cx))
                                    .unwrap_or_else(|error| Poll::Ready(Err(error)))
                            });
                            let Either::First(result) =
                                either(pin!(poll), Box::pin(overrun.watch(|| true)).as_mut()).await;
                            result
                        };
                        let (result, end) = self.do_work(guard, run, work).await;
                        scheduler.conclude_and_log(&result, end);
                        report(due, result);
                    }
                    SchedulerStep::Report(due, no_run) => report(due, no_run.and_then(NoRun::into_outcome)),
                }
            }
        }
    }
}

/// Turns a panic of the work into a failed run. Without that, one bad input would end the scheduler of each replica in
/// turn, while the service goes on.
pub(crate) fn catch_panic<T>(work: impl FnOnce() -> T) -> Result<T, JobError> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|panic| {
        let message = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
        format!("the work panicked: {}", message.unwrap_or("no message")).into()
    })
}
