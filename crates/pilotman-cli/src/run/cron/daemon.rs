//! The process that stays: it drives the loops of all jobs, reaps their runners, and handles signals.

use std::cell::Cell;
use std::future::poll_fn;
use std::sync::mpsc::{self, Receiver, Sender};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use pilotman::Labels;
use pilotman::unstable::JobNotice;
use tokio::sync::watch;

use super::job_loop::JobLoop;
use crate::args::{Kind, WaitOptions};
use crate::backend::Backend;
use crate::crontab::Crontab;
use crate::events::{CronEvent, Event, Reporter};
use crate::exit::{Code, Ending, Failure};
use crate::platform::{Runners, Suspend, now};
use crate::run::client::Client;
use crate::run::main_loop::MainLoop;
use crate::run::plan::WaitPlan;

/// How long the exit waits for a silent server. All runs have recorded their ends by then.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// What the loops of all jobs share.
pub(super) struct Daemon<'a> {
    pub(super) crontab: &'a Crontab,
    pub(super) client: Client<'a>,
    pub(super) runners: Runners<'a>,
    /// Takes what the schedulers have to say, with the name of the job.
    pub(super) notices: Sender<(String, JobNotice)>,
    is_stopping: watch::Sender<bool>,
    has_got_signal: Cell<bool>,
    has_got_second_signal: watch::Sender<bool>,
}

/// Returns after a signal, or once a job's loop has met a wrong configuration. Running jobs finish first.
pub(super) async fn run(
    crontab: &Crontab,
    backend: Option<String>,
    main_loop: &MainLoop,
    reporter: &Reporter,
) -> Result<Ending, Failure> {
    let backend = Backend::choose_for_job(backend, "pilotman cron".as_ref(), Labels::new())?;
    let slips = backend.slips(crontab.jobs.iter().map(|job| job.name.as_str()));
    for warning in backend.warning().iter().chain(&slips) {
        reporter.warn(warning);
    }
    if let Some(warning) = backend.container_warning() {
        reporter.report(&Event::Notice(&format!("warning: {warning}")));
    }
    // This plan only limits the time for opening the backend. The scheduler does the waiting.
    let no_wait = WaitPlan::new(WaitOptions { no_wait: true, ..WaitOptions::default() }, false, now());
    let client = match Client::open(main_loop, reporter, backend, Kind::default(), no_wait).await {
        Ok(client) => client,
        Err(stop) => return stop.conclude(reporter),
    };
    client.check_records()?;
    client.warn_if_process_local();
    let (sender, notices) = mpsc::channel();
    let daemon = Daemon {
        crontab,
        client,
        runners: Runners::new(&main_loop.host),
        notices: sender,
        is_stopping: watch::Sender::new(false),
        has_got_signal: Cell::new(false),
        has_got_second_signal: watch::Sender::new(false),
    };
    let result = daemon.run_loops(&notices).await;
    for unreleased in daemon.client.locks.close_and_report(CLOSE_TIMEOUT).await {
        reporter.warn(&format!("a lock is not released yet: {unreleased}"));
    }
    result.map(|()| Ending::Success)
}

impl Daemon<'_> {
    /// Returns a future that completes when no further run may start.
    pub(super) fn stopping(&self) -> impl Future<Output = ()> + Send + use<> {
        once_set(&self.is_stopping)
    }

    /// Returns a future that completes when the operator no longer wants to wait for the running jobs.
    pub(super) fn second_signal(&self) -> impl Future<Output = ()> + Send + use<> {
        once_set(&self.has_got_second_signal)
    }

    /// Refuses the options that this backend can't serve, before any request.
    fn prepare_loops(&self) -> Result<Vec<JobLoop<'_>>, Failure> {
        let mut loops = Vec::new();
        let mut problems = String::new();
        for job in &self.crontab.jobs {
            match JobLoop::new(self, job) {
                Ok(job_loop) => loops.push(job_loop),
                Err(failure) => problems += &format!("\n  line {}: {}", job.line, failure.message),
            }
        }
        if !problems.is_empty() {
            return Err(Failure::new(Code::Misconfigured, format!("these jobs can't run:{problems}")));
        }
        Ok(loops)
    }

    async fn run_loops(&self, notices: &Receiver<(String, JobNotice)>) -> Result<(), Failure> {
        let mut loops: FuturesUnordered<_> = self.prepare_loops()?.into_iter().map(JobLoop::run).collect();
        self.client.reporter.report(&Event::Cron(CronEvent::Scheduling { jobs: loops.len() }));
        let mut first_failure = None;
        let turn = |context: &mut Context<'_>| {
            self.handle_signals()?;
            self.runners.reap()?;
            while let Poll::Ready(Some(ended)) = loops.poll_next_unpin(context) {
                // An instance that went on without this job would look healthy.
                if let Err(failure) = ended {
                    first_failure.get_or_insert(failure);
                    self.stop();
                }
            }
            // Only the loops send notices, so none can arrive between two turns.
            for (job, notice) in notices.try_iter() {
                self.client.reporter.report_for(&job, &Event::Cron(CronEvent::Notice { job: &job, notice: &notice }));
            }
            self.client.report_warnings();
            let is_done = loops.is_empty() && *self.is_stopping.borrow();
            if is_done { Poll::Ready(Ok::<(), Failure>(())) } else { Poll::Pending }
        };
        poll_fn(turn).await?;
        first_failure.map_or(Ok(()), Err)
    }

    /// The first signal spares the running jobs, so that a deploy uses up no tick. Later ones are passed on to them.
    fn handle_signals(&self) -> Result<(), Failure> {
        let main_loop = self.client.main_loop;
        while let Some(notice) = main_loop.take_notice() {
            let Some(signal) = main_loop.host.interruption(notice, Suspend::Everything)? else { continue };
            if self.has_got_signal.replace(true) {
                self.runners.signal_all(signal);
                self.has_got_second_signal.send_replace(true);
            } else {
                self.stop();
            }
        }
        Ok(())
    }

    fn stop(&self) {
        let was_stopping = self.is_stopping.send_replace(true);
        if !was_stopping {
            self.client.reporter.report(&Event::Cron(CronEvent::Stopping { running: self.runners.count() }));
        }
    }
}

fn once_set(flag: &watch::Sender<bool>) -> impl Future<Output = ()> + Send + use<> {
    let mut flag = flag.subscribe();
    async move {
        // An error means that the daemon is gone, which is a stop too.
        let _ = flag.wait_for(|is_set| *is_set).await;
    }
}
