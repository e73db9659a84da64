//! What a scheduler does between two attempts: it follows the wall clock, and completes the record.

use std::time::{Duration, SystemTime};

use super::{Attempts, Scheduler};
use crate::clock::{Sleep, Time};
use crate::job::{JobNotice, MissCause};
use crate::schedule::ScheduleExt;
use crate::{Job, Result, Schedule};

/// Nothing reports a step of the wall clock, so a long wait looks at it this often.
const WALL_CLOCK_INTERVAL: Duration = Duration::from_secs(10);
/// The longest time for which a machine whose last run has failed lets the others go first.
const LONGEST_DELAY: Duration = Duration::from_secs(1);

impl Scheduler {
    /// Returns the job of the next attempt, or the error of a request that must precede it.
    pub(super) async fn wait_for_turn(&mut self) -> Result<Result<Job>> {
        loop {
            let (due, next) = self.schedule.around(self.clock.wall_time())?;
            if due != self.current.due {
                let cause = self.current.take_cause_of_delay();
                self.move_to(due, cause);
            }
            let start = if self.passed.contains(&due) { Time::NEVER } else { self.current.next };
            let is_idle = self.clock.now() < start;

            // Until the last run's end or withdrawal is stored, that run looks crashed. A new start would record it as
            // such, and its higher token would make the server reject this write. So the write comes first.
            if let Some(write) = &self.unfinished_write {
                match Box::pin(write.send()).await {
                    Ok(_) => {
                        self.unfinished_write = None;
                        self.note_recovery();
                    }
                    Err(error) if is_idle => {
                        let pause = self.pause_after_error(JobNotice::EndFails, &error)?;
                        self.sleep_between(due, next, start.min(self.clock.now().after(pause))).await;
                    }
                    Err(error) => return Ok(Err(error)),
                }
                continue;
            }
            if is_idle {
                self.sleep_between(due, next, start).await;
                continue;
            }

            let Some(catch_up) = self.catch_up else {
                if let Err(error) = self.start_up().await {
                    return Ok(Err(error));
                }
                continue;
            };
            let lateness = self.clock.wall_time().duration_since(due).unwrap_or_default();
            if catch_up.includes(lateness, self.clock.now()) {
                let job = self.job.clone().with_due_time(due)?;
                self.let_others_go_first(&job).await;
                return Ok(Ok(job));
            }

            self.job.notify(JobNotice::PassedOver {
                tick: Schedule::tick(due),
                schedule: self.schedule.to_string(),
                next_tick: Schedule::tick(next),
            });
            self.pass(due);
        }
    }

    /// Makes `due` the current due time. Those that this leaves unserved become a gap.
    fn move_to(&mut self, due: SystemTime, cause: MissCause) {
        let left = std::mem::replace(&mut self.current, Attempts::new(due));
        let first_unserved = if self.is_unserved(&left) { Some(left.due) } else { self.schedule.next_after(left.due) };
        if let Some(first) = first_unserved {
            self.gaps.add(&self.schedule, first..due, cause);
        }
    }

    pub(super) fn is_unserved(&self, attempts: &Attempts) -> bool {
        attempts.is_expected && !attempts.has_run() && !self.passed.contains(&attempts.due)
    }

    /// Moves on to the latest due time at `time`, and blames `cause` for those in between.
    pub(super) fn advance_to(&mut self, time: SystemTime, cause: MissCause) {
        let time = self.removed.map_or(time, |removed| removed.min(time));
        if let Some(due) = self.schedule.latest_at(time).filter(|due| *due > self.current.due) {
            self.move_to(due, cause);
        }
    }

    /// Without this delay, a broken machine whose clock leads would win every run. It is random, in case all have
    /// failed.
    async fn let_others_go_first(&self, job: &Job) {
        let Some(due) = job.due.as_ref().filter(|_| self.has_last_run_failed) else { return };
        let longest = LONGEST_DELAY.min(due.wait_end.since(self.clock.now()) / 4);
        let fraction = job.mutex.engine().random.next() as f64 / u64::MAX as f64;
        Sleep::new(self.clock.clone(), longest.mul_f64(0.5 + fraction / 2.0)).await;
    }

    /// Sleeps until `end`, or until the wall clock is no longer between `due` and `next`.
    async fn sleep_between(&self, due: SystemTime, next: SystemTime, end: Time) {
        loop {
            let wall_time = self.clock.wall_time();
            if !(due..next).contains(&wall_time) || self.clock.now() >= end {
                return;
            }
            // Counting back from the due time lets the jobs of a process wake together, instead of one by one.
            let left = next.duration_since(wall_time).unwrap_or_default();
            let odd_part = Duration::new(left.as_secs() % WALL_CLOCK_INTERVAL.as_secs(), left.subsec_nanos());
            let pause = if odd_part.is_zero() { WALL_CLOCK_INTERVAL } else { odd_part };
            Sleep::until(self.clock.clone(), end.min(self.clock.now().after(pause))).await;
        }
    }
}
