//! Writes lines to a descriptor without blocking the caller.
//!
//! A write blocks if a pipe is full or a terminal is stopped. `O_NONBLOCK` would prevent that, but would affect every
//! process that shares the descriptor. So the caller only queues lines, and a dedicated thread writes them.

use std::cell::OnceCell;
use std::collections::VecDeque;
use std::io::ErrorKind;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use crate::platform::Output;

/// The maximum number of bytes buffered for a slow reader.
const CAPACITY: usize = 64 * 1024;

/// How long a flush waits while the output has room. On a busy machine, the thread may take a while to run.
const SLOW_WRITER_TIMEOUT: Duration = Duration::from_secs(2);

/// How often to try again while the output has no room.
const RECHECK_INTERVAL: Duration = Duration::from_millis(10);

/// Formats the line that reports dropped lines.
pub(crate) type DropNotice = fn(name: &str, dropped: u64) -> String;

/// A queue of lines and the thread that writes them. The thread starts with the first line.
#[derive(Debug)]
pub(crate) struct Sink {
    queue: Arc<Queue>,
    /// Whether the thread is running. Unset before the first line. Without a thread, lines are written directly.
    has_thread: OnceCell<bool>,
}

#[derive(Debug)]
struct Queue {
    /// Not a duplicate, so that the sink still works at the limit on open files.
    target: Box<dyn Output>,
    state: Mutex<State>,
    changed: Condvar,
    /// The lock's name, for the line that reports dropped lines.
    name: String,
    notice: DropNotice,
}

#[derive(Debug, Default)]
struct State {
    lines: VecDeque<String>,
    /// The size of the queued lines, including the one being written.
    bytes: usize,
    /// The number of lines dropped since the last notice.
    dropped: u64,
    /// The reader is gone.
    closed: bool,
}

impl Sink {
    pub(crate) fn new(target: impl Output, name: String, notice: DropNotice) -> Self {
        let queue = Queue { target: Box::new(target), state: Mutex::default(), changed: Condvar::new(), name, notice };
        Self { queue: Arc::new(queue), has_thread: OnceCell::new() }
    }

    /// Queues `line`, which ends with a line feed. Drops the whole line if the buffer is full.
    pub(crate) fn send(&self, line: String) {
        if !*self.has_thread.get_or_init(|| self.queue.start_writer()) {
            return write_if_ready(&*self.queue.target, &line);
        }
        let mut state = self.queue.lock();
        if state.closed {
            return;
        }
        if state.bytes > 0 && state.bytes + line.len() > CAPACITY {
            state.dropped += 1;
            return;
        }
        state.bytes += line.len();
        state.lines.push_back(line);
        drop(state);
        self.queue.changed.notify_all();
    }

    /// Waits for all lines to be written. Returns `false` if the reader holds that up for longer than `limit`.
    pub(crate) fn flush(&self, limit: Duration) -> bool {
        let start = Instant::now();
        let mut state = self.queue.lock();
        while state.bytes > 0 && !state.closed {
            if self.is_overdue(start, limit) {
                return false;
            }
            state = self.queue.changed.wait_timeout(state, RECHECK_INTERVAL).unwrap_or_else(PoisonError::into_inner).0;
        }
        true
    }

    /// Returns whether a [`Self::flush`] that began at `start` would still wait.
    #[cfg(unix)]
    pub(crate) fn is_flushing(&self, start: Instant, limit: Duration) -> bool {
        self.queue.lock().bytes > 0 && !self.is_overdue(start, limit)
    }

    fn is_overdue(&self, start: Instant, limit: Duration) -> bool {
        let waited = start.elapsed();
        waited >= limit && (waited >= SLOW_WRITER_TIMEOUT || !self.queue.target.is_ready())
    }

    /// Returns whether the reader is gone.
    pub(crate) fn is_closed(&self) -> bool {
        self.queue.lock().closed
    }
}

impl Queue {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn close(&self) {
        let mut state = self.lock();
        state.closed = true;
        state.bytes = 0;
        state.lines.clear();
        self.changed.notify_all();
    }

    /// Starts the writer thread. Returns `false` if the system refuses.
    fn start_writer(self: &Arc<Self>) -> bool {
        let queue = self.clone();
        thread::Builder::new().name("pilotman-events".into()).spawn(move || queue.write_lines()).is_ok()
    }

    fn write_lines(&self) {
        loop {
            let line = self.next();
            if write_whole(&*self.target, line.as_bytes()).is_err() {
                return self.close();
            }
            let mut state = self.lock();
            state.bytes = state.bytes.saturating_sub(line.len());
            self.changed.notify_all();
        }
    }

    /// Waits for the next line. If lines were dropped, returns a notice about them once the queue is empty.
    fn next(&self) -> String {
        let mut state = self.lock();
        loop {
            if state.dropped > 0 && state.lines.is_empty() {
                let notice = (self.notice)(&self.name, std::mem::take(&mut state.dropped));
                state.bytes += notice.len();
                return notice;
            }
            if let Some(line) = state.lines.pop_front() {
                return line;
            }
            state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
    }
}

/// Writes as much of a line as can be written without blocking.
fn write_if_ready(target: &dyn Output, line: &str) {
    /// A writable pipe accepts this many bytes at once.
    const PIPE_CHUNK_BYTES: usize = 4096;
    for piece in line.as_bytes().chunks(PIPE_CHUNK_BYTES) {
        // A stalled reader misses the rest.
        if !target.is_ready() || target.write(piece).ok() != Some(piece.len()) {
            return;
        }
    }
}

fn write_whole(target: &dyn Output, mut line: &[u8]) -> std::io::Result<()> {
    while !line.is_empty() {
        match target.write(line) {
            Ok(0) => return Err(ErrorKind::WriteZero.into()),
            Ok(written) => line = &line[written..],
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            // Another process made the shared descriptor non-blocking, and the reader is slow.
            Err(error) if error.kind() == ErrorKind::WouldBlock => thread::sleep(RECHECK_INTERVAL),
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(all(test, unix))]
mod tests {
    use std::io::{BufRead, BufReader, PipeReader};

    use super::*;

    fn pipe() -> (BufReader<PipeReader>, Sink) {
        let (reader, writer) = std::io::pipe().unwrap();
        let notice: DropNotice = |name, dropped| format!("{dropped} of {name}\n");
        (BufReader::new(reader), Sink::new(writer, "x".into(), notice))
    }

    #[test]
    fn full_buffer_drops_whole_lines_and_counts_them() {
        let (mut reader, sink) = pipe();
        let line = "y".repeat(999) + "\n";
        for _ in 0..1_000 {
            sink.send(line.clone());
        }
        assert!(!sink.flush(Duration::from_millis(10)));
        let mut written = 0;
        let mut received = String::new();
        while reader.read_line(&mut received).unwrap() > 0 && received == line {
            written += 1;
            received.clear();
        }
        assert_eq!(received, format!("{} of x\n", 1_000 - written));
        assert!(sink.flush(Duration::from_secs(30)));
    }

    #[test]
    fn flush_waits_for_a_late_thread_while_the_output_has_room() {
        let (_reader, sink) = pipe();
        let start = Instant::now();
        sink.send("x\n".into());
        assert!(sink.flush(Duration::ZERO) || start.elapsed() >= SLOW_WRITER_TIMEOUT);
    }

    #[test]
    fn sink_closes_when_reader_is_gone() {
        let (reader, sink) = pipe();
        drop(reader);
        sink.send("x\n".into());
        assert!(sink.flush(Duration::from_secs(30)) && sink.is_closed());
    }
}
