//! Merges the acquires and releases of concurrent tasks into one script call, which costs the server far less.
//!
//! Requests for the same lock keep their order, and nothing overtakes a request that can't be merged.

use redis::{Cmd, RedisResult, Value};
use tokio::sync::oneshot;

use super::ScriptCall;
use crate::scripts::BatchScript;

/// The maximum number of requests in one script call. More would block the server for too long.
const MAX_REQUESTS: usize = 64;
/// A request can join only one of this many last entries, so that a long queue needs no long search.
const JOINABLE_ENTRIES: usize = 16;

pub(super) type ReplySender = oneshot::Sender<RedisResult<Value>>;

/// What the server gets as one command.
pub(super) enum BatchPart {
    Command(Cmd, ReplySender),
    Batch(Batch),
}

/// Requests for distinct locks, with the same script and the same shared keys and arguments.
pub(super) struct Batch {
    pub(super) script: &'static BatchScript,
    /// The number of keys and arguments in one request.
    columns: usize,
    /// The keys and arguments that all requests share.
    shared: Columns,
    /// The others, request by request.
    own: Columns,
    /// The checksums of the locks' keys. A collision only makes a batch smaller.
    locks: Vec<u16>,
    /// Each request's number, and its caller.
    pub(super) callers: Vec<(usize, ReplySender)>,
}

/// Some of the keys and arguments of one or more calls, in one buffer.
struct Columns {
    /// Their positions in a call.
    positions: Vec<usize>,
    bytes: Vec<u8>,
    /// Where each word starts in `bytes`, and where the last ends.
    bounds: Vec<usize>,
}

impl Columns {
    fn new(positions: Vec<usize>, expected_calls: usize) -> Self {
        const TYPICAL_WORD_BYTES: usize = 48;
        let words = expected_calls * positions.len();
        let mut bounds = Vec::with_capacity(words + 1);
        bounds.push(0);
        Self { positions, bytes: Vec::with_capacity(words * TYPICAL_WORD_BYTES), bounds }
    }

    fn push(&mut self, call: &ScriptCall<'_>) {
        for position in &self.positions {
            self.bytes.extend_from_slice(call.word(*position));
            self.bounds.push(self.bytes.len());
        }
    }

    /// Returns a request's word at the `nth` of the positions.
    fn word(&self, request: usize, nth: usize) -> &[u8] {
        let index = request * self.positions.len() + nth;
        &self.bytes[self.bounds[index]..self.bounds[index + 1]]
    }
}

/// Adds a request to the last batch that it may join, or to a new one.
pub(super) fn add(queue: &mut Vec<BatchPart>, script: &'static BatchScript, call: &ScriptCall<'_>, reply: ReplySender) {
    let lock = crc16::State::<crc16::XMODEM>::calculate(call.keys[0].as_bytes());
    let mut joinable = queue.iter_mut().rev().take(JOINABLE_ENTRIES).map_while(|entry| match entry {
        BatchPart::Batch(batch) if !batch.locks.contains(&lock) => Some(batch),
        _ => None,
    });
    if let Some(batch) = joinable.find(|batch| batch.accepts(script, call)) {
        return batch.push(lock, call, reply);
    }
    let mut batch = Batch::new(script, call);
    batch.push(lock, call, reply);
    queue.push(BatchPart::Batch(batch));
}

impl Batch {
    /// Creates an empty batch for requests like this one.
    fn new(script: &'static BatchScript, call: &ScriptCall<'_>) -> Self {
        /// The requests in a typical batch.
        const ROOM: usize = 16;
        let columns = call.columns();
        let (shared, own) = (0..columns).partition(|column| script.is_shared(*column));
        let mut shared = Columns::new(shared, 1);
        shared.push(call);
        let locks = Vec::with_capacity(ROOM);
        let callers = Vec::with_capacity(ROOM);
        Self { script, columns, shared, own: Columns::new(own, ROOM), locks, callers }
    }

    fn accepts(&self, script: &BatchScript, call: &ScriptCall<'_>) -> bool {
        let is_same = |(nth, position): (usize, &usize)| call.word(*position) == self.shared.word(0, nth);
        std::ptr::eq(script, self.script)
            && self.locks.len() < MAX_REQUESTS
            && call.columns() == self.columns
            && self.shared.positions.iter().enumerate().all(is_same)
    }

    fn push(&mut self, lock: u16, call: &ScriptCall<'_>, reply: ReplySender) {
        let request = self.locks.len();
        self.own.push(call);
        self.locks.push(lock);
        self.callers.push((request, reply));
    }

    /// Builds a script call with the requests of [`Self::callers`], column by column as `batch.lua` reads them. For one
    /// request, that is also the order of its own script.
    pub(super) fn command(&self, name: &str, script: &str) -> Cmd {
        let values_in = |column| if self.script.is_shared(column) { 1 } else { self.callers.len() };
        let words = self.shared.bounds.len() + self.own.bounds.len();
        let mut cmd = Cmd::with_capacity(words + 3, self.shared.bytes.len() + self.own.bytes.len() + 64);
        cmd.arg(name).arg(script).arg((0..self.script.key_count).map(values_in).sum::<usize>());
        let mut shared_so_far = 0;
        for column in 0..self.columns {
            if self.script.is_shared(column) {
                cmd.arg(self.shared.word(0, shared_so_far));
                shared_so_far += 1;
            } else {
                for (request, _) in &self.callers {
                    cmd.arg(self.own.word(*request, column - shared_so_far));
                }
            }
        }
        cmd
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scripts::{MUTEX_ACQUIRE, MUTEX_RELEASE};

    /// Queues requests such as `+a` (acquire), `*a` (acquire with another lease), `-a` (release) and `?` (other).
    fn queued(requests: &str) -> Vec<BatchPart> {
        let mut queue = Vec::new();
        for text in requests.split_whitespace() {
            let (kind, key) = text.split_at(1);
            let reply = oneshot::channel().0;
            let script = if kind == "-" { MUTEX_RELEASE.get(false) } else { MUTEX_ACQUIRE.get(false) };
            let keys = [key, key, key, "counter", key];
            let arguments = [text, if kind == "*" { "9" } else { "30" }];
            match kind {
                "?" => queue.push(BatchPart::Command(Cmd::new(), reply)),
                _ => add(&mut queue, script.batch.unwrap(), &ScriptCall::new(script, 0, &keys, &arguments), reply),
            }
        }
        queue
    }

    fn grouped(requests: &str) -> String {
        let text = |entry: &BatchPart| match entry {
            BatchPart::Command(..) => "?".to_owned(),
            BatchPart::Batch(batch) => {
                (0..batch.locks.len()).map(|n| String::from_utf8_lossy(batch.own.word(n, 4))).collect()
            }
        };
        queued(requests).iter().map(text).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn only_matching_requests_are_merged() {
        assert_eq!(grouped("+a -b *c +d -e *f"), "+a+d -b-e *c*f");
    }

    #[test]
    fn requests_for_one_lock_keep_their_order() {
        assert_eq!(grouped("-b +a -a +a +c"), "-b +a -a +a+c");
        assert_eq!(grouped("+a +a"), "+a +a");
        assert_eq!(grouped("+a ? ? +d"), "+a ? ? +d");
    }

    #[test]
    fn full_batch_takes_no_more_requests() {
        let requests: Vec<_> = (0..MAX_REQUESTS).map(|nth| format!("+{nth}")).collect();
        assert_eq!(grouped(&(requests.join(" ") + " +a")), requests.concat() + " +a");
    }

    #[test]
    fn shared_words_outlive_a_cancelled_first_request() {
        let Some(BatchPart::Batch(mut batch)) = queued("+a +b +c").pop() else { panic!("expected a batch") };
        for expected in ["hash 9 b c b c b c counter b c +b +c 30", "hash 5 c c c counter c +c 30"] {
            drop(batch.callers.remove(0));
            let expected = redis::cmd("EVALSHA").arg(expected.split(' ').collect::<Vec<_>>()).get_packed_command();
            assert_eq!(batch.command("EVALSHA", "hash").get_packed_command(), expected);
        }
    }
}
