//! Sends the requests of several changes as one. The [line](crate::line) decides who gets a seat in such a *batch*.
//!
//! A batch has its slot before its members decide what to write. Each then hands in its part or leaves, without waiting
//! for anything; see [`Seat`]. So no lease counts while its write stands in line.
//!
//! The request runs for as long as any member waits for it. If it fails, each member gets the error. Reads and attempts
//! then get [another try](crate::retries), and other changes go on as after the failure of a request of their own.

use std::fmt;
use std::marker::PhantomData;
use std::sync::{Arc, Mutex};

use futures_util::FutureExt;
use futures_util::future::Shared;
use pilotman_core::backend::{BackendError, BoxFuture, Budget, Effect};
use pilotman_core::{Error, ErrorKind, Result};
use tokio::sync::oneshot;

use crate::line::{RowWait, Slot};
use crate::requests::Requests;
use crate::{Put, PutOutcome, Snapshot, Store, locked};

/// A longer text goes alone, which bounds the size of a batch.
pub(crate) const MAX_BODY: usize = 8000;

/// The requests of a [`Store`] that cover several keys. By default, there are none.
#[non_exhaustive]
pub struct Batches<'a, V> {
    /// Reads.
    pub reads: Option<&'a dyn BatchReads<V>>,
    /// Writes. They need `reads` too.
    pub writes: Option<&'a dyn BatchWrites<V>>,
    /// Deletes, for pruning.
    pub deletes: Option<&'a dyn BatchDeletes<V>>,
}

impl<V> Default for Batches<'_, V> {
    fn default() -> Self {
        Self { reads: None, writes: None, deletes: None }
    }
}

impl<V> fmt::Debug for Batches<'_, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Batches").finish_non_exhaustive()
    }
}

/// A database that can delete the rows of several keys in one statement.
pub trait BatchDeletes<V>: Sync {
    /// Like [`Store::delete`], for keys of one page. Returns whether each was deleted, in their order.
    fn delete_batch<'a>(&'a self, keys: &'a [(String, V)]) -> BoxFuture<'a, Result<Vec<bool>>>;
}

/// A database that can read the rows of several keys in one statement.
pub trait BatchReads<V>: Sync {
    /// Reads the keys. Returns one result for each, in their order. A key can appear twice.
    fn get_batch<'a>(&'a self, keys: &'a [String]) -> BoxFuture<'a, Result<Vec<Result<Snapshot<V>>>>>;
}

/// A database that can write the rows of several keys in one statement. It must have [`BatchReads`] too.
pub trait BatchWrites<V>: Sync {
    /// Returns whether a batch commits without a further request. Otherwise one connection that falls silent keeps all
    /// its rows locked, and no other connection can renew their holds. So renewals then go alone.
    fn commits_by_itself(&self) -> bool;

    /// Makes the writes in one transaction. Returns one outcome for each, in their order. Either all are inserts, which
    /// may wait for a row, or all are updates, which must not. A key can appear twice.
    fn put_batch<'a>(
        &'a self,
        puts: &'a [BatchPut<V>],
        row_wait: Option<RowWait>,
    ) -> BoxFuture<'a, Result<Vec<BatchOutcome<V>>>>;

    /// Like [`Store::put`], which may wait for its row.
    fn put_alone<'a>(
        &'a self,
        key: &'a str,
        put: Put<'a, V>,
        row_wait: RowWait,
    ) -> BoxFuture<'a, Result<PutOutcome<V>>>;
}

/// One write of a batch.
#[derive(Debug)]
pub struct BatchPut<V> {
    /// The key.
    pub key: String,
    /// The new text.
    pub body: String,
    /// The version that the key must have, or `None` for an insert.
    pub expected: Option<V>,
}

impl<V: Clone> BatchPut<V> {
    pub(crate) fn new(key: &str, put: &Put<'_, V>) -> Self {
        Self { key: key.to_owned(), body: put.body.to_owned(), expected: put.expected.cloned() }
    }
}

/// What has become of one write of a batch.
#[derive(Debug, Clone)]
pub enum BatchOutcome<V> {
    /// The same as for a write by itself.
    Answered(PutOutcome<V>),
    /// The row still has the expected version, but another session has locked it.
    Locked,
    /// Nothing was written, and the write has to go alone: the store has refused one of several, and doesn't say which.
    Unsent,
}

/// A request of one member, and where its answer goes.
type Part<Request, Answer> = (Request, oneshot::Sender<Result<Answer>>);

/// A batch has either gets or puts.
struct Parts<V> {
    gets: Vec<Part<String, Snapshot<V>>>,
    puts: Vec<Part<BatchPut<V>, BatchOutcome<V>>>,
    /// The budgets of the members that have handed in a part.
    budgets: Vec<Budget>,
}

impl<V> Default for Parts<V> {
    fn default() -> Self {
        Self { gets: Vec::new(), puts: Vec::new(), budgets: Vec::new() }
    }
}

/// Collects the parts, and passes them on once the last seat has been used or dropped.
struct Gathering<V> {
    parts: Mutex<Parts<V>>,
    complete: Option<oneshot::Sender<Parts<V>>>,
}

impl<V> Drop for Gathering<V> {
    fn drop(&mut self) {
        if let Some(complete) = self.complete.take() {
            // The batch is gone if all its members are.
            let _ = complete.send(std::mem::take(&mut *locked(&self.parts)));
        }
    }
}

/// A [`Seat`] on its way to a caller in line.
#[derive(Clone)]
pub(crate) struct Invitation<V> {
    gathering: Arc<Gathering<V>>,
    batch: Shared<BoxFuture<'static, ()>>,
}

impl<V: Clone + Send + Sync + 'static> Invitation<V> {
    /// Opens a batch on a slot.
    pub(crate) fn open<S: Store<Version = V>>(requests: Arc<Requests<S>>, slot: Slot) -> Self {
        let (complete, parts) = oneshot::channel();
        let batch = async move {
            let Ok(mut parts): Result<Parts<V>, _> = parts.await else { return };
            // A busy pool may have taken back the slot's connection by now. All members then wait for the next one.
            let budget = Budget::shared_by(std::mem::take(&mut parts.budgets));
            budget.scope(send(&requests, slot, parts)).await;
        };
        let gathering = Arc::new(Gathering { parts: Mutex::default(), complete: Some(complete) });
        Self { gathering, batch: batch.boxed().shared() }
    }

    pub(crate) fn accept(self) -> Seat<V> {
        Seat { invitation: self, _is_not_send: PhantomData }
    }
}

/// The right to add one part to a batch.
///
/// The whole batch waits until each seat is used or dropped, so none may be kept across an `await`. The compiler checks
/// that: a seat isn't `Send`, and every future of a backend has to be.
pub(crate) struct Seat<V> {
    invitation: Invitation<V>,
    _is_not_send: PhantomData<*const ()>,
}

impl<V> Seat<V> {
    pub(crate) fn get(self, key: &str) -> Booking<Snapshot<V>> {
        self.hand_in(|parts, reply| parts.gets.push((key.to_owned(), reply)))
    }

    pub(crate) fn put(self, put: BatchPut<V>) -> Booking<BatchOutcome<V>> {
        self.hand_in(|parts, reply| parts.puts.push((put, reply)))
    }

    fn hand_in<T>(self, add: impl FnOnce(&mut Parts<V>, oneshot::Sender<Result<T>>)) -> Booking<T> {
        let Invitation { gathering, batch } = self.invitation;
        let (reply, answer) = oneshot::channel();
        let mut parts = locked(&gathering.parts);
        add(&mut parts, reply);
        parts.budgets.push(Budget::current());
        Booking { batch, answer }
    }
}

/// A part that has been handed in. If this is dropped before the batch leaves, the part is left out.
pub(crate) struct Booking<T> {
    batch: Shared<BoxFuture<'static, ()>>,
    answer: oneshot::Receiver<Result<T>>,
}

impl<T: Send> Booking<T> {
    pub(crate) async fn answer(mut self) -> Result<T> {
        self.batch.await;
        self.answer.try_recv().unwrap_or_else(|_| Err(missing_answer()))
    }
}

pub(crate) fn missing_answer() -> Error {
    Error::new(ErrorKind::Internal, "the store left out an answer of a batch").with_effect(Effect::Unknown)
}

async fn send<S: Store>(requests: &Requests<S>, mut slot: Slot, parts: Parts<S::Version>) {
    let (keys, get_replies) = still_wanted(parts.gets);
    let (puts, put_replies) = still_wanted(parts.puts);
    let is_answered = if !keys.is_empty() {
        let store = requests.store.batches().reads.expect("only a store that can batch reads has seats");
        reply(get_replies, store.get_batch(&keys).await)
    } else if !puts.is_empty() {
        let store = requests.store.batches().writes.expect("only a store that can batch writes has seats for them");
        let outcomes = store.put_batch(&puts, slot.row_wait.take()).await;
        reply(put_replies, outcomes.map(|outcomes| outcomes.into_iter().map(Ok).collect()))
    } else {
        false
    };
    slot.permit.record(is_answered.then(|| requests.now()));
}

/// Leaves out the parts whose callers have gone.
fn still_wanted<R, A>(parts: Vec<Part<R, A>>) -> (Vec<R>, Vec<oneshot::Sender<Result<A>>>) {
    parts.into_iter().filter(|(_, reply)| !reply.is_closed()).unzip()
}

/// Gives each member its answer, or the batch's error. Returns whether the store has answered.
fn reply<A>(replies: Vec<oneshot::Sender<Result<A>>>, answers: Result<Vec<Result<A>>>) -> bool {
    let is_answered = answers.is_ok();
    // If the batch may have been committed, that holds for every member.
    let answers = answers.unwrap_or_else(|error| replies.iter().map(|_| Err(error.clone())).collect());
    for (reply, answer) in replies.into_iter().zip(answers) {
        // If the caller has gone, the protocol finds out what became of its write.
        let _ = reply.send(answer);
    }
    is_answered
}
