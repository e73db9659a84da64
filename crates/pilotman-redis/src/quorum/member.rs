//! What this process knows about one node: its clock, its quarantine and its last error.
//!
//! The node stores a *membership record* with its node set, its quarantine, and its clock's *deviation* from the median
//! of all nodes. A connection is *admitted* once that record has been checked, and *distinct* once the duplicate check
//! has found that no other node is the same server.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use pilotman_core::clock::Time;
use pilotman_core::{Error, unstable};

use super::status::NodeStatus;
use crate::node::{Answer, Live, Node};

/// How long a clock reading or check stays valid. Both expire because the clock can be stepped (jump) later.
const CLOCK_VALIDITY: Duration = Duration::from_secs(5);
/// The minimum interval between updates of the membership record's last-use time.
const LAST_USE_INTERVAL: Duration = Duration::from_secs(2);
/// The pause after a failed connection attempt. It doubles after each failure, up to [`MAX_RETRY_DELAY`].
const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(50);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(1);

/// One node of a quorum.
pub(super) struct Member {
    pub(super) label: String,
    pub(super) node: Arc<Node>,
    /// Whether the admitted connection can't read the run id. It spares each acquire the mutex.
    lacks_run_id: AtomicBool,
    /// Lets one task check the clock for all callers.
    pub(super) checking: tokio::sync::Mutex<()>,
    /// Lets one task admit a new connection for all callers.
    pub(super) admitting: tokio::sync::Mutex<()>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    quarantine_end: Time,
    /// The end of the quarantine of a node that was never used. A client can lift it early.
    initial_quarantine_end: Time,
    clock: Option<Reading>,
    error: Option<Error>,
    /// When this process last updated the membership record's last-use time.
    last_use: Time,
    /// When the last connection ended, unless there is a new one.
    disconnected_at: Option<Time>,
    /// The last connect error, the time of the next retry, and the next back-off delay.
    connect_failure: Option<(Error, Time, Duration)>,
    /// The generation of the last connection that passed the membership check; 0 if none has.
    admitted_generation: u64,
    /// The generation of the last connection that passed the duplicate check.
    distinct_generation: u64,
    run_id: String,
    record_prefix: Arc<str>,
    clock_checked_at: Option<Time>,
    recorded_deviation: Option<i128>,
    /// How many times this process has read the membership record.
    record_reads: u64,
    /// Why the node failed the checks for admission, and the time of the next retry.
    admission_error: Option<(Error, Time)>,
}

/// A reading of the node's clock (`micros`), and the local time that it corresponds to (`at`).
#[derive(Clone, Copy)]
struct Reading {
    micros: u64,
    at: Time,
    /// The error of the reading is at most half of this.
    round_trip: Duration,
}

impl Member {
    pub(super) fn new(label: String, node: Arc<Node>) -> Self {
        Self {
            label,
            node,
            lacks_run_id: AtomicBool::new(false),
            checking: Default::default(),
            admitting: Default::default(),
            state: Default::default(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        unstable::lock(&self.state)
    }

    pub(super) fn quarantine_until(&self, end: Time) {
        let mut state = self.state();
        state.quarantine_end = state.quarantine_end.max(end);
    }

    /// Sets the end of the quarantine of a node that was never used. [`Time::ZERO`] lifts it.
    pub(super) fn set_initial_quarantine(&self, end: Time) {
        self.state().initial_quarantine_end = end;
    }

    pub(super) fn is_quarantined(&self, now: Time) -> bool {
        let state = self.state();
        now < state.quarantine_end.max(state.initial_quarantine_end)
    }

    pub(super) fn disconnected_at(&self) -> Option<Time> {
        self.state().disconnected_at
    }

    pub(super) fn set_disconnected_at(&self, time: Option<Time>) {
        self.state().disconnected_at = time;
    }

    /// Returns the error of the last connection attempt, unless it is time to try again.
    pub(super) fn recent_connect_error(&self, now: Time) -> Option<Error> {
        let state = self.state();
        state.connect_failure.as_ref().filter(|(_, until, _)| now < *until).map(|(error, ..)| error.clone())
    }

    /// Records the result of a connection attempt.
    pub(super) fn set_connect_error(&self, now: Time, error: Option<&Error>) {
        let mut state = self.state();
        let pause = state.connect_failure.as_ref().map_or(INITIAL_RETRY_DELAY, |(.., pause)| *pause);
        state.connect_failure = error.map(|error| (error.clone(), now.after(pause), (pause * 2).min(MAX_RETRY_DELAY)));
    }

    /// Records the result of a request. Returns whether the node started or stopped failing.
    pub(super) fn set_error(&self, error: Option<Error>) -> bool {
        let mut state = self.state();
        let changed = state.error.is_some() != error.is_some();
        state.error = error;
        changed
    }

    /// Records the node's time from the reply to a request sent at `sent`. Of the recent readings, the one with the
    /// shortest round trip is kept.
    pub(super) fn record_clock_reading(&self, answer: &Answer, micros: u64, sent: Time) {
        // The servers of a cluster have different clocks.
        if self.node.spec.is_clustered() {
            return;
        }
        let now = answer.received;
        let round_trip = now.since(sent);
        let mut state = self.state();
        if state.clock.is_none_or(|best| round_trip <= best.round_trip || now.since(best.at) > CLOCK_VALIDITY) {
            state.clock = Some(Reading { micros, at: sent.after(round_trip / 2), round_trip });
        }
        drop(state);
        self.node.compare_clock(&answer.live.server, micros.into(), sent, now);
    }

    /// Discards the reading after a step of the clock.
    pub(super) fn forget_clock(&self) {
        self.state().clock = None;
    }

    /// Returns the node's time in microseconds since the epoch, and its margin of error.
    pub(super) fn clock(&self, now: Time) -> Option<(i128, Duration)> {
        let reading = self.state().clock.filter(|reading| now <= reading.at.after(CLOCK_VALIDITY))?;
        Some((i128::from(reading.micros) + now.since(reading.at).as_micros() as i128, reading.round_trip / 2))
    }

    /// Returns whether the caller should update the record's last-use time. Returns `true` at most once per
    /// [`LAST_USE_INTERVAL`].
    pub(super) fn claim_last_use_update(&self, now: Time) -> bool {
        let mut state = self.state();
        let due = now >= state.last_use.after(LAST_USE_INTERVAL) && self.node.is_connected();
        if due {
            state.last_use = now;
        }
        due
    }

    /// Returns whether the node is connected and no check is due.
    pub(super) fn is_ready(&self, now: Time) -> bool {
        let Some(generation) = self.node.generation() else { return false };
        let state = self.state();
        state.admitted_generation == generation
            && state.distinct_generation == generation
            && self.has_checked_clock(&state, now)
    }

    pub(super) fn is_admitted(&self, live: &Live) -> bool {
        self.state().admitted_generation == live.generation
    }

    /// Returns whether any connection to the node was admitted. If not, this process never sent an acquire there.
    pub(super) fn was_ever_admitted(&self) -> bool {
        self.state().admitted_generation != 0
    }

    /// Returns whether the admitted connection can't detect a restart. A cluster has no run id, and needs none.
    pub(super) fn lacks_run_id(&self) -> bool {
        self.lacks_run_id.load(Ordering::Acquire)
    }

    pub(super) fn set_admitted(&self, live: &Live) {
        self.lacks_run_id.store(live.run_id.is_empty() && !self.node.spec.is_clustered(), Ordering::Release);
        let mut state = self.state();
        state.admitted_generation = live.generation;
        state.clock_checked_at = None;
    }

    pub(super) fn is_distinct(&self, live: &Live) -> bool {
        self.state().distinct_generation == live.generation
    }

    /// Records the connection that passed the duplicate check. Pass `None` to force another check.
    pub(super) fn set_distinct(&self, live: Option<&Live>) {
        self.state().distinct_generation = live.map_or(0, |live| live.generation);
    }

    pub(super) fn set_run_id(&self, run_id: &str) {
        run_id.clone_into(&mut self.state().run_id);
    }

    pub(super) fn has_run_id(&self, run_id: &str) -> bool {
        !run_id.is_empty() && self.state().run_id == run_id
    }

    /// Returns why the node recently failed the membership check.
    pub(super) fn recent_admission_error(&self, now: Time) -> Option<Error> {
        let state = self.state();
        state.admission_error.as_ref().filter(|(_, until)| now < *until).map(|(error, _)| error.clone())
    }

    pub(super) fn set_admission_error(&self, now: Time, error: &Error) {
        self.state().admission_error = Some((error.clone(), now.after(MAX_RETRY_DELAY)));
    }

    /// Returns whether the clock was recently compared with its recorded deviation.
    pub(super) fn is_clock_checked(&self, now: Time) -> bool {
        self.has_checked_clock(&self.state(), now)
    }

    fn has_checked_clock(&self, state: &State, now: Time) -> bool {
        self.node.spec.is_clustered() || state.clock_checked_at.is_some_and(|at| now <= at.after(CLOCK_VALIDITY))
    }

    pub(super) fn set_clock_checked(&self, now: Time) {
        self.state().clock_checked_at = Some(now);
    }

    /// Remembers the contents of the membership record.
    pub(super) fn set_record(&self, set: &str, run_id: &str, deviation: Option<i128>) {
        let mut state = self.state();
        if !self.node.spec.is_clustered() {
            state.record_prefix = format!("{set}|{run_id}|").into();
        }
        state.recorded_deviation = deviation;
        state.record_reads += 1;
    }

    /// Returns the prefix that the membership record should have. It is empty for a cluster, whose slots have no
    /// record.
    pub(super) fn record_prefix(&self) -> Arc<str> {
        self.state().record_prefix.clone()
    }

    /// Returns how many times this process has read the membership record.
    pub(super) fn record_reads(&self) -> u64 {
        self.state().record_reads
    }

    /// Returns the recorded offset of the clock from the median, in ms.
    pub(super) fn recorded_deviation(&self) -> Option<i128> {
        self.state().recorded_deviation
    }

    pub(super) fn status(&self, now: Time) -> NodeStatus {
        let state = self.state();
        let quarantine = state.quarantine_end.max(state.initial_quarantine_end).since(now);
        NodeStatus {
            node: self.label.clone(),
            is_connected: self.node.is_connected(),
            set_aside: Some(quarantine).filter(|rest| !rest.is_zero()),
            error: state.error.clone(),
        }
    }
}
