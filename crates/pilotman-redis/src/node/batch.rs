//! Merges the acquires and releases of concurrent tasks into one script call, which costs the server far less.
//!
//! A task on the I/O thread sends whatever has queued up since it last ran. It never waits for more requests or for
//! replies. Requests for the same lock keep their order, and nothing overtakes a request that can't be merged.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::task::Poll;

use futures_util::FutureExt;
use redis::aio::MultiplexedConnection;
use redis::{Arg, Cmd, ErrorKind, RedisError, RedisResult, Value};
use tokio::sync::{mpsc, oneshot};
use tokio::task::unconstrained;

use super::{exchange, lock};
use crate::failure;
use crate::scripts::BatchScript;

/// The maximum number of requests in one script call. More would block the server for too long.
const MAX_REQUESTS: usize = 64;
/// The number of words before the keys of a script call: `EVALSHA`, the hash and the number of keys.
const HEADER_WORDS: usize = 3;

/// The request queue of one connection. Dropping it ends its task.
pub(super) struct Batcher {
    queue: mpsc::UnboundedSender<Request>,
    state: Arc<State>,
}

struct State {
    connection: MultiplexedConnection,
    /// The number of requests that haven't reached the driver (the `redis` crate) yet.
    unsent: AtomicUsize,
    /// Whether merging is off, because the server has refused a batch and would probably refuse the next.
    is_disabled: AtomicBool,
    /// The hashes of the batch scripts that the server has received.
    loaded: Mutex<Vec<&'static str>>,
}

struct Request {
    cmd: Cmd,
    script: Option<&'static BatchScript>,
    reply: oneshot::Sender<RedisResult<Value>>,
}

impl Batcher {
    /// Spawns the task on the current runtime.
    pub(super) fn start(connection: MultiplexedConnection) -> Self {
        let (queue, requests) = mpsc::unbounded_channel();
        let (unsent, is_disabled, loaded) = Default::default();
        let state = Arc::new(State { connection, unsent, is_disabled, loaded });
        tokio::spawn(state.clone().run(requests));
        Self { queue, state }
    }

    /// Returns whether all requests have reached the driver, so that a new one can bypass the queue without overtaking
    /// any.
    pub(super) fn is_empty(&self) -> bool {
        self.state.unsent.load(Ordering::Acquire) == 0
    }

    /// Queues a command. If `script` is set, the command can be merged with others. If the server refuses such a batch,
    /// the caller must send the command again; see [`is_refusal`].
    pub(super) fn send(
        &self,
        cmd: Cmd,
        script: Option<&'static BatchScript>,
    ) -> impl Future<Output = RedisResult<Value>> + use<> {
        let (reply, receiver) = oneshot::channel();
        let script = script.filter(|_| !self.state.is_disabled.load(Ordering::Relaxed));
        self.state.unsent.fetch_add(1, Ordering::AcqRel);
        // If the task has ended, the receiver reports it.
        let _ = self.queue.send(Request { cmd, script, reply });
        receiver.map(|reply| reply.unwrap_or_else(|_| Err(std::io::Error::from(std::io::ErrorKind::BrokenPipe).into())))
    }
}

impl State {
    async fn run(self: Arc<Self>, mut queue: mpsc::UnboundedReceiver<Request>) {
        let (mut requests, mut in_flight) = (Vec::new(), VecDeque::new());
        poll_fn(|cx| {
            while let Poll::Ready(count) = queue.poll_recv_many(cx, &mut requests, MAX_REQUESTS) {
                if count == 0 {
                    return Poll::Ready(());
                }
                for batch in group(requests.drain(..).filter(|request| !request.reply.is_closed())) {
                    // The first poll puts the command in the driver's queue.
                    let mut call = Box::pin(unconstrained(self.call(batch)));
                    if call.poll_unpin(cx).is_pending() {
                        in_flight.push_back(call);
                    }
                }
                self.unsent.fetch_sub(count, Ordering::AcqRel);
            }
            while in_flight.front_mut().is_some_and(|call| call.poll_unpin(cx).is_ready()) {
                in_flight.pop_front();
            }
            Poll::Pending
        })
        .await;
    }

    /// Sends a batch and distributes the replies.
    async fn call(&self, batch: Vec<Request>) {
        let replies = match batch[0].script {
            Some(script) if batch.len() > 1 => {
                let reply = self.connection.clone().send_packed_command(&self.merge(script, &batch)).await;
                self.split(reply, batch.len())
            }
            _ => vec![exchange(&self.connection, &batch[0].cmd).await],
        };
        for (request, reply) in batch.into_iter().zip(replies) {
            // The caller may have been cancelled. The engine then undoes its request.
            let _ = request.reply.send(reply);
        }
    }

    /// Builds the script call, in the format of `batch.lua`.
    fn merge(&self, script: &'static BatchScript, batch: &[Request]) -> Cmd {
        let mut rows: Vec<_> = batch.iter().map(Request::words).collect();
        let columns = rows[0].len();
        let values_in = |column| if script.is_shared(column) { 1 } else { batch.len() };
        let mut cmd = Cmd::with_capacity(columns * batch.len(), 256 * batch.len());
        let mut loaded = lock(&self.loaded);
        if loaded.contains(&script.script.hash.as_str()) {
            cmd.arg("EVALSHA").arg(&script.script.hash);
        } else {
            loaded.push(&script.script.hash);
            cmd.arg("EVAL").arg(&script.script.body);
        }
        cmd.arg((0..script.key_count).map(values_in).sum::<usize>());
        for column in 0..columns {
            for (nth, row) in rows.iter_mut().enumerate() {
                cmd.arg(row.next().filter(|_| nth < values_in(column)));
            }
        }
        cmd.arg(batch.len());
        cmd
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
            Some("NOSCRIPT") => lock(&self.loaded).clear(),
            // The script didn't run. Send the requests separately, so that one forbidden key doesn't fail them all.
            Some("NOPERM" | "CROSSSLOT" | "NOCOMMAND") => {
                tracing::debug!(%error, "the server refused a batch; sending requests separately");
                self.is_disabled.store(true, Ordering::Relaxed);
                return refusal();
            }
            _ => {}
        }
        error
    }
}

impl Request {
    /// Returns the keys and arguments of a script call. The first is the lock's key.
    fn words(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        self.cmd.args_iter().skip(HEADER_WORDS).map(|word| if let Arg::Simple(bytes) = word { bytes } else { &[] })
    }

    fn can_merge_with(&self, other: &Self) -> bool {
        let (Some(script), Some(other_script)) = (self.script, other.script) else { return false };
        let mut columns = self.words().zip(other.words()).enumerate();
        std::ptr::eq(script, other_script)
            && self.words().len() == other.words().len()
            && columns.all(|(column, (ours, theirs))| !script.is_shared(column) || ours == theirs)
    }
}

/// Returns whether a request wasn't run, because the server refused its batch.
pub(super) fn is_refusal(error: &RedisError) -> bool {
    *error == refusal()
}

fn refusal() -> RedisError {
    (ErrorKind::Client, "the server refused a batch").into()
}

/// Groups requests into batches, in the order in which to send them.
fn group(requests: impl Iterator<Item = Request>) -> Vec<Vec<Request>> {
    let mut batches: Vec<Vec<Request>> = Vec::new();
    // For each request so far: the checksum of its key, and the index of its batch. A collision only makes a batch
    // smaller.
    let mut placed = Vec::with_capacity(MAX_REQUESTS);
    let mut first_joinable_batch = 0;
    for request in requests {
        let key = request.words().next().map(crc16::State::<crc16::XMODEM>::calculate);
        let after_same_lock = placed.iter().rfind(|(other, _)| *other == key).map_or(0, |(_, index)| index + 1);
        let mut candidates = first_joinable_batch.max(after_same_lock)..batches.len();
        let index = candidates.find(|index| batches[*index][0].can_merge_with(&request)).unwrap_or_else(|| {
            batches.push(Vec::new());
            batches.len() - 1
        });
        if request.script.is_none() {
            first_joinable_batch = batches.len();
        }
        placed.push((key, index));
        batches[index].push(request);
    }
    batches
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scripts::{MUTEX_ACQUIRE, MUTEX_RELEASE};

    /// Groups requests such as `+a` (acquire), `*a` (acquire with another lease), `-a` (release) and `?a` (other).
    fn grouped(requests: &str) -> String {
        let requests = requests.split(' ').map(|text| {
            let (kind, key) = text.split_at(1);
            let script = if kind == "-" { &MUTEX_RELEASE } else { &MUTEX_ACQUIRE };
            let mut cmd = redis::cmd("EVALSHA");
            cmd.arg(&["hash", "5", key, key, key, "counter", key, text]).arg(kind == "*");
            Request { cmd, script: script.batch.filter(|_| kind != "?"), reply: oneshot::channel().0 }
        });
        let text = |request: &Request| String::from_utf8(request.words().nth(5).unwrap().to_vec()).unwrap();
        group(requests).iter().map(|batch| batch.iter().map(text).collect()).collect::<Vec<String>>().join(" ")
    }

    #[test]
    fn only_matching_requests_are_merged() {
        assert_eq!(grouped("+a -b *c +d -e *f"), "+a+d -b-e *c*f");
    }

    #[test]
    fn requests_for_one_lock_keep_their_order() {
        assert_eq!(grouped("-b +a -a +a +c"), "-b +a+c -a +a");
        assert_eq!(grouped("+a +a"), "+a +a");
        assert_eq!(grouped("+a ?b ?c +d"), "+a ?b ?c +d");
    }
}
