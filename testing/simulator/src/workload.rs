//! The programs that the simulated processes run. They use the public API, and record their calls in the history.

use std::future::poll_fn;
use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use pilotman_core::backend::BoxFuture;
use pilotman_core::clock::{Clock, Sleep, Time};
use pilotman_core::{
    ErrorKind, Fence, FenceGate, Guard, Held, HoldState, Lock, Locks, LossReason, Primitive, Result, Term,
};

use crate::history::{Answer, Event, Mode};
use crate::plan::{BURST_SIZE, Plan, TICK_SPREAD, WORK_END, Workload};
use crate::standbys::Finish;
use crate::world::{Timer, World, lock, ms};

const PERMITS: u32 = 2;
const SHORT_LEASE: Duration = ms(2000);
/// The longest hold. It outlasts a lease, and the time in which a loss must be reported.
const LONG_HOLD: Duration = ms(6000);

/// The resource that all processes write to. Returns whether it accepts the fence.
pub(crate) type Resource = Arc<dyn Fn(&Fence) -> bool + Send + Sync>;

/// One call in the history. Dropping it records that the call was cancelled, or that its hold has ended.
pub(crate) struct Call {
    world: Arc<World>,
    process: Option<usize>,
    pub(crate) id: u64,
    on_drop: Option<Event>,
    /// Tells a loss from a release, for work that is dropped in either case.
    held: Option<Held>,
}

impl Call {
    pub(crate) fn answer(&mut self, answer: Answer) {
        self.on_drop = matches!(answer, Answer::Acquired(_)).then_some(Event::Released(self.id));
        self.world.record(self.process, Event::Answered(self.id, answer));
    }

    pub(crate) fn acquired(&mut self, held: Held) {
        self.answer(Answer::Acquired(held.token()));
        self.held = Some(held);
    }

    /// Records the result of an acquire, which is `None` if its future was dropped. Returns the guard, if any.
    fn answer_with<G>(&mut self, result: Option<Result<Option<G>>>, token: impl Fn(&G) -> Option<u64>) -> Option<G> {
        self.answer(match &result {
            None => Answer::Cancelled,
            Some(Ok(None)) => Answer::Contended,
            Some(Ok(Some(guard))) => Answer::Acquired(token(guard)),
            Some(Err(error)) => Answer::Failed(error.to_string()),
        });
        result?.ok()?
    }

    fn end(mut self, loss: Option<LossReason>) {
        self.note_loss(loss);
    }

    fn note_loss(&mut self, loss: Option<LossReason>) {
        if loss.is_some_and(|reason| reason != LossReason::HoldLimit) {
            self.on_drop = Some(Event::Lost(self.id));
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        if let Some(held) = self.held.take().filter(|held| held.state() == HoldState::Lost) {
            self.note_loss(held.lost().now_or_never());
        }
        if let Some(event) = self.on_drop.take() {
            self.world.record(self.process, event);
        }
    }
}

/// The program of one process.
#[derive(Clone)]
pub(crate) struct Program {
    pub(crate) world: Arc<World>,
    pub(crate) plan: Arc<Plan>,
    pub(crate) process: usize,
    pub(crate) locks: Locks,
    /// Shows the true time, unlike the engine's clock.
    pub(crate) clock: Arc<dyn Clock>,
    /// When the effects of all faults are over, and each task makes one more call.
    pub(crate) last_round: Duration,
    pub(crate) resource: Resource,
    pub(crate) finish: Arc<Finish>,
}

/// Returns a resource that checks its writes with a gate.
pub(crate) fn fenced_resource(forgets: bool) -> Resource {
    let gate = FenceGate::new();
    Arc::new(move |fence| {
        if forgets {
            gate.forget(fence.lock());
        }
        gate.admit(fence).is_ok()
    })
}

/// Spreads `count` futures over a few tasks, because a simulated process has fewer tasks than the engine has slots.
pub(crate) fn share_tasks<F>(count: usize, future: impl Fn(usize) -> F) -> Vec<BoxFuture<'static, ()>>
where
    F: Future<Output = ()> + Send + 'static,
{
    const TASKS: usize = 32;
    let task = |first| {
        let futures: FuturesUnordered<_> = (first..count).step_by(TASKS).map(&future).collect();
        futures.collect::<()>().boxed()
    };
    (0..count.min(TASKS)).map(task).collect()
}

async fn work_until_lost(
    work: impl Future<Output = ()> + Send,
    lost: impl Future<Output = LossReason> + Send,
) -> Option<LossReason> {
    tokio::select! {
        biased;
        reason = lost => Some(reason),
        () = work => None,
    }
}

impl Program {
    pub(crate) fn tasks(&self) -> Vec<BoxFuture<'static, ()>> {
        let mut tasks: Vec<BoxFuture<'static, ()>> = Vec::new();
        for &workload in &self.plan.workloads {
            match workload {
                Workload::Election => tasks.push(Box::pin(self.clone().campaign())),
                Workload::Jobs | Workload::NamedTicks => {
                    (0..self.plan.jobs.len())
                        .for_each(|job| tasks.push(Box::pin(self.clone().schedule(job, workload))));
                }
                Workload::SingleWaits => {
                    for name in ["a", "b", "c", "d"] {
                        tasks.push(Box::pin(self.clone().wait_once(name)));
                    }
                }
                Workload::Schedules => {
                    tasks.extend(share_tasks(self.plan.jobs.len(), |job| self.clone().follow_schedule(job)))
                }
                Workload::Burst => tasks.extend(share_tasks(BURST_SIZE, |caller| self.clone().join_burst(caller))),
                Workload::Crowd => tasks.push(Box::pin(self.clone().join_crowd())),
                Workload::Standbys => tasks.extend(self.standby_tasks()),
                Workload::ManyReaders => tasks.extend(self.reader_tasks()),
                Workload::Private => tasks.push(Box::pin(self.clone().work(workload))),
                _ => (0..self.plan.tasks).for_each(|_| tasks.push(Box::pin(self.clone().work(workload)))),
            }
        }
        tasks
    }

    pub(crate) async fn close(self) {
        let began = self.world.now();
        self.locks.close().await;
        self.world.record(Some(self.process), Event::Closed(self.world.now() - began));
    }

    pub(crate) fn sleep(&self, time: Duration) -> Sleep {
        Sleep::new(self.clock.clone(), time)
    }

    pub(crate) fn sleep_until(&self, time: Duration) -> Sleep {
        Sleep::until(self.clock.clone(), Time::ZERO.after(time))
    }

    fn is_working(&self) -> bool {
        self.world.now() < WORK_END
    }

    /// Returns whether this is the process that holds the lock for long in a quiet run.
    fn is_long_holder(&self) -> bool {
        self.plan.is_quiet && self.process == 0 && self.is_working()
    }

    pub(crate) fn call(&self, lock: &str, mode: Mode, limit: Option<Duration>) -> Call {
        let (id, process) = (self.world.new_id(), Some(self.process));
        self.world.record(process, Event::Called { call: id, lock: lock.to_owned(), mode, limit });
        if let Some(lease) = self.locks.default_options().lease {
            self.world.record(process, Event::Lease(id, lease));
        }
        Call {
            world: self.world.clone(),
            process,
            id,
            held: None,
            on_drop: Some(Event::Answered(id, Answer::Cancelled)),
        }
    }

    /// Runs `future`, or drops it after some time or instead of one of its first polls.
    async fn unless_dropped<F: Future + Send>(&self, future: F) -> Option<F::Output> {
        if !(self.is_working() && self.world.chance(self.plan.dropped_percent)) {
            return Some(future.await);
        }
        let (mut future, mut timer) = (pin!(future), pin!(self.sleep(self.world.any_up_to(ms(1000)))));
        let mut polls_left = self.world.pick(&[1, 1, 2, 3, u32::MAX]);
        poll_fn(|cx| {
            if polls_left == 0 || timer.as_mut().poll(cx).is_ready() {
                return Poll::Ready(None);
            }
            polls_left -= 1;
            future.as_mut().poll(cx).map(Some)
        })
        .await
    }

    pub(crate) fn choose_limit(&self) -> Option<Duration> {
        let timed = Some(ms(1) + self.world.any_up_to(ms(3000)));
        self.world
            .pick(&[None, None, Some(Duration::ZERO), timed])
            .filter(|_| self.is_working() && !self.is_long_holder())
    }

    fn hold_time(&self) -> Duration {
        if let Some(crowd) = &self.plan.crowd {
            return crowd.hold_time(&self.world, self.process);
        }
        let is_long = self.is_working() && self.world.chance(self.plan.long_percent);
        if self.is_long_holder() {
            LONG_HOLD
        } else if is_long {
            LONG_HOLD / 2 + self.world.up_to(LONG_HOLD / 2)
        } else {
            self.world.any_up_to(ms(400))
        }
    }

    async fn work(mut self, workload: Workload) {
        // Most tasks keep their options, so that tasks of one process share a lock queue.
        let mut options = self.locks.default_options();
        options.token = self.world.chance(70);
        options.retry_unreachable = self.world.chance(10);
        options.hold_at_most = self.world.chance(10).then_some(ms(1000));
        options.lease = self.locks.capabilities().lease.filter(|_| self.world.chance(15)).map(|_| SHORT_LEASE);
        self.locks = self.locks.with_options(options);
        if self.is_long_holder() {
            self.use_lock(workload).await;
        }
        loop {
            self.sleep(self.world.up_to(self.world.pick(&[ms(1), ms(1000), ms(2500)]))).await;
            if !self.is_working() {
                break;
            }
            self.use_lock(workload).await;
        }
        self.sleep_until(self.last_round).await;
        self.use_lock(workload).await;
    }

    async fn use_lock(&self, workload: Workload) {
        let locks = &self.locks;
        let private = format!("private-{}", self.process);
        let (lock, mode) = match (workload, self.world.below(10)) {
            (Workload::Mutexes, 0) => return self.use_several_mutexes().await,
            (Workload::Mutexes, 1) if !self.plan.is_quiet => (locks.lock("b", Primitive::Mutex), Mode::Exclusive),
            (Workload::Mutexes, _) => (locks.lock("a", Primitive::Mutex), Mode::Exclusive),
            (Workload::ReadersAndWriters, 0 | 1) if locks.capabilities().upgradeable => {
                return self.read_and_upgrade().await;
            }
            (Workload::ReadersAndWriters, 0..6) => (locks.lock("rw", Primitive::Read), Mode::Read),
            (Workload::ReadersAndWriters, _) => (locks.lock("rw", Primitive::Write), Mode::Exclusive),
            (Workload::Permits, _) => ((*locks.semaphore("permits", PERMITS)).clone(), Mode::Permit(PERMITS)),
            _ => (locks.lock(&private, Primitive::Mutex), Mode::Exclusive),
        };
        self.acquire_and_hold(&lock, mode, self.choose_limit()).await;
    }

    async fn wait_once(self, name: &'static str) {
        self.sleep(self.world.any_up_to(ms(100))).await;
        let limit = ms(1000) + self.world.up_to(ms(3000));
        self.acquire_and_hold(&self.locks.lock(name, Primitive::Mutex), Mode::Exclusive, Some(limit)).await;
    }

    /// Some callers leave the line for a slot, or leave with one. The last round shows whether the line still moves.
    async fn join_burst(self, caller: usize) {
        let mutex = self.locks.mutex(format!("burst-{caller}"));
        self.sleep_until(self.plan.tick_period).await;
        let limit = self.world.pick(&[None, None, Some(self.plan.lease)]);
        let is_dropped = self.world.chance(self.plan.dropped_percent);
        let patience = self.world.any_up_to(ms(1000));
        tokio::select! {
            biased;
            () = self.sleep(patience), if is_dropped => {}
            () = self.acquire_and_hold(&mutex, Mode::Exclusive, limit) => {}
        }
        self.sleep_until(self.last_round).await;
        self.acquire_and_hold(&mutex, Mode::Exclusive, None).await;
    }

    pub(crate) async fn acquire_and_hold(&self, lock: &Lock, mode: Mode, limit: Option<Duration>) {
        self.acquire_and_work(lock, mode, limit, || self.sleep(self.hold_time())).await;
    }

    pub(crate) async fn acquire_and_work<F: Future<Output = ()> + Send>(
        &self,
        lock: &Lock,
        mode: Mode,
        limit: Option<Duration>,
        work: impl FnOnce() -> F + Send,
    ) {
        let mut call = self.call(lock.name(), mode, limit);
        let acquire = self.perhaps_late(call.id, lock.try_acquire_for(limit.unwrap_or(Duration::MAX)));
        let result = self.unless_dropped(acquire).await;
        let Some(guard) = call.answer_with(result, Guard::token) else { return };
        if mode == Mode::Read {
            self.world.note(call.process, format_args!("reads as {}", guard.owner_id()));
        }
        let fence = guard.held().fence().filter(|_| mode == Mode::Exclusive);
        self.write(&call, fence.clone());
        let loss = work_until_lost(work(), guard.lost()).await;
        // A careless holder writes without checking its lock.
        self.write(&call, fence);
        call.end(loss);
        if self.world.chance(60) {
            self.unless_dropped(guard.release()).await;
        }
    }

    /// Works for a while, or until the lock is lost.
    async fn hold(&self, lost: impl Future<Output = LossReason> + Send) -> Option<LossReason> {
        work_until_lost(self.sleep(self.hold_time()), lost).await
    }

    /// Sends a fenced write, which may reach the resource after the hold has ended.
    fn write(&self, call: &Call, fence: Option<Fence>) {
        let Some(fence) = fence else { return };
        let (world, resource, process, id) = (self.world.clone(), self.resource.clone(), call.process, call.id);
        let arrive = move || {
            world.record(process, if resource(&fence) { Event::WriteAccepted(id) } else { Event::WriteRefused(id) });
        };
        self.world.after(self.world.any_up_to(ms(500)), Timer::Outside(Box::new(arrive)));
    }

    async fn use_several_mutexes(&self) {
        // The locks after the first are tried together. The lists overlap, so a call that kept a later lock during its
        // wait would deadlock.
        let names: &[&str] = self.world.pick(&[&["a", "b", "c"][..], &["a", "b", "c", "d"], &["b", "c", "d"]]);
        let limit = self.choose_limit();
        let mut calls: Vec<_> = names.iter().map(|name| self.call(name, Mode::Exclusive, limit)).collect();
        for call in calls.iter() {
            self.world.record(call.process, Event::Combined(call.id));
        }
        let result = self.unless_dropped(self.locks.try_acquire_all_for(names, limit.unwrap_or(Duration::MAX))).await;
        // `None` doesn't say which lock was taken, and an error may be the end of a `hold_at_most` during the wait. So
        // such calls count as cancelled.
        let Some(Ok(Some(guards))) = result else { return };
        for (call, guard) in calls.iter_mut().zip(guards.guards()) {
            call.acquired(guard.held());
        }
        self.hold(async { guards.lost().await.1 }).await;
        drop(calls);
        self.unless_dropped(guards.release()).await;
    }

    async fn read_and_upgrade(&self) {
        let (rw_lock, limit) = (self.locks.rw_lock("rw"), self.choose_limit());
        let mut read = self.call("rw", Mode::UpgradeableRead, limit);
        let result = self.unless_dropped(rw_lock.try_upgradeable_read_for(limit.unwrap_or(Duration::MAX))).await;
        let Some(mut guard) = read.answer_with(result, |_| None) else { return };
        let limit = self.choose_limit();
        let mut write = self.call("rw", Mode::Exclusive, limit);
        let upgraded = tokio::select! {
            biased;
            reason = guard.lost() => return read.end(Some(reason)),
            upgraded = self.unless_dropped(guard.try_upgrade_for(limit.unwrap_or(Duration::MAX))) => upgraded,
        };
        drop(read);
        if write.answer_with(upgraded.map(|result| result.map(|is_done| is_done.then_some(()))), |()| None).is_some() {
            write.end(self.hold(guard.lost()).await);
        }
    }

    async fn campaign(self) {
        let new_call = || self.call("leader", Mode::Leader, None);
        // The candidate has a call at all times, except during a term, which takes that call with it.
        let campaign = Mutex::new(Some(new_call()));
        let work = |term: Term| {
            let mut call = lock(&campaign).take().expect("terms don't overlap");
            let next = OnDrop(|| *lock(&campaign) = Some(new_call()));
            let program = &self;
            async move {
                let _next = next;
                call.acquired(Held::clone(&term));
                program.write(&call, Some(term.fence()));
                // The last term lasts until the end of the run.
                let time = if program.is_working() { program.hold_time() + ms(300) } else { program.last_round * 2 };
                program.sleep(time).await;
                drop(call);
                ControlFlow::<()>::Continue(())
            }
        };
        let election = self.locks.election("leader").pause(ms(200));
        let ended = tokio::select! {
            biased;
            () = self.sleep_until(self.last_round + ms(500)) => return,
            ended = election.run(format!("p{}", self.process), work) => ended,
        };
        if let Some(call) = lock(&campaign).as_mut() {
            call.answer(Answer::Failed(format!("{ended:?}")));
        }
    }

    async fn schedule(self, index: usize, workload: Workload) {
        let (name, (first_tick, skips_if_held)) = (format!("job-{index}"), self.plan.jobs[index]);
        let job = self.locks.mutex(&name).job();
        let job = if skips_if_held { job.skip_if_held() } else { job };
        let has_plain_holders = workload == Workload::NamedTicks || self.plan.has_plain_holders;
        let times = (0..self.plan.ticks).map(|tick| first_tick + self.plan.tick_period * tick).chain([self.last_round]);
        for (tick, due) in (0..).zip(times) {
            if self.world.now() > due {
                continue;
            }
            self.sleep_until(due + self.world.any_up_to(TICK_SPREAD)).await;
            let (job, at_least) = match workload {
                Workload::NamedTicks => (job.clone().tick(tick.to_string()), Duration::ZERO),
                _ => (job.clone().at_least(self.plan.at_least), self.plan.at_least),
            };
            match (has_plain_holders && due < self.last_round).then(|| self.world.below(6)) {
                // To the others, this is a winner that dies before its start.
                Some(0) => {
                    self.acquire_and_hold(&self.locks.mutex(&name), Mode::Exclusive, Some(Duration::ZERO)).await;
                    continue;
                }
                // A machine that is so late that the next tick may have run.
                Some(1) if workload == Workload::NamedTicks && tick + 2 < u64::from(self.plan.ticks) => {
                    self.sleep(self.plan.tick_period + self.world.any_up_to(ms(2000))).await
                }
                _ => {}
            }
            let mut unstarted = Some(self.call(&name, Mode::Job { tick, at_least }, None));
            let (program, started) = (&self, &mut unstarted);
            let work = move |held: Held| async move {
                let mut call = started.take().expect("the work runs once");
                call.acquired(held);
                program.sleep(program.world.any_up_to(ms(1500))).await;
            };
            let outcome = job.run(work).await;
            if let Some(mut call) = unstarted {
                call.answer(match outcome {
                    Err(error) if error.kind() != ErrorKind::Failed => Answer::Failed(error.to_string()),
                    // `Failed` claims that the tick has started elsewhere. The checkers verify that as for any skip.
                    _ => Answer::Contended,
                });
            }
        }
    }
}

pub(crate) struct OnDrop<F: FnMut()>(pub(crate) F);

impl<F: FnMut()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        (self.0)();
    }
}
