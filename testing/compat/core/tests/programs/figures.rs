//! A recorder of the user's own for the `metrics` facade, which remembers names and labels.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use metrics::{
    Counter, CounterFn, Gauge, GaugeFn, Histogram, HistogramFn, Key, KeyName, Metadata, Recorder, SharedString, Unit,
};

#[derive(Clone, Default)]
pub struct Figures(Arc<Mutex<BTreeSet<String>>>);

impl Figures {
    /// Whether a figure was recorded: its kind, its name and its labels in the order of their names.
    pub fn has(&self, figure: &str) -> bool {
        self.0.lock().unwrap().contains(figure)
    }

    fn figure(&self, kind: &str, key: &Key) -> Arc<Figure> {
        let labels: BTreeSet<_> = key.labels().map(|label| format!(" {}={}", label.key(), label.value())).collect();
        let labels: String = labels.into_iter().collect();
        Arc::new(Figure { text: format!("{kind} {}{labels}", key.name()), figures: self.clone() })
    }
}

struct Figure {
    text: String,
    figures: Figures,
}

impl Figure {
    fn note(&self) {
        self.figures.0.lock().unwrap().insert(self.text.clone());
    }
}

impl CounterFn for Figure {
    fn increment(&self, _: u64) {
        self.note();
    }

    fn absolute(&self, _: u64) {
        self.note();
    }
}

impl GaugeFn for Figure {
    fn increment(&self, _: f64) {
        self.note();
    }

    fn decrement(&self, _: f64) {
        self.note();
    }

    fn set(&self, _: f64) {
        self.note();
    }
}

impl HistogramFn for Figure {
    fn record(&self, _: f64) {
        self.note();
    }
}

impl Recorder for Figures {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        Counter::from_arc(self.figure("counter", key))
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::from_arc(self.figure("gauge", key))
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::from_arc(self.figure("histogram", key))
    }
}
