//! The checks and figures of one cell.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pilotman_simulator::history::{self, Checker, Event, History, Mode};

use crate::backends::{Backend, Fault, Loses};
use crate::journal::{Call, Journal};

/// Later violations are usually consequences of the first ones.
const MAX_VIOLATIONS: usize = 4;

pub(crate) struct Outcome {
    pub(crate) backend: &'static Backend,
    pub(crate) fault: Fault,
    pub(crate) acquisitions: usize,
    pub(crate) losses: usize,
    /// The overlaps, including those that a guarantee permits. The same goes for the ticks.
    pub(crate) overlaps: usize,
    pub(crate) missed_ticks: usize,
    pub(crate) doubled_ticks: usize,
    pub(crate) recovery: Option<Duration>,
    /// The exceptions that permit the overlaps and ticks, as this crate's README names them.
    pub(crate) exceptions: BTreeSet<&'static str>,
    /// What no guarantee permits. The first one begins with the name of its check and a colon.
    pub(crate) findings: Vec<String>,
}

impl Outcome {
    pub(crate) fn new(backend: &'static Backend, fault: Fault) -> Self {
        let (acquisitions, losses, overlaps, missed_ticks, doubled_ticks, recovery, exceptions, findings) =
            Default::default();
        Self {
            backend,
            fault,
            acquisitions,
            losses,
            overlaps,
            missed_ticks,
            doubled_ticks,
            recovery,
            exceptions,
            findings,
        }
    }

    pub(crate) fn judge(&mut self, history: &History, journal: &Journal) {
        self.findings.extend(history.check().iter().take(MAX_VIOLATIONS).map(ToString::to_string));
        self.acquisitions = journal.calls.values().filter(|call| call.acquired_at.is_some()).count();
        self.losses = history.entries.iter().filter(|entry| matches!(entry.event, Event::Lost(_))).count();
        if self.backend.keeps_holds && self.losses > 0 {
            self.findings
                .push(format!("Loss: {} holds were lost, although their lease outlasts the fault", self.losses));
        }

        let mut unexcused = history.clone();
        unexcused
            .entries
            .retain(|entry| !matches!(entry.event, Event::Fault(kind, _) if kind != history::Fault::Crashed));
        self.overlaps = unexcused.check().iter().filter(|violation| violation.checker == Checker::Overlap).count();

        let mut ticks: BTreeMap<u64, Vec<&Call>> = BTreeMap::new();
        for call in journal.calls.values() {
            if let Mode::Job { tick, .. } = call.mode {
                ticks.entry(tick).or_default().push(call);
            }
        }
        for attempts in ticks.values() {
            match attempts.iter().filter(|call| call.acquired_at.is_some()).count() {
                0 => {
                    self.missed_ticks += 1;
                    let is_reported = attempts.iter().any(|call| call.has_failed);
                    self.exceptions.insert(if is_reported { "outage" } else { "job held" });
                }
                1 => {}
                _ => self.doubled_ticks += 1,
            }
        }
        let (overlap, doubled_tick) = match self.backend.loses(self.fault) {
            Loses::Nothing => ("paused holder", "late start"),
            Loses::Sessions => ("ended session", "ended session"),
            Loses::Data => ("lost data", "lost data"),
        };
        self.exceptions.extend((self.overlaps > 0).then_some(overlap));
        self.exceptions.extend((self.doubled_ticks > 0).then_some(doubled_tick));
    }
}
