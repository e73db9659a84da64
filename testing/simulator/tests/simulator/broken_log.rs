//! A subscriber that panics changes nothing.

use std::panic::resume_unwind;
use std::sync::atomic::{AtomicU64, Ordering};

use pilotman_simulator::{DEFAULT_SEEDS, Run};
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::{NoSubscriber, with_default};
use tracing::{Dispatch, Event, Metadata, Subscriber};

const HISTORIES: usize = 40;

static PANICS: AtomicU64 = AtomicU64::new(0);

/// Panics at every event, and at each step of every span.
#[derive(Default)]
struct Panicking {
    spans: AtomicU64,
}

/// Skips the simulator's hook, for which any panic is a breakdown.
fn panic() -> ! {
    PANICS.fetch_add(1, Ordering::Relaxed);
    resume_unwind(Box::new("the disk is full"))
}

impl Subscriber for Panicking {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    /// Lets every other span begin, so that it can fail later.
    fn new_span(&self, _: &Attributes<'_>) -> Id {
        if self.spans.fetch_add(1, Ordering::Relaxed).is_multiple_of(2) { Id::from_u64(1) } else { panic() }
    }

    fn record(&self, _: &Id, _: &Record<'_>) {
        panic()
    }

    fn record_follows_from(&self, _: &Id, _: &Id) {
        panic()
    }

    fn event(&self, _: &Event<'_>) {
        panic()
    }

    fn enter(&self, _: &Id) {
        panic()
    }

    fn exit(&self, _: &Id) {
        panic()
    }

    fn try_close(&self, _: Id) -> bool {
        panic()
    }
}

#[test]
fn panicking_subscriber_changes_no_history() {
    // With only one subscriber, a thread of another test could turn an event off for all threads.
    let _second = Dispatch::new(NoSubscriber::new());
    // This step gives stores, sessions, leases, outages and late polls their share.
    for seed in (0..DEFAULT_SEEDS).step_by(31).take(HISTORIES) {
        let run = Run { is_traced: true, ..Run::new(seed) };
        let panics_before = PANICS.load(Ordering::Relaxed);
        let (healthy, broken) = (run.simulate(), with_default(Panicking::default(), || run.simulate()));
        assert!(PANICS.load(Ordering::Relaxed) > panics_before, "seed {seed} logs nothing");
        assert_eq!(broken.breakdown, healthy.breakdown, "seed {seed}");
        assert!(broken.history == healthy.history, "seed {seed}");
    }
}
