//! Sends the [batches](super::batch) of one connection, from a task on the I/O thread.
//!
//! A request to an idle server goes out at once. While the server runs a batch, callers build the next one. That goes
//! out when a reply arrives or a caller's thread runs out of tasks, whichever comes first. So a distant server adds no
//! wait, and a caller that blocks its thread delays only its own request, until the next reply.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::FutureExt;
use futures_util::task::AtomicWaker;
use pilotman_core::unstable::{lock, logs};
use redis::aio::MultiplexedConnection;
use redis::{Cmd, ErrorKind, RedisError, RedisResult, Value};
use tokio::sync::oneshot;
use tokio::task::{AbortHandle, unconstrained, yield_now};

use super::batch::{self, Batch, BatchPart};
use super::{ScriptCall, exchange};
use crate::failure;
use crate::scripts::BatchScript;

/// The request queue of one connection. Dropping it ends its task.
pub(super) struct Batcher {
    shared: Arc<Shared>,
    /// Wakes the task, unless it has sent everything.
    flush: Waker,
    task: AbortHandle,
}

#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    /// Whether a request hasn't reached the driver (the `redis` crate) yet. It changes under the queue's mutex.
    has_unsent: AtomicBool,
    /// Whether merging is off, because the server has refused a batch and would probably refuse the next.
    is_disabled: AtomicBool,
    task: AtomicWaker,
}

#[derive(Default)]
struct Queue {
    entries: Vec<BatchPart>,
    /// Whether a reply will wake the task.
    awaits_reply: bool,
    is_closed: bool,
}

impl Wake for Shared {
    fn wake(self: Arc<Self>) {
        if self.has_unsent.load(Ordering::Acquire) {
            self.task.wake();
        }
    }
}

impl Batcher {
    /// Spawns the task on the current runtime.
    pub(super) fn start(connection: MultiplexedConnection) -> Self {
        let shared = Arc::<Shared>::default();
        let task = tokio::spawn(SendTask { connection, shared: shared.clone(), loaded: Mutex::default() }.run());
        Self { flush: shared.clone().into(), shared, task: task.abort_handle() }
    }

    /// Returns whether all requests have reached the driver, so that a new one can bypass the queue without overtaking
    /// any.
    pub(super) fn is_empty(&self) -> bool {
        !self.shared.has_unsent.load(Ordering::Acquire)
    }

    pub(super) fn can_merge(&self) -> bool {
        !self.shared.is_disabled.load(Ordering::Relaxed)
    }

    /// Queues a command that can't be merged.
    pub(super) fn send(&self, cmd: Cmd) -> impl Future<Output = RedisResult<Value>> + use<> {
        let (reply, receiver) = oneshot::channel();
        self.enqueue(|entries| entries.push(BatchPart::Command(cmd, reply)));
        self.shared.task.wake();
        receiver.map(or_broken)
    }

    /// Adds a call to a batch. If the server refuses the batch, the caller must send the call again; see
    /// [`is_refusal`].
    pub(super) fn merge(
        &self,
        script: &'static BatchScript,
        call: &ScriptCall<'_>,
    ) -> impl Future<Output = RedisResult<Value>> + use<> {
        let (reply, receiver) = oneshot::channel();
        if self.enqueue(|entries| batch::add(entries, script, call, reply)) {
            // Tokio calls the waker after this thread's other ready tasks, or at once outside a runtime.
            let _ = pin!(yield_now()).poll(&mut Context::from_waker(&self.flush));
        } else {
            self.shared.task.wake();
        }
        receiver.map(or_broken)
    }

    /// Runs `add`, unless the task has ended. Returns whether a reply will wake the task.
    fn enqueue(&self, add: impl FnOnce(&mut Vec<BatchPart>)) -> bool {
        let mut queue = lock(&self.shared.queue);
        if !queue.is_closed {
            add(&mut queue.entries);
            self.shared.has_unsent.store(true, Ordering::Release);
        }
        queue.awaits_reply
    }
}

impl Drop for Batcher {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn or_broken(reply: Result<RedisResult<Value>, oneshot::error::RecvError>) -> RedisResult<Value> {
    reply.unwrap_or_else(|_| Err(std::io::Error::from(std::io::ErrorKind::BrokenPipe).into()))
}

/// Passes the queue's entries to the driver. Dropping it fails all unanswered and later requests.
struct SendTask {
    connection: MultiplexedConnection,
    shared: Arc<Shared>,
    /// The hashes of the batch scripts that the server has received.
    loaded: Mutex<Vec<&'static str>>,
}

impl Drop for SendTask {
    fn drop(&mut self) {
        let unsent = std::mem::replace(&mut *lock(&self.shared.queue), Queue { is_closed: true, ..Queue::default() });
        // This wakes the callers, so it must not happen under the mutex.
        drop(unsent);
    }
}

impl SendTask {
    async fn run(self) {
        let mut entries = Vec::new();
        let mut in_flight = VecDeque::new();
        poll_fn(|cx| {
            self.shared.task.register(cx.waker());
            std::mem::swap(&mut entries, &mut lock(&self.shared.queue).entries);
            for entry in entries.drain(..) {
                // The first poll puts the command in the driver's queue.
                let mut call = Box::pin(unconstrained(self.send(entry)));
                if call.poll_unpin(cx).is_pending() {
                    in_flight.push_back(call);
                }
            }
            while in_flight.front_mut().is_some_and(|call| call.poll_unpin(cx).is_ready()) {
                in_flight.pop_front();
            }
            let mut queue = lock(&self.shared.queue);
            queue.awaits_reply = !in_flight.is_empty();
            self.shared.has_unsent.store(!queue.entries.is_empty(), Ordering::Release);
            // The callers that came during this poll may have counted on the replies that it has just read.
            if !queue.awaits_reply && !queue.entries.is_empty() {
                cx.waker().wake_by_ref();
            }
            Poll::<()>::Pending
        })
        .await;
    }

    /// Sends the requests whose callers still wait, and distributes the replies. If a caller is cancelled later, the
    /// engine undoes its request.
    async fn send(&self, entry: BatchPart) {
        let (cmd, caller) = match entry {
            BatchPart::Command(cmd, caller) => (cmd, caller),
            BatchPart::Batch(mut batch) => {
                batch.callers.retain(|(_, caller)| !caller.is_closed());
                match batch.callers.len() {
                    0 => return,
                    1 => (batch.command("EVALSHA", &batch.script.single_hash), batch.callers.remove(0).1),
                    _ => return self.send_batch(batch).await,
                }
            }
        };
        if !caller.is_closed() {
            let _ = caller.send(exchange(&self.connection, &cmd).await);
        }
    }

    async fn send_batch(&self, batch: Batch) {
        let script = &batch.script.script;
        let count = batch.callers.len();
        let mut cmd = if lock(&self.loaded).contains(&script.hash.as_str()) {
            batch.command("EVALSHA", &script.hash)
        } else {
            lock(&self.loaded).push(&script.hash);
            batch.command("EVAL", &script.body)
        };
        let reply = self.connection.clone().send_packed_command(cmd.arg(count)).await;
        for ((_, caller), reply) in batch.callers.into_iter().zip(self.split(reply, count)) {
            let _ = caller.send(reply);
        }
    }

    /// Returns the reply to each request of a batch.
    fn split(&self, reply: RedisResult<Value>, count: usize) -> Vec<RedisResult<Value>> {
        match reply {
            Ok(Value::Array(replies)) if replies.len() == count => {
                replies.into_iter().map(Value::extract_error).collect()
            }
            Ok(Value::Array(_)) => {
                vec![Err((ErrorKind::UnexpectedReturnType, "wrong number of replies to a batch").into()); count]
            }
            reply => vec![reply.and_then(Value::extract_error).map_err(|error| self.on_error(error)); count],
        }
    }

    /// Handles the failure of a whole batch, and returns the error for its callers.
    fn on_error(&self, error: RedisError) -> RedisError {
        match failure::code(&error) {
            // The server may still have the script for single requests, and the user may lack `EVAL`.
            Some("NOSCRIPT") => lock(&self.loaded).clear(),
            // The script didn't run. Send the requests separately, so that one forbidden key doesn't fail them all.
            Some("NOPERM" | "CROSSSLOT" | "NOCOMMAND") => {
                logs::debug!(%error, "the server refused a batch; sending requests separately");
                self.shared.is_disabled.store(true, Ordering::Relaxed);
            }
            _ => return error,
        }
        refusal()
    }
}

/// Returns whether a request wasn't run, because the server refused its batch.
pub(super) fn is_refusal(error: &RedisError) -> bool {
    *error == refusal()
}

fn refusal() -> RedisError {
    (ErrorKind::Client, "the server refused a batch").into()
}
