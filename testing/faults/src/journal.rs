//! The workers' reports, and the history that they make. A worker prints each report as one line of JSON.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use pilotman::{Fence, FenceGate};
use pilotman_simulator::history::{Answer, Entry, Event, Fault, Mode};
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

/// Returns the time on a clock that all processes share.
pub(crate) fn now() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Monotonic)).expect("the monotonic clock is not negative")
}

/// What a worker has done. Most variants become the [`Event`] of the same name.
#[derive(Serialize, Deserialize)]
pub(crate) enum Report {
    /// The worker has started, and uses these locks.
    Started(Vec<String>),
    Called(u64, String, #[serde(with = "ModeFormat")] Mode, Option<Duration>),
    Answered(u64, #[serde(with = "AnswerFormat")] Answer),
    Released(u64),
    Lost(u64),
    /// The holder writes to the shared resource, with this fence.
    Wrote(u64, String),
    /// All calls have returned.
    Idle,
    Found(String),
    Closed(Duration),
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Mode")]
enum ModeFormat {
    Exclusive,
    Read,
    UpgradeableRead,
    Permit(u32),
    Leader,
    Job { tick: u64, at_least: Duration },
    Scheduled { period: Duration, retries_failed: bool },
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Answer")]
enum AnswerFormat {
    Acquired(Option<u64>),
    Contended,
    Failed(String),
    Cancelled,
}

impl Report {
    pub(crate) fn print(&self) {
        println!("{}", serde_json::to_string(&(now(), self)).expect("a report is plain data"));
    }
}

/// One call, as far as it has been reported.
pub(crate) struct Call {
    pub(crate) process: usize,
    pub(crate) lock: String,
    pub(crate) mode: Mode,
    pub(crate) acquired_at: Option<Duration>,
    pub(crate) is_holding: bool,
    pub(crate) has_failed: bool,
}

/// One worker's output.
struct Log {
    reader: BufReader<File>,
    /// The part of the next line that has arrived.
    line: String,
}

/// Everything that is known about one run. Times count from `start`.
#[derive(Default)]
pub(crate) struct Journal {
    start: Duration,
    logs: Vec<Log>,
    entries: Vec<Entry>,
    writes: Vec<(Duration, usize, u64, Fence)>,
    pub(crate) calls: BTreeMap<u64, Call>,
    /// The locks that the backend supports.
    pub(crate) locks: Vec<String>,
    pub(crate) idle_workers: usize,
    pub(crate) crashed_worker: Option<usize>,
}

impl Journal {
    pub(crate) fn new() -> Self {
        Self { start: now(), ..Self::default() }
    }

    pub(crate) fn elapsed(&self) -> Duration {
        now() - self.start
    }

    /// Adds the log of the next worker.
    pub(crate) fn follow(&mut self, log: &Path) -> io::Result<()> {
        self.logs.push(Log { reader: BufReader::new(File::open(log)?), line: String::new() });
        Ok(())
    }

    /// Records a fault that began at `from`, and ends now.
    pub(crate) fn fault(&mut self, process: Option<usize>, kind: Fault, from: Duration) {
        if kind == Fault::Crashed {
            self.crashed_worker = process;
        }
        self.entries.push(Entry { at: from, process, event: Event::Fault(kind, self.elapsed() - from) });
    }

    /// Reads the new reports. Any other output, such as a panic, is an error.
    pub(crate) fn read(&mut self) -> Result<()> {
        for process in 0..self.logs.len() {
            while let Log { reader, line } = &mut self.logs[process]
                && reader.read_line(line)? > 0
                && line.ends_with('\n')
            {
                let line = std::mem::take(line);
                let (at, report): (Duration, Report) =
                    serde_json::from_str(&line).ok().with_context(|| format!("p{process} printed {line:?}"))?;
                self.add(at - self.start, process, report)?;
            }
        }
        Ok(())
    }

    fn add(&mut self, at: Duration, process: usize, report: Report) -> Result<()> {
        let event = match report {
            Report::Started(locks) => {
                self.locks = locks;
                Event::Note("started".to_owned())
            }
            Report::Called(id, lock, mode, limit) => {
                let call =
                    Call { process, lock: lock.clone(), mode, acquired_at: None, is_holding: false, has_failed: false };
                self.calls.insert(id, call);
                Event::Called { call: id, lock, mode, limit }
            }
            Report::Answered(id, answer) => {
                let call = self.call(id)?;
                call.is_holding = matches!(answer, Answer::Acquired(_));
                call.acquired_at = call.is_holding.then_some(at);
                call.has_failed = matches!(answer, Answer::Failed(_));
                Event::Answered(id, answer)
            }
            Report::Released(id) | Report::Lost(id) => {
                self.call(id)?.is_holding = false;
                if matches!(report, Report::Lost(_)) { Event::Lost(id) } else { Event::Released(id) }
            }
            Report::Wrote(id, fence) => {
                self.writes.push((at, process, id, fence.parse()?));
                return Ok(());
            }
            Report::Idle => {
                self.idle_workers += 1;
                Event::Note("idle".to_owned())
            }
            Report::Found(lock) => Event::Found(lock),
            Report::Closed(took) => Event::Closed(took),
        };
        // An inspection doesn't show which worker holds a lock.
        let process = (!matches!(event, Event::Found(_))).then_some(process);
        self.entries.push(Entry { at, process, event });
        Ok(())
    }

    fn call(&mut self, id: u64) -> Result<&mut Call> {
        self.calls.get_mut(&id).with_context(|| format!("call {id} has not begun"))
    }

    /// Returns the events in order of time. A gate decides which writes the resource accepts.
    pub(crate) fn history(&self) -> Vec<Entry> {
        let mut writes: Vec<_> = self.writes.iter().collect();
        writes.sort_by_key(|write| write.0);
        let (gate, mut entries) = (FenceGate::new(), self.entries.clone());
        for (at, process, id, fence) in writes {
            let event = if gate.admit(fence).is_ok() { Event::WriteAccepted(*id) } else { Event::WriteRefused(*id) };
            entries.push(Entry { at: *at, process: Some(*process), event });
        }
        entries.sort_by_key(|entry| entry.at);
        entries
    }
}
