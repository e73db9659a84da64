//! Chooses the tick of a run, once, when the command starts.

use std::time::{Duration, SystemTime};

use pilotman::unstable::{JobExt, ScheduleExt};
use pilotman::{Job, Schedule};

use crate::args::Run;
use crate::args::zone::with_machine_zone;
use crate::exit::Failure;

/// The name of a run, from `--schedule`, `--once-per` or `--tick`.
#[derive(Debug)]
pub(super) struct Tick {
    pub(super) text: String,
    /// The default limit of the wait, which keeps runs from piling up.
    pub(super) wait: Option<Duration>,
    origin: Origin,
}

#[derive(Debug)]
enum Origin {
    /// The schedule with its zone, and the time for which the tick was chosen.
    Schedule(Box<Schedule>, SystemTime),
    Period,
    User,
}

impl Tick {
    pub(super) fn choose(args: &Run) -> Result<Option<Self>, Failure> {
        Ok(if let Some(schedule) = &args.schedule {
            let now = SystemTime::now();
            let schedule = with_machine_zone(schedule)?;
            let (due, next) = schedule.due(now)?;
            Some(Self {
                text: Schedule::tick(due),
                wait: next.duration_since(now).ok(),
                origin: Origin::Schedule(Box::new(schedule), now),
            })
        } else if let Some(period) = args.once_per {
            Some(Self { text: period.current_tick()?, wait: Some(period.length()), origin: Origin::Period })
        } else {
            args.tick.clone().map(|text| Self { text, wait: None, origin: Origin::User })
        })
    }

    pub(super) fn give_to(&self, job: Job) -> pilotman::Result<Job> {
        match &self.origin {
            Origin::Schedule(schedule, time) => job.schedule(Schedule::clone(schedule)).due_at(*time),
            Origin::Period => Ok(job.period(&self.text)),
            Origin::User => Ok(job.tick(&self.text)),
        }
    }
}
