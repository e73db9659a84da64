//! Changes the job of a scheduler that is in use, as `pilotman cron` does when it reloads its file.
//!
//! The caller can make a change only between two steps, which may be a long run later. So it says when the change was
//! decided, and each due time is accounted for under the schedule that was in force then.

use std::pin::pin;
use std::sync::Arc;
use std::time::SystemTime;

use super::{Attempts, Scheduler};
use crate::clock::Time;
use crate::job::MissCause;
use crate::select::either;
use crate::shutdown::Shutdown;
use crate::{Job, Result};

impl Scheduler {
    /// Lets `signal` end a wait as the shutdown does. But the scheduler keeps its state, and goes on once this method
    /// has been called again.
    pub fn interrupt_at(&mut self, signal: impl Future<Output = ()> + Send + 'static) {
        let shutdown = self.shutdown.clone();
        let first_of_both = async move {
            either(pin!(shutdown.requested()), pin!(signal)).await;
        };
        self.job.shutdown = Some(Arc::new(Shutdown::new(first_of_both)));
    }

    /// Goes on with `job`, which has the same name, and remembers all due times. Its schedule counts `since` that time.
    pub fn replace_job(&mut self, job: &Job, since: Time) -> Result<()> {
        let Job { shutdown, end_shutdown, listener, .. } = self.job.clone();
        self.job = Job { in_scheduler: true, shutdown, end_shutdown, listener, ..job.clone() };
        self.removed = None;
        let Some(schedule) = job.schedule.clone().filter(|schedule| *schedule != self.schedule) else { return Ok(()) };

        let changed = self.wall_time_at(since).max(self.current.due);
        let (due, _) = schedule.around(changed)?;
        let cause = if self.running.is_some() { MissCause::LongRun } else { self.current.take_cause_of_delay() };
        self.advance_to(changed, cause);

        // Unless both schedules agree on it, the latest due time could be an extra run. The rule of a start decides.
        if due != self.current.due {
            if self.is_unserved(&self.current) {
                self.add_gap(self.current.due, MissCause::Rescheduled);
            }
            // The next attempt may be a long way off.
            self.gaps.report_early(false);
            self.current = Attempts { is_expected: false, ..Attempts::new(due) };
            self.began = since;
            self.catch_up = None;
        }
        self.schedule = schedule;
        Ok(())
    }

    /// Makes the interruption final. The due times `since` that time are not missed.
    pub fn remove_job(&mut self, since: Time) {
        self.removed = Some(self.wall_time_at(since));
    }

    pub(super) fn wall_time_at(&self, time: Time) -> SystemTime {
        self.clock.wall_time() - self.clock.now().since(time)
    }
}
