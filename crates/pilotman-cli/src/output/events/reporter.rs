//! Writes events to standard error (as text or JSON) and to the status descriptor (`--status-fd`), without blocking on
//! a slow reader.

use std::cell::Cell;
use std::fs::File;
use std::io::{IsTerminal, stderr};
use std::time::{Duration, Instant};

use pilotman::backend::Inspection;
use serde_json::json;

use super::sink::Sink;
use super::{Event, held_by};
use crate::args::Verbosity;
use crate::exit::{Ending, Failure};
use crate::text::{escape, format_duration, printable};

/// How long to wait for a slow reader at exit.
const FINISH_TIMEOUT: Duration = Duration::from_millis(100);

/// How long to wait for a slow reader before starting the job, so that the lines precede its output.
const FLUSH_BEFORE_JOB_TIMEOUT: Duration = Duration::from_millis(50);

/// Sends events to the outputs that the user chose.
#[derive(Debug)]
pub(crate) struct Reporter {
    name: String,
    verbosity: Verbosity,
    on_terminal: bool,
    skip_if_held: bool,
    stderr_sink: Sink,
    /// The status descriptor (`--status-fd`), if the user gave one.
    status: Option<Sink>,
    /// Whether the user was told that the reader of that descriptor is gone.
    is_status_closed: Cell<bool>,
}

impl Reporter {
    /// Creates a reporter for the lock `name`. `status` is the user's status descriptor.
    pub(crate) fn new(name: String, verbosity: Verbosity, status: Option<File>) -> Self {
        let status = status.map(|status| Sink::new(status, name.clone(), dropped_events_notice));
        let notice = if verbosity.json { dropped_events_notice } else { dropped_messages_notice };
        let stderr_sink = Sink::new(stderr(), name.clone(), notice);
        Self {
            name,
            verbosity,
            on_terminal: stderr().is_terminal(),
            skip_if_held: false,
            stderr_sink,
            status,
            is_status_closed: Cell::new(false),
        }
    }

    /// Sets whether a lock held by others is reported as "skipped" rather than "could not acquire". The JSON event
    /// stays the same.
    pub(crate) fn skip_if_held(self, skip_if_held: bool) -> Self {
        Self { skip_if_held, ..self }
    }

    /// Returns whether any output shows holders. Querying them costs a request.
    pub(crate) fn shows_holders(&self) -> bool {
        self.status.is_some() || self.verbosity.json || !self.verbosity.quiet
    }

    /// Returns whether the user wants messages, but gets none at the start of a wait. A log in JSON has that event.
    pub(crate) fn begins_wait_silently(&self) -> bool {
        let Verbosity { quiet, verbose, json } = self.verbosity;
        !(quiet || verbose || json || self.on_terminal)
    }

    /// Names the `current` holders, or if those are unknown, the ones at the start of the wait.
    pub(crate) fn say_still_waiting(
        &self,
        waited: Duration,
        current: Option<&Inspection>,
        at_start: Option<&Inspection>,
    ) {
        let has_holders = |lock: &&Inspection| !lock.holders.is_empty();
        let held = match (current.filter(has_holders), at_start.filter(has_holders)) {
            (None, Some(at_start)) => {
                // Their holds may have ended, so their ages would mislead.
                let mut at_start = at_start.clone();
                at_start.holders.iter_mut().for_each(|holder| holder.since = None);
                format!("{} when the wait began", held_by(Some(&at_start)))
            }
            (current, _) => held_by(current),
        };
        self.say(&format!("still waiting for '{}' after {}, {held}", printable(&self.name), format_duration(waited)));
    }

    /// Prints a message if `-v` is given.
    pub(crate) fn explain(&self, message: impl FnOnce() -> String) {
        if self.verbosity.verbose {
            self.say(&message());
        }
    }

    pub(crate) fn warn(&self, message: &str) {
        self.report(&Event::Warning(message));
    }

    #[cfg(unix)]
    pub(crate) fn warn_even_if_quiet(&self, message: &str) {
        self.warn(message);
        if self.verbosity.quiet && !self.verbosity.json {
            self.say(&format!("warning: {message}"));
        }
    }

    #[cfg(unix)]
    pub(crate) fn verbosity(&self) -> Verbosity {
        self.verbosity
    }

    pub(crate) fn report(&self, event: &Event<'_>) {
        self.report_for(&self.name, event);
    }

    /// Reports an event of the lock `name`, which need not be this reporter's own.
    pub(crate) fn report_for(&self, name: &str, event: &Event<'_>) {
        if self.verbosity.json || self.status.is_some() {
            let line = format!("{}\n", event.json(name));
            if let Some(status) = &self.status {
                status.send(line.clone());
            }
            self.warn_if_status_is_closed();
            if self.verbosity.json {
                self.stderr_sink.send(line);
            }
        }
        if !self.verbosity.json
            && let Some(text) = self.message_of(name, event)
        {
            self.say(&text);
        }
    }

    /// Waits briefly for the queued lines to be written.
    pub(crate) fn flush_briefly(&self) {
        self.flush(FLUSH_BEFORE_JOB_TIMEOUT);
    }

    /// Returns whether a [`Self::flush_briefly`] that began at `start` would still wait. It never blocks.
    #[cfg(unix)]
    pub(crate) fn is_flushing(&self, start: Instant) -> bool {
        self.status.iter().chain([&self.stderr_sink]).any(|sink| sink.is_flushing(start, FLUSH_BEFORE_JOB_TIMEOUT))
    }

    /// Reports how the process ends, and waits for the last lines. Drops them if the reader stalls.
    pub(crate) fn finish(self, result: Result<Ending, Failure>) -> Ending {
        let ending = result.unwrap_or_else(|failure| {
            self.report(&Event::Failed(&failure));
            failure.code.into()
        });
        self.report(&Event::Exit(ending));
        let start = Instant::now();
        if let Some(status) = &self.status {
            status.flush(FINISH_TIMEOUT);
        }
        // No event may follow `exit`.
        if !self.verbosity.json {
            self.warn_if_status_is_closed();
        }
        self.flush(FINISH_TIMEOUT.saturating_sub(start.elapsed()));
        ending
    }

    fn flush(&self, limit: Duration) {
        let until = Instant::now() + limit;
        for sink in self.status.iter().chain([&self.stderr_sink]) {
            sink.flush(until.saturating_duration_since(Instant::now()));
        }
    }

    /// Warns once if the reader of the status descriptor is gone. The job continues.
    fn warn_if_status_is_closed(&self) {
        if self.status.as_ref().is_some_and(Sink::is_closed) && !self.is_status_closed.replace(true) {
            self.warn("can't write to the status descriptor any more");
        }
    }

    fn say(&self, message: &str) {
        self.stderr_sink.send(crate::output::layout::message(message));
    }

    fn message_of(&self, name: &str, event: &Event<'_>) -> Option<String> {
        let Verbosity { quiet, verbose, .. } = self.verbosity;
        let name = printable(name);
        match event {
            Event::Waiting { inspection, .. } if !quiet && (self.on_terminal || verbose) => {
                Some(format!("waiting for '{name}', {}", held_by(*inspection)))
            }
            Event::Unreachable(failure) if !quiet => Some(format!("trying again: {}", failure.message)),
            Event::Acquired { waited, token, owner, .. } if verbose => {
                let token = token.map(|token| format!(", token {token}")).unwrap_or_default();
                Some(format!("acquired '{name}' after {}, owner id {owner}{token}", format_duration(*waited)))
            }
            Event::AtRisk { remaining } if !quiet => {
                let left = remaining.map(|left| format!(", {} left", format_duration(left))).unwrap_or_default();
                Some(format!("the lease of '{name}' has not been renewed yet{left}"))
            }
            Event::Lost { reason: pilotman::LossReason::HoldLimit, held } => {
                Some(format!("the command holding '{name}' reached its time limit after {}", format_duration(*held)))
            }
            Event::Lost { reason, held } => {
                Some(format!("after holding '{name}' for {}, {reason}", format_duration(*held)))
            }
            Event::Overdue { .. } => {
                Some(format!("can't kill the command that holds '{name}'; it may be running as another user"))
            }
            Event::Released { held } if verbose => Some(format!("released '{name}' after {}", format_duration(*held))),
            Event::Unreleased { reason, .. } => Some(format!("warning: the lock is not released yet: {reason}")),
            Event::NotAcquired { waited, inspection } if !quiet && self.skip_if_held => {
                let waited =
                    if waited.is_zero() { String::new() } else { format!(" after {}", format_duration(*waited)) };
                Some(format!("skipped '{name}'{waited}: {}", held_by(*inspection)))
            }
            Event::NotAcquired { waited, inspection } if !quiet => {
                let waited =
                    if waited.is_zero() { String::new() } else { format!(" within {}", format_duration(*waited)) };
                Some(format!("could not acquire '{name}'{waited}: {}", held_by(*inspection)))
            }
            &Event::Skipped { run, is_failure, is_exhausted, is_late } if is_failure || is_late => {
                let advice = if run.succeeded == Some(true) {
                    "--schedule may differ from the schedule that starts pilotman"
                } else if is_exhausted {
                    "it has reached --max-attempts, but --force runs it again"
                } else {
                    "--retry-failed runs it again"
                };
                Some(format!("skipped '{name}': {}; {advice}", escape(&run.to_string())))
            }
            Event::Skipped { run, .. } if !quiet => Some(format!("skipped '{name}': {}", escape(&run.to_string()))),
            Event::Missed { tick, waited, inspection } => {
                let tick = printable(tick);
                let waited = format_duration(*waited);
                Some(format!(
                    "missed the tick {tick} of '{name}': after {waited}, it is still {}; the holder may still \
                     start the tick",
                    held_by(*inspection)
                ))
            }
            Event::Free { waited } if verbose => Some(format!("'{name}' was free after {}", format_duration(*waited))),
            Event::Restarting { ending, pause } if !quiet => {
                let how = match ending {
                    Ending::ChildSignal(signal) => format!("was terminated by signal {signal}"),
                    Ending::Child(status) => format!("exited with status {status}"),
                    _ => "lost its lock".into(),
                };
                Some(format!("the command {how}; campaigning again in {}", format_duration(*pause)))
            }
            #[cfg(unix)]
            Event::Cron(event) => event.message(&name, self.verbosity),
            Event::Warning(message) if !quiet => Some(format!("warning: {message}")),
            Event::Notice(message) => Some((*message).to_owned()),
            Event::Failed(failure) => Some(failure.message.clone()),
            Event::Exit(ending) if verbose => match ending {
                Ending::ChildSignal(signal) => Some(format!("the command was terminated by signal {signal}")),
                Ending::Signal(signal) => Some(format!("terminated by signal {signal}")),
                other => Some(format!("exit status {}", other.status())),
            },
            _ => None,
        }
    }
}

fn dropped_events_notice(name: &str, dropped: u64) -> String {
    format!("{}\n", json!({ "event": "dropped", "name": name, "count": dropped }))
}

fn dropped_messages_notice(_: &str, dropped: u64) -> String {
    format!("pilotman: {dropped} messages were dropped because their reader stalled\n")
}
