//! The metric that 0.1.1 added.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use pilotman_core::{Locks, blocking};

/// Keeps the bits of the gauge `pilotman_holds` for mutexes in memory.
#[derive(Default)]
struct Holds(Arc<AtomicU64>);

impl Recorder for Holds {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, _: &Key, _: &Metadata<'_>) -> Counter {
        Counter::noop()
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        let has = |name: &str, value: &str| key.labels().any(|label| (label.key(), label.value()) == (name, value));
        let is_wanted = key.name() == "pilotman_holds" && has("backend", "memory") && has("primitive", "mutex");
        if is_wanted { Gauge::from_arc(self.0.clone()) } else { Gauge::noop() }
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}

#[test]
fn gauge_counts_the_holds() {
    let holds = Holds::default();
    metrics::with_local_recorder(&holds, || {
        let _guard = blocking::Locks::from(Locks::memory()).mutex("a").acquire().unwrap();
        assert_eq!(f64::from_bits(holds.0.load(Ordering::Relaxed)), 1.0);
    });
}
