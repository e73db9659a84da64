//! The connection to the backend, and time limits for calls that may hang.

use std::cell::Cell;
use std::ops::Deref;
use std::pin::pin;
use std::sync::{Arc, mpsc};
use std::task::{Context, Wake, Waker};
use std::time::{Duration, Instant};
use std::{io, thread};

use pilotman::blocking::Locks;

use crate::args::Kind;

/// The total time for the requests after a job: recording its end, releasing the lock and closing the connection.
const CLEANUP_TIMEOUT: Duration = Duration::from_millis(375);

/// How long closing may wait for background work, such as the cleanup of a cancelled wait.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(100);

/// The lower bound for the close timeout. Servers on a local network respond within this time.
const MIN_CLOSE_TIMEOUT: Duration = Duration::from_millis(10);

/// A `Locks` handle that is closed when dropped, so that background releases finish on every exit path.
#[derive(Debug)]
pub(crate) struct Connection {
    locks: Locks,
    close_timeout: Cell<Duration>,
    /// What is left of [`CLEANUP_TIMEOUT`].
    cleanup_time_left: Cell<Duration>,
    /// Whether a cleanup step was dropped because no thread could start.
    lacked_thread: Cell<bool>,
}

impl Connection {
    /// Switches to physical names if the command line asks for them.
    pub(crate) fn with_name_mode(mut self, kind: Kind) -> Self {
        if kind.physical {
            self.locks = Locks::from(self.locks.as_async().with_physical_names());
        }
        self
    }

    /// Runs one cleanup step. Returns `None` if a server takes longer than `limit`, or than the cleanup time left.
    /// Also returns `None` if no thread can start. The step is then dropped without running, and any holds that it owns
    /// are released in the background.
    pub(crate) fn clean_up<T: Send + 'static>(
        &self,
        limit: Duration,
        step: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        if is_local(&self.locks) {
            return Some(step());
        }
        let (start, left) = (Instant::now(), self.cleanup_time_left.get());
        let result = try_run_with_timeout(limit.min(left), step).unwrap_or_else(|_| {
            self.lacked_thread.set(true);
            None
        });
        self.shorten_cleanup_time(start.elapsed().min(limit));
        result
    }

    /// Closes the locks, and lets background releases use the rest of the cleanup time.
    pub(crate) fn close_patiently(&self) {
        self.close_within(Duration::MAX);
    }

    /// Closes the locks. Waits for a server for at most `limit`, or the cleanup time left. Starts no thread of its own,
    /// so it also works at the thread limit.
    fn close_within(&self, limit: Duration) {
        if is_local(&self.locks) {
            return self.locks.close();
        }
        let (start, limit) = (Instant::now(), limit.min(self.cleanup_time_left.get()));
        let (mut closed, waker) = (pin!(self.locks.as_async().close()), unparking_waker());
        while closed.as_mut().poll(&mut Context::from_waker(&waker)).is_pending() && start.elapsed() < limit {
            thread::park_timeout(limit.saturating_sub(start.elapsed()));
        }
        self.shorten_cleanup_time(start.elapsed());
    }

    /// Returns whether a cleanup step was dropped because no thread could start.
    pub(crate) fn lacked_thread(&self) -> bool {
        self.lacked_thread.get()
    }

    /// Counts `spent` against the cleanup time.
    pub(crate) fn shorten_cleanup_time(&self, spent: Duration) {
        self.cleanup_time_left.set(self.cleanup_time_left.get().saturating_sub(spent));
    }

    /// Leaves at most `limit` for all remaining cleanup steps.
    pub(crate) fn limit_cleanup_time(&self, limit: Duration) {
        self.cleanup_time_left.set(self.cleanup_time_left.get().min(limit));
    }

    /// Gives the next job the full cleanup time.
    pub(crate) fn reset_cleanup_time(&self) {
        self.cleanup_time_left.set(CLEANUP_TIMEOUT);
        self.lacked_thread.set(false);
    }

    /// Scales the close timeout to the duration of a successful release. After such a release, closing only waits for
    /// the slower minority of a quorum's nodes.
    pub(crate) fn scale_close_timeout(&self, release_time: Duration) {
        if !self.capabilities().slow_close {
            self.close_timeout.set(close_timeout_after(release_time));
        }
    }
}

/// Returns how long to wait for the slower nodes of a quorum. A hung node must not delay the exit.
fn close_timeout_after(release_time: Duration) -> Duration {
    (2 * release_time).clamp(MIN_CLOSE_TIMEOUT, CLOSE_TIMEOUT)
}

impl From<Locks> for Connection {
    fn from(locks: Locks) -> Self {
        Self {
            locks,
            close_timeout: Cell::new(CLOSE_TIMEOUT),
            cleanup_time_left: Cell::new(CLEANUP_TIMEOUT),
            lacked_thread: Cell::new(false),
        }
    }
}

impl Deref for Connection {
    type Target = Locks;

    fn deref(&self) -> &Locks {
        &self.locks
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // If a cleanup step lacked a thread, its release is running in the background.
        if self.lacked_thread() { self.close_patiently() } else { self.close_within(self.close_timeout.get()) }
    }
}

/// Returns a waker that unparks this thread.
pub(crate) fn unparking_waker() -> Waker {
    struct Unpark(thread::Thread);
    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }
    Waker::from(Arc::new(Unpark(thread::current())))
}

/// Returns whether the locks are on this machine. Calls to such a backend are short and need no time limit.
pub(crate) fn is_local(locks: &Locks) -> bool {
    locks.capabilities().local
}

/// Returns the result of `work`, or `None` if it takes longer than `limit`. The work then continues in the background.
/// Also returns `None` if no thread can start.
pub(crate) fn run_with_timeout<T: Send + 'static>(
    limit: Duration,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    try_run_with_timeout(limit, work).ok().flatten()
}

/// Like [`run_with_timeout`], but fails if no thread can start.
fn try_run_with_timeout<T: Send + 'static>(
    limit: Duration,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<Option<T>> {
    let (sender, result) = mpsc::channel();
    let worker = move || {
        // Sending fails if the caller has already timed out.
        let _ = sender.send(work());
    };
    thread::Builder::new().name("pilotman-bounded".into()).spawn(worker)?;
    Ok(result.recv_timeout(limit).ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn close_timeout_is_twice_the_release_time_within_bounds() {
        for (took, limit) in [(1, 10), (9, 18), (40, 80), (240, 100)] {
            assert_eq!(close_timeout_after(Duration::from_millis(took)), Duration::from_millis(limit));
        }
    }

    #[cfg(feature = "redis")]
    #[test]
    fn cleanup_steps_share_one_time_limit() {
        // The backend connects on first use, which never happens here.
        let connection = Connection::from(Locks::connect("redis://127.0.0.1:1").unwrap());
        let (limit, hang) = (Duration::from_secs(60), || thread::sleep(Duration::from_secs(20)));
        assert_eq!(connection.clean_up(limit, hang), None);
        assert_eq!(connection.cleanup_time_left.get(), Duration::ZERO);
    }

    #[cfg(feature = "redis")]
    #[test]
    fn closing_after_a_lack_of_threads_waits_only_for_pending_work() {
        let connection = Connection::from(Locks::connect("redis://127.0.0.1:1").unwrap());
        let (cleanup_time, start) = (Duration::from_secs(60), Instant::now());
        connection.lacked_thread.set(true);
        connection.cleanup_time_left.set(cleanup_time);
        drop(connection);
        assert!(start.elapsed() < cleanup_time / 2);
    }

    #[cfg(feature = "zookeeper")]
    #[test]
    fn quick_release_leaves_zookeeper_the_full_close_timeout() {
        let connection = Connection::from(Locks::connect("zookeeper://127.0.0.1:1").unwrap());
        connection.scale_close_timeout(Duration::from_millis(1));
        assert_eq!(connection.close_timeout.get(), CLOSE_TIMEOUT);
    }

    #[test]
    fn dropping_the_connection_closes_the_locks() {
        let locks = Locks::from(pilotman::Locks::memory());
        let fail = || -> Option<()> {
            let _connection = Connection::from(locks.clone());
            None
        };
        assert_eq!(fail(), None);
        assert_eq!(locks.mutex("a").try_acquire().unwrap_err().kind(), pilotman::ErrorKind::Closed);
    }
}
