//! Warns of a run that has cost a due time. The scheduler reports that only after the run, which may never end.

use std::future::pending;

use super::{ScheduledRun, Scheduler};
use crate::clock::{Sleep, Time};
use crate::job::JobNotice;
use crate::schedule::ScheduleExt;
use crate::{Held, Job, Schedule};

/// The warning for one run. Its owner drops it when the work ends.
#[derive(Debug)]
pub struct OverrunWarning {
    job: Job,
    held: Held,
    notice: JobNotice,
    /// When the next due time can no longer start.
    pub(crate) deadline: Time,
}

impl Scheduler {
    /// Returns the warning for a run that has just started.
    pub fn overrun_warning(&self, run: &ScheduledRun) -> OverrunWarning {
        // The due times that a slow start has cost are already reported.
        let next = self.schedule.next_after(run.due).map(|next| next.max(self.current.due));
        let due = next.and_then(|next| self.job.clone().with_due_time(next).ok()?.due);
        let next_tick = next.map(Schedule::tick).unwrap_or_default();
        OverrunWarning {
            job: self.job.clone(),
            held: run.held.clone(),
            notice: JobNotice::Overrun { tick: run.tick(), next_tick },
            deadline: due.map_or(Time::NEVER, |due| due.wait_end),
        }
    }
}

impl OverrunWarning {
    /// Warns at the deadline, if the job then still `has_schedule` of that run.
    #[allow(clippy::future_not_send, reason = "the command's check is not Send")]
    pub async fn watch(self, has_schedule: impl FnOnce() -> bool) -> ! {
        Sleep::until(self.job.mutex.engine().clock.clone(), self.deadline).await;
        if has_schedule() {
            self.warn();
        }
        pending().await
    }

    pub(crate) fn warn(&self) {
        // After a loss, the run no longer keeps the other machines from the due time.
        if self.held.ensure_held().is_ok() {
            self.job.notify(self.notice.clone());
        }
    }
}
