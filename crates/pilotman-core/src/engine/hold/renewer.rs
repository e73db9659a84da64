//! Renews leases in batches. A renewal is due after a third of the lease and is retried until the deadline.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::sync::Notify;

use crate::backend::Renewal;
use crate::calls::budget::CallKind;
use crate::calls::timetable::Timetable;
use crate::clock::{Sleep, Time};
use crate::engine::route::batches::Batches;
use crate::engine::{Engine, Hold};
use crate::select::{either, within};
use crate::sync::lock;
use crate::{Result, logs};

/// The most holds to renew per [`BATCH_INTERVAL`], to avoid flooding a server that has just restarted.
const MAX_BATCH_SIZE: usize = crate::backend::DEFAULT_BATCH_SIZE;
const BATCH_INTERVAL: Duration = Duration::from_millis(20);

/// The longest pause after a failed renewal.
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The renewal schedule of one `Locks`, served by a single loop.
pub(crate) struct Renewer {
    engine: Weak<Engine>,
    due: Mutex<Schedule>,
    wake_loop: Notify,
    running: AtomicBool,
    /// Set when the engine is dropped.
    ended: AtomicBool,
}

struct Schedule {
    holds: Timetable<Weak<Hold>>,
    /// When the loop wakes next.
    asleep_until: Time,
}

impl Renewer {
    pub(crate) fn new(engine: Weak<Engine>) -> Arc<Self> {
        Arc::new(Self {
            engine,
            due: Mutex::new(Schedule { holds: Timetable::new(), asleep_until: Time::ZERO }),
            wake_loop: Notify::new(),
            running: AtomicBool::new(false),
            ended: AtomicBool::new(false),
        })
    }

    /// Schedules the next renewal of a hold.
    pub(crate) fn schedule(self: &Arc<Self>, hold: &Arc<Hold>, at: Time) {
        {
            let mut due = lock(&self.due);
            due.holds.insert(hold.id(), at, Arc::downgrade(hold));
            if at < due.asleep_until {
                self.wake_loop.notify_one();
            }
        }
        if !self.running.swap(true, Ordering::AcqRel) {
            let renewer = self.clone();
            let clock = hold.engine().clock.clone();
            let running = RunningGuard(self.clone());
            let spawned = hold.engine().spawn(async move {
                let _running = running;
                while !renewer.ended.load(Ordering::Acquire) {
                    renewer.renew_due_and_sleep(&clock).await;
                }
            });
            if let Err(error) = spawned {
                logs::error!(%error, "leases can't be renewed");
            }
        }
    }

    /// Makes all renewals due now, earliest deadline first.
    pub(crate) fn renew_all_now(&self, now: Time) {
        let mut due = lock(&self.due);
        let mut holds = due.holds.take_until(Time::NEVER);
        let deadline = |hold: &Weak<Hold>| hold.upgrade().map_or(Time::NEVER, |hold| hold.lease.deadline());
        holds.sort_by_cached_key(|(_, _, hold)| deadline(hold));
        for (rank, (id, scheduled_at, hold)) in holds.into_iter().enumerate() {
            // Nanosecond offsets preserve the order.
            let at = scheduled_at.min(now.after(Duration::from_nanos(rank as u64)));
            due.holds.insert(id, at, hold);
        }
        self.wake_loop.notify_one();
    }

    pub(crate) fn forget(&self, hold: &Hold) {
        lock(&self.due).holds.remove(hold.id());
    }

    async fn renew_due_and_sleep(&self, clock: &Arc<dyn crate::clock::Clock>) {
        let (batches, next) = self.take_due(clock.now());
        if let Some(engine) = self.engine.upgrade() {
            for (lease, batch) in batches {
                // One task per batch, so that a hung renewal can't delay the others.
                let span = logs::debug_span!("renew", lock.backend = engine.kind, lock.count = batch.len(), lock.lease = ?lease);
                if let Err(error) = engine.spawn(span.around(renew(engine.clone(), lease, batch))) {
                    logs::error!(%error, "leases can't be renewed");
                }
            }
        }
        either(pin!(Sleep::until(clock.clone(), next)), pin!(self.wake_loop.notified())).await;
    }

    /// Removes the due holds from the schedule. Returns them, grouped by lease duration, and the next wakeup time. To
    /// form larger batches, also takes holds that will become due within a thirtieth of their lease.
    fn take_due(&self, now: Time) -> (BTreeMap<Duration, Vec<Arc<Hold>>>, Time) {
        let mut batches: BTreeMap<Duration, Vec<Arc<Hold>>> = BTreeMap::new();
        let mut due = lock(&self.due);

        // Once one renewal is due, those that are nearly due go with it.
        let mut taken = Vec::new();
        if due.holds.earliest() <= now {
            for (&(at, id), weak) in due.holds.in_order() {
                let Some(hold) = weak.upgrade() else {
                    taken.push(id);
                    continue;
                };
                let Some(lease) = hold.lock_queue().spec.lease else { continue };
                if at > now.after(lease / 30) || taken.len() >= MAX_BATCH_SIZE {
                    break;
                }
                taken.push(id);
                if hold.lease.is_live() {
                    batches.entry(lease).or_default().push(hold);
                }
            }
        }

        let is_full = taken.len() >= MAX_BATCH_SIZE;
        for id in taken {
            due.holds.remove(id);
        }

        let next = due.holds.earliest();
        let next = if is_full { next.max(now.after(BATCH_INTERVAL)) } else { next };
        due.asleep_until = next;
        (batches, next)
    }
}

/// Clears `running` on drop, so that the loop can restart after its runtime shuts down.
struct RunningGuard(Arc<Renewer>);

impl Drop for RunningGuard {
    fn drop(&mut self) {
        self.0.running.store(false, Ordering::Release);
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        self.renewer.ended.store(true, Ordering::Release);
        self.renewer.wake_loop.notify_one();
    }
}

/// Renews holds that have the same lease duration, and applies the replies.
async fn renew(engine: Arc<Engine>, lease: Duration, holds: Vec<Arc<Hold>>) {
    let timeout = holds.iter().map(|hold| hold.lock_queue().spec.renewal_timeout()).max().unwrap_or_default();
    let is_renewed = |renewal: &Renewal| matches!(renewal, Renewal::Renewed { .. });
    let time_left = holds.iter().filter_map(|hold| hold.remaining()).max().unwrap_or_default();
    let mut batches = Batches::new(&engine, CallKind::Limited, timeout, time_left, holds);

    while let Some(batch) = batches.next_batch() {
        let holdings: Vec<_> = batch.iter().map(|hold| hold.holding().clone()).collect();
        let sent = engine.clock.now();
        let mut renewed = pin!(batches.send(batch.len(), is_renewed, || engine.backend.renew(&holdings)));
        let answers = loop {
            match within(&engine.clock, lease / 6, renewed.as_mut()).await {
                Some(answers) => break answers,
                // The renewal keeps its place until the deadline, so no failure would warn the holders.
                None if engine.pace.is_waiting_for_pool() => {
                    for hold in &batch {
                        hold.set_at_risk(true);
                    }
                }
                None => {}
            }
        };

        // Any of the answers may be a loss.
        let _held_back = logs::hold_back();
        for (hold, answer) in batch.iter().zip(answers) {
            apply_renewal(&engine, lease, hold, sent, answer);
        }
    }
}

fn apply_renewal(engine: &Arc<Engine>, lease: Duration, hold: &Arc<Hold>, sent: Time, answer: Result<Renewal>) {
    if !hold.lease.is_live() {
        return;
    }

    let metrics = hold.lock_queue().metrics;
    match answer {
        Ok(Renewal::Renewed { valid_from }) => {
            metrics.renewal("renewed", Some(hold.lease.deadline().since(engine.clock.now()).min(lease)));
            let from = valid_from.unwrap_or(sent);
            hold.extend(from);
            engine.renewer.schedule(hold, from.after(lease / 3));
        }
        Ok(Renewal::Gone(reason)) => {
            metrics.renewal("gone", None);
            hold.lose(reason, None);
        }
        Err(error) => {
            metrics.renewal("failed", None);
            let error = hold.lock_queue().add_context(error);
            // One warning for each outage is enough. Its end is logged too.
            if hold.lease.is_at_risk() {
                logs::debug!(%error, "a renewal failed again");
            } else {
                logs::warn!(%error, "a renewal failed and will be retried");
            }
            hold.set_at_risk(true);

            // Add up to 50% jitter to spread out the retries.
            let pause = (lease / 12).min(MAX_RETRY_PAUSE);
            let jitter = Duration::from_nanos(engine.random.next() % (pause.as_nanos() as u64 / 2).max(1));
            engine.renewer.schedule(hold, engine.clock.now().after(pause + jitter));
        }
    }

    // Check again. A release or a loss since the first check may have cancelled the hold's renewals before the next one
    // was scheduled above, which would then stay in the timetable.
    if !hold.lease.is_live() {
        engine.renewer.forget(hold);
    }
}
