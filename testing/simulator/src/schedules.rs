//! The program of a service whose replicas all call `run_on_schedule`.

use std::sync::Mutex;
use std::time::{Duration, SystemTime};

use pilotman_core::{ErrorKind, Held, HoldState, JobOutcome, Result, ScheduledRun};

use crate::history::{Answer, Event, Mode};
use crate::workload::{Call, OnDrop, Program};
use crate::world::{lock, ms, wall_time_at_start};

/// Each [`PERIOD`], except at the start of the run.
const SCHEDULE: &str = "3-59/3 * * * *";
/// The time between two due times. It has room for an outage, a dead holder's lease, and a few repeats.
pub(crate) const PERIOD: Duration = Duration::from_secs(180);
pub(crate) const LONGEST_WORK: Duration = ms(4000);
/// Work may fail for this long after its due time, so that a job with `retry_failed` must succeed in the end.
const FAILING_TIME: Duration = ms(10_000);

/// Records the attempts of one loop.
struct Attempts<'a> {
    program: &'a Program,
    name: &'a str,
    mode: Mode,
    /// The loop doesn't say when an attempt begins. So it has a call at all times, which its work takes with it.
    next: Mutex<Option<Call>>,
    /// The call whose work has begun, until the loop reports its outcome.
    unreported: Mutex<Option<(u64, Held)>>,
}

impl Attempts<'_> {
    fn record(&self, event: Event) {
        self.program.world.record(Some(self.program.process), event);
    }

    fn begin_call(&self) {
        *lock(&self.next) = Some(self.program.call(self.name, self.mode, None));
    }

    fn take_call(&self, due: SystemTime) -> Call {
        let call = lock(&self.next).take().expect("the attempts of a loop don't overlap");
        self.record(Event::Due(call.id, since_start(due)));
        call
    }

    async fn work(&self, run: ScheduledRun) -> Result<(), &'static str> {
        let world = &self.program.world;
        let _next = OnDrop(|| self.begin_call());
        let mut call = self.take_call(run.due());
        *lock(&self.unreported) = Some((call.id, Held::clone(&run)));
        call.acquired(Held::clone(&run));
        self.program.sleep(world.up_to(LONGEST_WORK)).await;
        if world.now() < since_start(run.due()) + FAILING_TIME && world.chance(20) {
            return Err("the work has failed");
        }
        self.record(Event::Succeeded(call.id));
        Ok(())
    }

    fn report(&self, due: SystemTime, outcome: Result<JobOutcome<()>>) {
        let unreported = lock(&self.unreported).take();
        if let Some((call, held)) = unreported {
            // The outcome doesn't show a lease that has run out after the work.
            let is_lost =
                held.state() == HoldState::Lost || outcome.is_err_and(|error| error.kind() == ErrorKind::Lost);
            self.record(Event::Concluded { call, is_lost });
            return;
        }
        let answer = match outcome {
            Ok(_) => Answer::Contended,
            Err(error) => Answer::Failed(error.to_string()),
        };
        self.take_call(due).answer(answer);
        self.begin_call();
    }
}

fn since_start(due: SystemTime) -> Duration {
    due.duration_since(wall_time_at_start()).unwrap_or_default()
}

impl Program {
    pub(crate) async fn follow_schedule(self, index: usize) {
        let name = format!("job-{index}");
        let mut job = self.locks.mutex(&name).job().schedule(SCHEDULE.parse().expect("the schedule is valid"));
        let (_, skips_if_held) = self.plan.jobs[index];
        if skips_if_held {
            job = job.skip_if_held();
        }
        let retries_failed = index.is_multiple_of(2);
        if retries_failed {
            job = job.retry_failed();
        }
        let attempts = Attempts {
            program: &self,
            name: &name,
            mode: Mode::Scheduled { period: PERIOD, retries_failed },
            next: Mutex::default(),
            unreported: Mutex::default(),
        };
        attempts.begin_call();
        // The last due time gets as long as the others.
        let shutdown = self.sleep_until(PERIOD * (self.plan.ticks + 1) - ms(1000));
        let work = |run| attempts.work(run);
        let report = |due, outcome| attempts.report(due, outcome);
        job.run_on_schedule(shutdown, work, report).await.expect("no fault ends the loop");
    }
}
