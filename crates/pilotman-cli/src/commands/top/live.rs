//! Runs the live view of `pilotman top`. Backend queries, keyboard input and drawing each have a thread.

use std::io;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use crossterm::event::{self, Event, KeyEventKind};
use pilotman::Error;
use pilotman::blocking::Locks;

use super::draw::{Action, Outage, View};
use super::history::LockHistory;
use super::screen::{Screen, Signals};
use super::{Query, Snapshot, is_permanent};
use crate::args::Top;
use crate::exit::{Ending, Failure};

/// How often the main loop redraws and checks for query results and signals.
const TICK: Duration = Duration::from_millis(200);

/// A query that gets no further answer for this long counts as an outage.
const MAX_SILENCE: Duration = Duration::from_secs(2);

pub(super) fn watch(
    args: &Top,
    server: &str,
    locks: &Locks,
    query: Query,
    signals: &Signals,
) -> Result<Ending, Failure> {
    let mut view = View::new(args, server);
    let mut history = LockHistory::default();
    let mut queries = QueryThread::start(locks.clone(), query)?;
    let terminal_error = |error: io::Error| Failure::internal("can't use the terminal", error);
    let mut screen = Screen::take().map_err(terminal_error)?;
    let input = read_input()?;
    loop {
        match queries.take_answer()? {
            Some(Ok(snapshot)) => history.add_snapshot(snapshot, Instant::now()),
            Some(Err(error)) if history.last_answer().is_none() && is_permanent(&error) => return Err(error.into()),
            Some(Err(_)) | None => {}
        }
        if !view.is_paused {
            queries.query_if_due(args.interval, view.shows_free);
        }
        if let Some(signal) = signals.pending() {
            return Ok(Ending::Signal(signal));
        }
        screen.terminal.draw(|frame| view.draw(frame, &history, queries.outage(&history))).map_err(terminal_error)?;
        match input.recv_timeout(TICK) {
            Ok(event) => match event.map_err(terminal_error)? {
                Event::Key(key) if key.kind != KeyEventKind::Release => match view.press(key, &history) {
                    Action::Quit => return Ok(Ending::Success),
                    Action::None => {}
                },
                // The next frame uses the new size.
                _ => {}
            },
            Err(mpsc::RecvTimeoutError::Timeout) => {}
            Err(mpsc::RecvTimeoutError::Disconnected) => {
                return Err(internal_error("the input thread has exited"));
            }
        }
    }
}

fn internal_error(what: &str) -> Failure {
    Failure::internal("internal error, please report this bug", what)
}

/// Reads keys on a dedicated thread, because an incomplete escape sequence blocks the read.
fn read_input() -> Result<mpsc::Receiver<io::Result<Event>>, Failure> {
    let (sender, input) = mpsc::channel();
    let read = move || while sender.send(event::read()).is_ok() {};
    let thread = thread::Builder::new().name("pilotman-keys".into()).spawn(read);
    thread.map(|_| input).map_err(Failure::no_thread)
}

/// Runs one query at a time on a dedicated thread.
struct QueryThread {
    /// Each request says whether to include free locks.
    requests: mpsc::Sender<bool>,
    has_asked_for_free: bool,
    reports: mpsc::Receiver<Report>,
    state: State,
    error: Option<Error>,
}

enum Report {
    /// The query goes on, and one of its requests has been answered.
    Progress,
    Done(Result<Snapshot, Error>),
}

#[derive(Debug, Clone, Copy)]
enum State {
    New,
    /// Has the time of the query's start, or of its latest progress.
    Asked(Instant),
    Answered(Instant),
}

impl QueryThread {
    fn start(locks: Locks, mut query: Query) -> Result<Self, Failure> {
        let (requests, request_receiver) = mpsc::channel();
        let (report_sender, reports) = mpsc::channel();
        let work = move || {
            for shows_free in request_receiver {
                query.shows_free = shows_free;
                // If the view has ended, the report of the answer fails too.
                let answer = query.fetch(&locks, || drop(report_sender.send(Report::Progress)));
                if report_sender.send(Report::Done(answer)).is_err() {
                    break;
                }
            }
        };
        thread::Builder::new().name("pilotman-top".into()).spawn(work).map_err(Failure::no_thread)?;
        Ok(Self { requests, has_asked_for_free: false, reports, state: State::New, error: None })
    }

    /// Starts a query if the last answer is older than `interval`, or lacks the free locks that the view now shows.
    fn query_if_due(&mut self, interval: Duration, shows_free: bool) {
        let is_due = match self.state {
            State::New => true,
            State::Asked(_) => false,
            State::Answered(at) => at.elapsed() >= interval || shows_free && !self.has_asked_for_free,
        };
        // If the thread has ended, `take_answer` reports that.
        if is_due && self.requests.send(shows_free).is_ok() {
            self.has_asked_for_free = shows_free;
            self.state = State::Asked(Instant::now());
        }
    }

    /// Returns the new answer, if any.
    fn take_answer(&mut self) -> Result<Option<Result<Snapshot, Error>>, Failure> {
        loop {
            match self.reports.try_recv() {
                Ok(Report::Progress) => self.state = State::Asked(Instant::now()),
                Ok(Report::Done(answer)) => {
                    self.state = State::Answered(Instant::now());
                    self.error = answer.as_ref().err().cloned();
                    return Ok(Some(answer));
                }
                Err(mpsc::TryRecvError::Empty) => return Ok(None),
                Err(mpsc::TryRecvError::Disconnected) => return Err(internal_error("the query thread has ended")),
            }
        }
    }

    /// Returns the backend's current failure or delay, if any.
    fn outage(&self, history: &LockHistory) -> Option<Outage> {
        let is_slow = matches!(self.state, State::Asked(at) if at.elapsed() >= MAX_SILENCE);
        (is_slow || self.error.is_some()).then(|| Outage {
            silent_for: history.last_answer().map(|last_answer| last_answer.elapsed()),
            message: self.error.as_ref().map(ToString::to_string),
        })
    }
}
