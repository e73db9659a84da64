//! The process that stays: it drives the loops of all jobs, reaps their runners, and handles signals.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use pilotman::Error;
use pilotman::pilotman_core::backend::BackendError;
use pilotman::unstable::JobNotice;
use tokio::sync::watch;

use super::crontab::{self, CronJob, Crontab};
use super::file::LoadedFile;
use super::job_loop;
use super::prepare::{PreparedJob, open_backend};
use super::slots::Slots;
use crate::exit::{Ending, Failure};
use crate::output::events::{CronEvent, Event, Reporter};
use crate::platform::{Runners, Signal, Suspend};
use crate::supervision::client::Client;
use crate::supervision::main_loop::MainLoop;

/// How long the exit waits for a silent server. All runs have recorded their ends by then.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The signals with which supervisors and terminals stop a process. The images of nginx and PHP use `QUIT`.
const STOP_SIGNALS: [Signal; 3] = [Signal::SIGTERM, Signal::SIGINT, Signal::SIGQUIT];

/// What the loops of all jobs share.
pub(super) struct Daemon<'a> {
    pub(super) slots: RefCell<Slots>,
    pub(super) client: Client<'a>,
    pub(super) runners: Runners<'a>,
    /// The runs that have been reported as started, but have no runner yet.
    pub(super) starting: Cell<usize>,
    /// Lets those runs start one at a time.
    pub(super) start_turn: tokio::sync::Mutex<()>,
    /// Takes what the schedulers have to say, with the name of the job.
    pub(super) notices: Sender<(String, JobNotice)>,
    is_stopping: watch::Sender<bool>,
    first_signal: Cell<Option<i32>>,
    has_got_second_signal: watch::Sender<bool>,
}

/// Returns after a signal, or once a job's loop has met a wrong configuration. Running jobs finish first.
pub(super) async fn run(
    file: LoadedFile,
    crontab: Crontab,
    backend: Option<String>,
    main_loop: &MainLoop,
    reporter: &Reporter,
) -> Result<Ending, Failure> {
    let client = match open_backend(&crontab, backend, main_loop, reporter).await {
        Ok(client) => client,
        Err(stop) => return stop.conclude(reporter),
    };
    let mut slots = Slots::default();
    for job in PreparedJob::all(&Rc::new(crontab), &client, |_| true)? {
        slots.insert(job);
    }
    let backend = &client.backend.shown_url();
    reporter.report(&Event::Cron(CronEvent::Scheduling { jobs: slots.new.len(), backend }));

    let (sender, notices) = mpsc::channel();
    let daemon = Daemon {
        slots: RefCell::new(slots),
        client,
        runners: Runners::new(&main_loop.host),
        starting: Cell::new(0),
        start_turn: tokio::sync::Mutex::new(()),
        notices: sender,
        is_stopping: watch::Sender::new(false),
        first_signal: Cell::new(None),
        has_got_second_signal: watch::Sender::new(false),
    };
    let result = daemon.run_loops(file, &notices).await;
    for unreleased in daemon.client.locks.close_and_report(CLOSE_TIMEOUT).await {
        reporter.warn(&format!("a lock is not released yet: {unreleased}"));
    }
    if let Some(warning) = daemon.client.stranded_locks_warning() {
        reporter.warn(&warning);
    }
    result.map(|()| ending_after(daemon.first_signal.get()))
}

/// Only a request to stop is a success. After another signal, such as a `HUP` that was meant as a reload, a supervisor
/// must restart the daemon. That needs an exit status, because systemd takes a death by `HUP` for a clean stop.
fn ending_after(signal: Option<i32>) -> Ending {
    let unplanned = signal.filter(|signal| !STOP_SIGNALS.iter().any(|stop| *stop as i32 == *signal));
    unplanned.map_or(Ending::Success, |signal| Ending::Own(128 + signal as u8))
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

    /// Puts `crontab` in force. Changes nothing if one of its jobs can't run.
    pub(super) fn reload(&self, crontab: Crontab) -> Result<(), Failure> {
        let crontab = Rc::new(crontab);
        let mut slots = self.slots.borrow_mut();
        let differs = |job: &CronJob| slots.get(&job.name).is_none_or(|old| !old.is_same_as(job, &crontab));
        let jobs = PreparedJob::all(&crontab, &self.client, differs)?;

        let names = jobs.iter().map(|job| job.line().name.clone());
        let (changed, added): (Vec<_>, Vec<_>) = names.partition(|name| slots.get(name).is_some());
        let removed = slots.retain(&crontab);
        for job in jobs {
            slots.insert(job);
        }

        let reporter = self.client.reporter;
        crontab::report_warnings(&crontab, reporter);
        reporter.report(&Event::Cron(CronEvent::Reloaded { added: &added, changed: &changed, removed: &removed }));
        Ok(())
    }

    /// Returns a loop for each job that has none. A first request that fails with `outlasts` doesn't end the daemon.
    fn new_loops(&self, outlasts: fn(&Error) -> bool) -> Vec<impl Future<Output = Result<(), Failure>>> {
        let jobs = std::mem::take(&mut self.slots.borrow_mut().new);
        jobs.into_iter().map(|job| job_loop::run(self, job, outlasts)).collect()
    }

    async fn run_loops(&self, file: LoadedFile, notices: &Receiver<(String, JobNotice)>) -> Result<(), Failure> {
        // A database that starts with the machine may be read-only for a while.
        let mut loops = FuturesUnordered::from_iter(self.new_loops(Error::is_read_only));
        let mut file = pin!(file.follow(self));
        let mut first_failure = None;
        let turn = |context: &mut Context<'_>| {
            self.handle_signals()?;
            self.runners.reap()?;
            if !*self.is_stopping.borrow() {
                let Poll::Pending = file.as_mut().poll(context);
                // A job that a reload has added must not take the others down.
                loops.extend(self.new_loops(|_| true));
            }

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
            if self.first_signal.get().is_some() {
                self.runners.signal_all(signal);
                self.has_got_second_signal.send_replace(true);
            } else {
                self.first_signal.set(Some(signal));
                self.stop();
            }
        }
        Ok(())
    }

    fn stop(&self) {
        let was_stopping = self.is_stopping.send_replace(true);
        if !was_stopping {
            let running = self.runners.count() + self.starting.get();
            self.client.reporter.report(&Event::Cron(CronEvent::Stopping { running }));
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
