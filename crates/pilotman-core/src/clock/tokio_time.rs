//! A clock that follows a tokio runtime's time, which tests can pause.

use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::Waker;
use std::time::{Duration, SystemTime};

use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::{Alarm, Alarms, Calendar, Clock, Time};
use crate::select::either;
use crate::sync::lock;

#[derive(Debug)]
pub(crate) struct TokioClock {
    runtime: Handle,
    start: Instant,
    /// How far this clock is ahead of the runtime's.
    skipped: Mutex<Duration>,
    alarms: Mutex<Alarms>,
    changed: Notify,
    pub(crate) calendar: Calendar,
}

impl TokioClock {
    /// Creates a clock whose alarms fire in a task of the current runtime.
    pub(crate) fn start() -> Arc<Self> {
        let clock = Arc::new(Self {
            runtime: Handle::current(),
            start: Instant::now(),
            skipped: Mutex::default(),
            alarms: Mutex::default(),
            changed: Notify::new(),
            calendar: Calendar::default(),
        });
        // The task ends with the runtime.
        drop(tokio::spawn(clock.clone().run()));
        clock
    }

    /// Moves this clock ahead of the runtime's, and fires the due alarms.
    pub(crate) fn advance(&self, by: Duration) {
        let mut skipped = lock(&self.skipped);
        *skipped = skipped.saturating_add(by);
        drop(skipped);
        self.fire_due();
        self.changed.notify_one();
    }

    fn fire_due(&self) {
        let now = self.now();
        let due = lock(&self.alarms).take_due(now);
        due.into_iter().for_each(Waker::wake);
    }

    async fn run(self: Arc<Self>) {
        loop {
            self.fire_due();
            let next = lock(&self.alarms).earliest();
            match next {
                Some(at) => {
                    either(pin!(tokio::time::sleep(at.since(self.now()))), pin!(self.changed.notified())).await;
                }
                None => self.changed.notified().await,
            }
        }
    }
}

impl Clock for TokioClock {
    fn now(&self) -> Time {
        // Outside the runtime, tokio would report the real time.
        let _entered = self.runtime.enter();
        Time::ZERO.after(self.start.elapsed()).after(*lock(&self.skipped))
    }

    fn arm(&self, at: Time, waker: Waker) -> Alarm {
        let alarm = lock(&self.alarms).add(at, waker);
        self.changed.notify_one();
        alarm
    }

    fn disarm(&self, alarm: Alarm) {
        let waker = lock(&self.alarms).wakers.remove(&alarm);
        drop(waker);
        // A paused runtime would jump to the cancelled alarm.
        self.changed.notify_one();
    }

    fn wall_time(&self) -> SystemTime {
        self.calendar.at(self.now())
    }
}
