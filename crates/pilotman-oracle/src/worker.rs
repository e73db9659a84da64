//! Runs each session on its own thread, so that blocking driver calls don't stall the engine.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use pilotman_core::backend::BackendError;
use pilotman_core::unstable::logs;
use pilotman_core::{Error, Result};
use tokio::sync::oneshot;

use crate::driver::{Call, Connection, Driver, Failure, Value};

/// A call on the connection. Returns whether the connection is still usable.
type ConnectionCall = Box<dyn FnOnce(&mut dyn Connection) -> bool + Send>;

/// The thread that runs a session's blocking calls. When the `Worker` is dropped, the connection closes once its
/// current call ends.
pub(crate) struct Worker {
    jobs: mpsc::Sender<ConnectionCall>,
    /// Whether to end the connection with [`Connection::abort`], because the state of the session is unknown.
    is_abandoned: Arc<AtomicBool>,
    /// Resolves when the thread has ended the session.
    ended: Option<oneshot::Receiver<()>>,
    /// The `SERIAL#` of the session, if the driver knows it.
    pub(crate) serial: Option<u64>,
}

impl Worker {
    /// Opens a connection on a new thread, and closes it again if the caller has given up. Keeps `thread_permit` until
    /// the thread ends, and `login_permit` until the connection is open or has failed.
    pub(crate) async fn open<T: Send + 'static, U: Send + 'static>(
        driver: Arc<dyn Driver>,
        limit: Duration,
        (thread_permit, login_permit): (T, U),
    ) -> Result<Self, Failure> {
        let (reply, answer) = oneshot::channel();
        let builder = std::thread::Builder::new().name("pilotman-oracle".to_owned());
        let spawned = builder.spawn(move || {
            let connected = catch_panic(|| driver.connect(limit));
            drop(login_permit);
            match connected {
                Ok(connection) => serve(connection, reply),
                // The caller may have given up.
                Err(failure) => drop(reply.send(Err(failure))),
            }
            drop(thread_permit);
        });
        if let Err(error) = spawned {
            return Err(Failure::session_lost(format!("can't start a thread for a session: {error}")));
        }
        answer.await.unwrap_or_else(|_| Err(Failure::session_lost("the session's thread has ended")))
    }

    async fn submit<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut dyn Connection) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Failure> {
        let (reply, answer) = oneshot::channel();
        let job: ConnectionCall = Box::new(move |connection| {
            let answer = catch_panic(|| work(connection));
            let is_usable = !matches!(&answer, Err(failure) if !failure.is_session_usable());
            // Sending fails only if the caller has given up, in which case the caller abandons the session.
            let _ = reply.send(answer);
            is_usable
        });
        let thread_ended = || Failure::session_lost("the session's thread has ended");
        self.jobs.send(job).map_err(|_| thread_ended())?;
        answer.await.unwrap_or_else(|_| Err(thread_ended()))
    }

    /// Runs a PL/SQL block, and returns its output values.
    pub(crate) async fn run(&self, call: Call, limit: Duration) -> Result<Vec<Value>, Failure> {
        self.submit(move |connection| connection.run(&call, limit)).await
    }

    /// Runs a query, and returns its rows.
    pub(crate) async fn query(&self, call: Call, limit: Duration) -> Result<Vec<Vec<Value>>, Failure> {
        self.submit(move |connection| connection.query(&call, limit)).await
    }

    pub(crate) async fn ping(&self, limit: Duration) -> Result<(), Failure> {
        self.submit(move |connection| connection.ping(limit)).await
    }

    /// Logs off, and waits for the end of the thread.
    pub(crate) async fn close(mut self) {
        let ended = self.ended.take();
        self.is_abandoned.store(false, Ordering::Release);
        // The thread ends when the sender is dropped, so replace the sender with a dummy.
        let (jobs, _) = mpsc::channel();
        self.jobs = jobs;
        if let Some(ended) = ended {
            // An error also means that the thread has ended.
            let _ = ended.await;
        }
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        // `ended` is still set only if `close` wasn't called, which means that the session is abandoned.
        if self.ended.is_some() {
            self.is_abandoned.store(true, Ordering::Release);
        }
    }
}

/// Runs jobs until the worker is dropped or a job makes the connection unusable.
fn serve(mut connection: Box<dyn Connection>, reply: oneshot::Sender<Result<Worker, Failure>>) {
    let (jobs, pending_jobs) = mpsc::channel::<ConnectionCall>();
    let (end, ended) = oneshot::channel();
    let is_abandoned = Arc::new(AtomicBool::new(false));
    let worker = Worker { jobs, is_abandoned: is_abandoned.clone(), ended: Some(ended), serial: connection.serial() };
    if let Err(unwanted) = reply.send(Ok(worker)) {
        drop(unwanted);
        return finish(connection, false);
    }
    let mut is_usable = true;
    while is_usable && let Ok(job) = pending_jobs.recv() {
        is_usable = job(&mut *connection);
    }
    // Dropping the remaining jobs reports an error to their callers.
    drop(pending_jobs);
    finish(connection, !is_usable || is_abandoned.load(Ordering::Acquire));
    // The receiver may be gone.
    let _ = end.send(());
}

/// Closes the connection, or aborts it if `abort` is set. A failure is only logged.
fn finish(connection: Box<dyn Connection>, abort: bool) {
    let done = catch_panic(|| {
        if abort {
            connection.abort();
        } else {
            connection.close();
        }
        Ok(())
    });
    if let Err(failure) = done {
        logs::debug!(error = %failure, "can't end a session cleanly");
    }
}

/// Turns a driver panic into an error, so that the thread survives it.
pub(crate) fn catch_panic<T>(work: impl FnOnce() -> Result<T, Failure>) -> Result<T, Failure> {
    catch_unwind(AssertUnwindSafe(work))
        .unwrap_or_else(|_| Err(Failure::session_lost("the driver doesn't understand the database's response")))
}

/// Returns the error for a connection attempt that timed out waiting for a login slot.
pub(crate) fn login_backlog_error(limit: Duration) -> Error {
    Error::unsent(format!("too many earlier logins or calls are still hanging after {limit:?}"))
        .with_advice("check that the database responds")
}
