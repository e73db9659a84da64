//! How the supervisor of a job learns the state of its hold.

use std::sync::mpsc::Receiver;
use std::time::Duration;

use pilotman::LossReason;
use pilotman::clock::Time;

use super::client::Client;
use super::hold::{CHECK_INTERVAL, Hold};
use super::main_loop::spawn;
use crate::exit::Failure;
use crate::platform::now;

/// The delay before the thread that watches for a lost lock starts. Short jobs thus avoid the cost of a thread.
const LOSS_WATCH_DELAY: Duration = Duration::from_millis(100);

/// The hold of a running job. `run` has it in the same process, and `cron` in another one.
pub(crate) trait HoldWatch {
    /// Returns the current state without blocking.
    fn observe(&mut self) -> Observation;

    /// Returns why the hold was lost, if it was. This is the final check after the job, so it may block.
    fn loss(&mut self) -> Option<LossReason>;

    /// Returns why renewals fail, if the backend knows.
    fn loss_cause(&self) -> Option<String>;

    /// Gives the lock up while the job goes on.
    fn release(&mut self);

    /// Returns whether the process that holds the lock has died.
    fn is_abandoned(&mut self) -> bool;
}

#[derive(Debug)]
pub(crate) struct Observation {
    pub(crate) lost: Option<LossReason>,
    /// The time left on the lease, if there is one.
    pub(crate) remaining: Option<Duration>,
    pub(crate) is_at_risk: bool,
    /// When to observe again, unless something wakes the main loop sooner.
    pub(crate) next: Time,
}

/// Watches a hold of this process.
pub(super) struct OwnHold<'a> {
    client: &'a Client<'a>,
    hold: &'a mut Hold,
    /// When to start watching for a loss.
    watch_start: Time,
    watch: LossWatch,
}

enum LossWatch {
    NotYet,
    Thread(Receiver<Result<LossReason, Failure>>),
    /// No thread could start.
    Poll,
}

impl<'a> OwnHold<'a> {
    pub(crate) fn new(client: &'a Client<'a>, hold: &'a mut Hold, acquired: Time) -> Self {
        let watch_start = if client.capabilities.loss { acquired.after(LOSS_WATCH_DELAY) } else { Time::NEVER };
        Self { client, hold, watch_start, watch: LossWatch::NotYet }
    }

    fn start_watch(&self) -> LossWatch {
        match spawn("pilotman-loss", self.hold.watcher()) {
            Ok(loss) => LossWatch::Thread(loss),
            Err(failure) => {
                self.client.reporter.warn(&format!("{}; polling the lock instead of watching it", failure.message));
                LossWatch::Poll
            }
        }
    }
}

impl HoldWatch for OwnHold<'_> {
    fn observe(&mut self) -> Observation {
        let capabilities = &self.client.capabilities;
        if matches!(self.watch, LossWatch::NotYet) && now() >= self.watch_start {
            self.watch = self.start_watch();
        }

        let mut lost = match &self.watch {
            LossWatch::Thread(loss) => loss.try_recv().ok().and_then(Result::ok),
            LossWatch::NotYet | LossWatch::Poll => None,
        };
        let mut remaining = None;
        // A local hold has no lease, and checking it hangs if the file system does. So that is the last resort.
        if !capabilities.local || matches!(self.watch, LossWatch::Poll) {
            remaining = self.hold.remaining().min();
            lost = lost.or_else(|| self.hold.loss());
        }

        let next = match self.watch {
            LossWatch::NotYet if capabilities.loss => self.watch_start,
            LossWatch::Poll => now().after(CHECK_INTERVAL),
            _ => remaining.map_or(Time::NEVER, |_| now().after(CHECK_INTERVAL)),
        };
        Observation { lost, remaining, is_at_risk: !capabilities.local && self.hold.is_at_risk(), next }
    }

    fn loss(&mut self) -> Option<LossReason> {
        self.hold.loss()
    }

    fn loss_cause(&self) -> Option<String> {
        self.client.loss_cause()
    }

    fn release(&mut self) {
        // Dropping a hold releases it without waiting for a server.
        *self.hold = Hold::Nothing;
    }

    fn is_abandoned(&mut self) -> bool {
        false
    }
}
