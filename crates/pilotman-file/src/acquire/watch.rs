//! Waits until a lock might be free.

use std::pin::Pin;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use pilotman_core::Result;
use pilotman_core::backend::{Attempt, AttemptId, BoxFuture, Watch};
use pilotman_core::clock::Sleep;
use pilotman_core::unstable::{lock, logs};

use crate::acquire::slot::{FileSlot, Files};
use crate::disk::file::FileId;
use crate::disk::sys;
use crate::order::queue::Ticket;
use crate::shared::Shared;
use crate::wakeup::events::{Event, Interest, Subscription, subscribe};
use crate::wakeup::waiters::Waiters;

/// The retry delays after a file-close event. When a process dies, these events arrive just before its locks are freed,
/// so an immediate attempt can come too early.
const CLOSE_RETRY_DELAYS: [Duration; 6] = [
    Duration::from_micros(50),
    Duration::from_micros(150),
    Duration::from_micros(300),
    Duration::from_micros(500),
    Duration::from_millis(1),
    Duration::from_millis(2),
];
/// The fallback timer fires every 100 to 250 ms. It covers changes that cause no event, such as a release on another
/// machine.
const TIMER_INTERVAL: Duration = Duration::from_millis(100);
const TIMER_JITTER: Duration = Duration::from_millis(150);
/// Without events, waiters poll. The pause doubles each time, up to the maximum.
const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(1);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a holder pauses for a waiter on a system without file events.
pub(crate) const YIELD_PAUSE: Option<Duration> =
    if cfg!(all(target_os = "linux", not(pilotman_portable))) { None } else { Some(MAX_POLL_INTERVAL) };

const CLOSED_EVENT: u8 = 1;
const OTHER_EVENT: u8 = 2;

/// Passes events from the listener to the waiter.
#[derive(Debug, Default)]
struct Signal {
    events: AtomicU8,
    waker: Mutex<Option<Waker>>,
}

impl Signal {
    fn notify(&self, event: u8) {
        self.events.fetch_or(event, Ordering::AcqRel);
        let waker = lock(&self.waker).take();
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    fn poll(&self, cx: &Context<'_>) -> Poll<u8> {
        *lock(&self.waker) = Some(cx.waker().clone());
        match self.events.swap(0, Ordering::AcqRel) {
            0 => Poll::Pending,
            events => Poll::Ready(events),
        }
    }
}

/// Wakes one waiting attempt when it should retry.
#[derive(Debug)]
pub(crate) struct FileWatch {
    shared: Arc<Shared>,
    slot: Arc<FileSlot>,
    id: AttemptId,
    /// The longest pause, if the caller set one.
    max_pause: Option<Duration>,
    signal: Arc<Signal>,
    watched: Option<WatchedFile>,
    /// Reports that another waiter has left the queue.
    queue_events: Option<Subscription>,
    /// This waiter's position in the lock's queue.
    ticket: Option<Arc<Ticket>>,
    /// Whether `wait` has not run yet. Its first call returns at once, because the lock may have been released between
    /// the caller's attempt and the start of the watch.
    is_first_wait: bool,
    /// How many of the [`CLOSE_RETRY_DELAYS`] were used since the last close event.
    close_retries: usize,
    /// The next pause between polls, if file events are not available.
    pause: Duration,
}

/// The lock file or permit directory that a waiter watches.
#[derive(Debug)]
struct WatchedFile {
    id: FileId,
    waiters: Arc<Waiters>,
    /// `None` if events are not available.
    events: Option<Subscription>,
}

impl FileWatch {
    /// Begins a wait. The waiter joins the lock's queue only if `joins_queue` is set.
    pub(crate) fn new(shared: &Arc<Shared>, slot: Arc<FileSlot>, attempt: &Attempt, joins_queue: bool) -> Result<Self> {
        let mut watch = Self {
            shared: shared.clone(),
            slot,
            id: attempt.id,
            max_pause: attempt.spec.options.retry,
            signal: Arc::default(),
            watched: None,
            queue_events: None,
            ticket: None,
            is_first_wait: true,
            close_retries: CLOSE_RETRY_DELAYS.len(),
            pause: FIRST_POLL_INTERVAL,
        };
        if joins_queue && let Err(error) = watch.join_queue() {
            logs::debug!(%error, "competing for the lock without its queue");
        }
        watch.watch_current_file()?;
        watch.prepare()?;
        Ok(watch)
    }

    fn join_queue(&mut self) -> Result<()> {
        let Some(queue) = &self.slot.queue else { return Ok(()) };
        let Some(ticket) = queue.join(&self.shared, self.id)? else { return Ok(()) };
        let signal = self.signal.clone();
        match subscribe(ticket.file.fd(), Interest::Wake, Arc::new(move |_| signal.notify(OTHER_EVENT))) {
            Ok(events) => {
                self.queue_events = Some(events);
                self.ticket = Some(ticket);
            }
            // Drop the ticket: a polling waiter at the head of the queue would leave the lock idle between polls.
            Err(errno) => logs::debug!(%errno, "file events are not available; polling without the queue"),
        }
        Ok(())
    }

    /// Watches the lock's current file. Returns `true` if it wasn't being watched yet.
    fn watch_current_file(&mut self) -> Result<bool> {
        match &self.slot.files {
            Files::Mutex(file) | Files::Write { file, .. } => {
                let (file, waiters) = file.watch_target(&self.shared)?;
                Ok(self.watch(file.id, file.fd(), waiters))
            }
            Files::Read(readers) => {
                let (file, waiters) = readers.watch_target(&self.shared)?;
                Ok(self.watch(file.id, file.fd(), waiters))
            }
            Files::Permit(permits) => {
                let (directory, waiters) = permits.watch_target(&self.shared)?;
                let id = sys::info(sys::borrow(&directory)).map(|info| info.id).map_err(|errno| {
                    crate::disk::failure::failed("can't check the permits in", &permits.lock_path.path, errno)
                })?;
                Ok(self.watch(id, sys::borrow(&directory), waiters))
            }
        }
    }

    fn watch(&mut self, id: FileId, file: sys::Fd<'_>, waiters: Arc<Waiters>) -> bool {
        if let Some(watched) = &mut self.watched
            && watched.id == id
        {
            watched.waiters = waiters;
            return false;
        }
        // A search for a free permit of a large semaphore opens and closes files. The resulting events must not make
        // other waiters search again.
        let wakes_on_close = !matches!(&self.slot.files, Files::Permit(permits) if !permits.is_small());
        let signal = self.signal.clone();
        let is_behind = self.ticket.as_ref().map(|ticket| ticket.is_behind.clone()).unwrap_or_default();
        let listener = move |event| match event {
            Event::Closed if wakes_on_close => signal.notify(CLOSED_EVENT),
            Event::Closed => {}
            // Only the first waiter in the queue needs to wake for a release.
            Event::Other if is_behind.load(Ordering::SeqCst) => {}
            Event::Other => signal.notify(OTHER_EVENT),
        };
        let events = match subscribe(file, Interest::Wake, Arc::new(listener)) {
            Ok(events) => Some(events),
            Err(errno) => {
                logs::debug!(%errno, "file events are not available; polling instead");
                None
            }
        };
        self.watched = Some(WatchedFile { id, waiters, events });
        true
    }

    /// Prepares the next attempt, and records this waiter so that a release wakes it. A writer also closes the *gate*,
    /// the lock file that keeps new readers out.
    fn prepare(&self) -> Result<()> {
        let key = match &self.slot.files {
            Files::Mutex(file) => {
                file.recheck();
                file.key
            }
            Files::Write { file, gate } => {
                file.recheck();
                gate.close(&self.shared, self.id)?;
                file.key
            }
            Files::Read(readers) => readers.key,
            Files::Permit(permits) => permits.key,
        };
        // Where a mark makes the holder pause, first try to get in without one.
        if let Some(watched) = &self.watched
            && (YIELD_PAUSE.is_none() || self.pause == MAX_POLL_INTERVAL)
        {
            watched.waiters.mark(key);
        }
        Ok(())
    }

    fn next_pause(&mut self) -> Duration {
        let has_events = self.watched.as_ref().is_some_and(|watched| watched.events.is_some());
        let pause = if let Some(delay) = CLOSE_RETRY_DELAYS.get(self.close_retries) {
            self.close_retries += 1;
            *delay
        } else if has_events {
            let jitter = self.shared.random() % TIMER_JITTER.as_nanos() as u64;
            TIMER_INTERVAL + Duration::from_nanos(jitter)
        } else {
            let pause = self.pause;
            self.pause = (pause * 2).min(MAX_POLL_INTERVAL);
            // Add jitter (50 to 100 % of the pause), so that waiters don't poll at the same time.
            let half = pause / 2;
            half + Duration::from_nanos(self.shared.random() % (half.as_nanos() as u64).max(1))
        };
        self.max_pause.map_or(pause, |max_pause| pause.min(max_pause))
    }

    async fn wait(&mut self) {
        if std::mem::take(&mut self.is_first_wait) {
            return;
        }
        match self.watch_current_file() {
            // The last attempt used a file that was not watched yet, so a release may have been missed. Retry at once.
            Ok(true) => return,
            Ok(false) => {}
            // The next attempt reports this error.
            Err(error) => logs::debug!(%error, "can't watch the lock file"),
        }
        let close_retries_before = self.close_retries;
        let mut sleep = Sleep::new(self.shared.clock(), self.next_pause());
        let signal = self.signal.clone();
        // `next_pause` has already counted this pause. Undo that until the pause ends, so that the pause is repeated if
        // the future is dropped.
        let close_retries_after = std::mem::replace(&mut self.close_retries, close_retries_before);
        let event = std::future::poll_fn(|cx| match signal.poll(cx) {
            Poll::Ready(events) => Poll::Ready(Some(events)),
            Poll::Pending => Pin::new(&mut sleep).poll(cx).map(|()| None),
        })
        .await;
        self.close_retries = match event {
            None => close_retries_after,
            Some(events) if events & CLOSED_EVENT != 0 => 0,
            Some(_) => CLOSE_RETRY_DELAYS.len(),
        };
        if event.is_some() {
            self.pause = FIRST_POLL_INTERVAL;
        }
    }
}

impl Watch for FileWatch {
    fn changed(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            self.wait().await;
            if let Err(error) = self.prepare() {
                logs::debug!(%error, "can't close the gate; readers may go first");
            }
        })
    }
}

impl Drop for FileWatch {
    fn drop(&mut self) {
        self.slot.open_gate(&self.shared, self.id);
    }
}
