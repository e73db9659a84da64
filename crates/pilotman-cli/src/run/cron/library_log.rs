//! Passes on what the library logs about jobs, such as an outage or a crashed run.

use std::fmt;
use std::sync::mpsc::{self, Receiver, Sender};

use tracing::field::{Field, Visit};
use tracing::{Level, Metadata, Subscriber, span};

use crate::events::{CronEvent, Event, Reporter, escape, printable};
use crate::exit::Failure;

/// The modules whose lines are passed on. Those of drivers could contain secrets.
const MODULES: [&str; 2] = ["pilotman_core::primitives::job", "pilotman_core::outage_log"];

pub(super) struct LibraryLog(Receiver<Line>);

impl LibraryLog {
    pub(super) fn install() -> Result<Self, Failure> {
        let (sender, lines) = mpsc::channel();
        let installed = tracing::subscriber::set_global_default(Collector(sender));
        installed.map_err(|error| Failure::internal("can't collect the library's log", error))?;
        Ok(Self(lines))
    }

    /// Reports the new lines. Only the jobs' loops write any, so call this after polling those.
    pub(super) fn forward_to(&self, reporter: &Reporter) {
        for line in self.0.try_iter() {
            let text = escape(&line.text());
            let event = if line.is_warning { Event::Notice(&text) } else { Event::Cron(CronEvent::Info(&text)) };
            match &line.job {
                Some(name) => reporter.report_for(name, &event),
                None => reporter.report(&event),
            }
        }
    }
}

#[derive(Default)]
struct Line {
    is_warning: bool,
    job: Option<String>,
    message: String,
    error: Option<String>,
}

impl Line {
    fn text(&self) -> String {
        let job = self.job.as_ref().map(|name| format!("'{}': ", printable(name))).unwrap_or_default();
        let error = self.error.as_ref().map(|error| format!(": {error}")).unwrap_or_default();
        format!("{job}{}{error}", self.message)
    }
}

impl Visit for Line {
    fn record_str(&mut self, field: &Field, value: &str) {
        match field.name() {
            "lock.name" => self.job = Some(value.to_owned()),
            "message" => self.message = value.to_owned(),
            "error" => self.error = Some(value.to_owned()),
            _ => {}
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.record_str(field, &format!("{value:?}"));
    }
}

/// Takes events, and no spans.
struct Collector(Sender<Line>);

impl Subscriber for Collector {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let is_about_jobs = MODULES.iter().any(|module| metadata.target().starts_with(module));
        // The library logs an error only if it also returns it.
        metadata.is_event() && is_about_jobs && [Level::WARN, Level::INFO].contains(metadata.level())
    }

    fn event(&self, event: &tracing::Event<'_>) {
        let mut line = Line { is_warning: *event.metadata().level() == Level::WARN, ..Line::default() };
        event.record(&mut line);
        // The receiver is gone only when the process exits.
        let _ = self.0.send(line);
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}
