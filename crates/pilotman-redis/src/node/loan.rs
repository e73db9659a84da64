//! Lends a connection to the runtime of a task that uses it heavily, which saves two thread switches per request.
//!
//! One future reads and writes the connection, and the I/O thread normally polls it. During a loan, a task on the
//! caller's runtime polls it instead, and the [socket](super::socket) moves to that runtime. Requests keep their order,
//! because they still pass through one queue and one socket.
//!
//! A connection that several tasks use concurrently is not lent: the I/O thread batches their requests, which is
//! faster.
//!
//! No hold depends on the borrower. The I/O thread ends the loan without the borrower's help:
//!
//! - at once, when a request comes from anywhere else, such as a renewal;
//! - after a [`CHECK_INTERVAL`] without a poll, because the borrower is idle, blocked, starved or gone.

use std::future::{Future, poll_fn};
use std::sync::{Arc, Mutex, Weak};
use std::task::Poll;
use std::time::{Duration, Instant};

use pilotman_core::backend::BoxFuture;
use tokio::runtime::{Handle, Id, RuntimeFlavor};
use tokio::sync::watch;
use tokio::task;

use super::lock;

/// A loan starts after this many consecutive requests from one task, if they average at least one per
/// [`CHECK_INTERVAL`].
const MIN_STREAK: u32 = 8;
/// How often the I/O thread checks that the borrower polls the connection.
const CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// How long to wait before lending again if a loan ended within one [`CHECK_INTERVAL`]. Such loans cost more than they
/// save.
const SHORT_LOAN_PAUSE: Duration = Duration::from_millis(50);

/// Decides which runtime drives a connection.
pub(super) struct Lender {
    /// The runtime that drives the connection between loans.
    owner: Id,
    streak: Mutex<Streak>,
    borrower: watch::Sender<Option<Handle>>,
}

/// The latest requests, which all came from one task.
struct Streak {
    /// `None` if the requests came from callers that can't borrow the connection.
    task: Option<task::Id>,
    requests: u32,
    since: Instant,
}

struct Connection {
    /// The future that does the I/O, or `None` once it has completed or panicked.
    future: Option<BoxFuture<'static, ()>>,
    /// Increases with each change of runtime. A task from an earlier epoch must not poll, or it would steal the
    /// wake-ups.
    epoch: u64,
    was_polled: bool,
}

impl Lender {
    /// Spawns the connection's future on the current runtime, which becomes its owner.
    pub(super) fn start(future: impl Future<Output = ()> + Send + 'static) -> Self {
        let borrower = watch::Sender::new(None);
        let connection = Connection { future: Some(Box::pin(future)), epoch: 0, was_polled: false };
        tokio::spawn(run_owner(Arc::new(Mutex::new(connection)), borrower.clone()));
        let streak = Streak { task: None, requests: 0, since: Instant::now() };
        Self { owner: Handle::current().id(), streak: Mutex::new(streak), borrower }
    }

    pub(super) fn is_lent(&self) -> bool {
        self.borrower.borrow().is_some()
    }

    /// Counts a request of the current task. This can begin or end a loan.
    pub(super) fn count_request(&self) {
        // Only a task on another multi-thread runtime can borrow. A caller in `block_on` needs a thread switch in any
        // case. A current-thread runtime often has no I/O driver, and stops between two calls of `block_on`.
        let caller = task::try_id()
            .and_then(|_| Handle::try_current().ok())
            .filter(|caller| caller.runtime_flavor() == RuntimeFlavor::MultiThread && caller.id() != self.owner);
        let task = caller.as_ref().and(task::try_id());
        let mut streak = lock(&self.streak);
        streak.requests += 1;
        if streak.task != task {
            self.borrower.send_if_modified(|borrower| borrower.take().is_some());
        } else if streak.requests < MIN_STREAK {
            return;
        } else if caller.is_some()
            && self.borrower.borrow().is_none()
            && streak.since.elapsed() < MIN_STREAK * CHECK_INTERVAL
        {
            self.borrower.send_replace(caller);
        }
        *streak = Streak { task, requests: 0, since: Instant::now() };
    }
}

/// The task on the runtime that owns the connection. It drives the connection between loans.
async fn run_owner(connection: Arc<Mutex<Connection>>, borrower: watch::Sender<Option<Handle>>) {
    let mut changes = borrower.subscribe();
    let mut needs_pause = false;
    loop {
        let next_borrower = async {
            if needs_pause {
                tokio::time::sleep(SHORT_LOAN_PAUSE).await;
            }
            borrower.send_replace(None);
            changes.wait_for(|next| next.as_ref().is_some_and(has_io_driver)).await.ok()?.clone()
        };
        let runtime = tokio::select! {
            biased;
            () = take_over(&connection) => return,
            Some(runtime) = next_borrower => runtime,
        };
        let task = runtime.spawn(take_over(&connection));
        needs_pause = true;
        while tokio::time::timeout(CHECK_INTERVAL, changes.changed()).await.is_err()
            && std::mem::take(&mut lock(&connection).was_polled)
        {
            needs_pause = false;
        }
        task.abort();
    }
}

/// Returns a future that becomes the connection's sole driver. It completes when the connection closes or is taken over
/// again.
fn take_over(connection: &Arc<Mutex<Connection>>) -> impl Future<Output = ()> + Send + use<> {
    let epoch = {
        let mut connection = lock(connection);
        connection.was_polled = false;
        connection.epoch += 1;
        connection.epoch
    };
    // Use a weak reference, so that a blocked borrower doesn't keep the socket open.
    let connection: Weak<_> = Arc::downgrade(connection);
    poll_fn(move |cx| {
        let Some(connection) = connection.upgrade() else { return Poll::Ready(()) };
        let mut connection = lock(&connection);
        let is_current = connection.epoch == epoch;
        let Some(mut future) = connection.future.take_if(|_| is_current) else { return Poll::Ready(()) };
        connection.was_polled = true;
        let poll = future.as_mut().poll(cx);
        connection.future = poll.is_pending().then_some(future);
        poll
    })
}

/// Returns whether a runtime has an I/O driver. Tokio reveals a missing driver only by panicking, so runtimes without
/// one are remembered.
#[cfg(all(unix, panic = "unwind"))]
fn has_io_driver(runtime: &Handle) -> bool {
    static RUNTIMES_WITHOUT_IO: Mutex<Vec<Id>> = Mutex::new(Vec::new());
    let mut runtimes_without_io = lock(&RUNTIMES_WITHOUT_IO);
    if runtimes_without_io.contains(&runtime.id()) {
        return false;
    }
    let _entered = runtime.enter();
    std::panic::catch_unwind(|| tokio::net::UnixDatagram::unbound().is_ok()).unwrap_or_else(|_| {
        runtimes_without_io.push(runtime.id());
        false
    })
}

#[cfg(not(all(unix, panic = "unwind")))]
fn has_io_driver(_: &Handle) -> bool {
    false
}
