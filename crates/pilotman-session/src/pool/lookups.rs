//! Lets concurrent reads of different names share a query.
//!
//! Only a few visits run at a time, so with a query for each read, a service could make only that many in a round trip.
//! Instead, the read that gets a session also answers the others that are open. It collects their questions before it
//! sends its query, so no answer is older than its question.
//!
//! A question stays open until it has an answer, and each caller still waits for a turn of its own. So no caller
//! depends on another one's session, error or timeout.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::oneshot;

/// The open questions of one kind, such as the reads of records. See [`Sessions::look_up`](crate::Sessions::look_up).
pub struct Lookups<Q, A>(Arc<Mutex<Open<Q, A>>>);

struct Open<Q, A> {
    /// By number, and so in order of arrival.
    questions: BTreeMap<u64, (Q, oneshot::Sender<A>)>,
    next_number: u64,
}

impl<Q, A> Default for Lookups<Q, A> {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(Open { questions: BTreeMap::new(), next_number: 0 })))
    }
}

impl<Q, A> fmt::Debug for Lookups<Q, A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lookups").finish_non_exhaustive()
    }
}

impl<Q, A> Clone for Lookups<Q, A> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

/// One caller's question. Dropping it withdraws the question.
pub(crate) struct OpenQuestion<'a, Q, A> {
    lookups: &'a Lookups<Q, A>,
    pub(crate) number: u64,
    pub(crate) answer: oneshot::Receiver<A>,
}

impl<Q, A> Drop for OpenQuestion<'_, Q, A> {
    fn drop(&mut self) {
        self.lookups.close(self.number);
    }
}

impl<Q, A> Lookups<Q, A> {
    fn open(&self) -> MutexGuard<'_, Open<Q, A>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn ask(&self, question: Q) -> OpenQuestion<'_, Q, A> {
        let (reply, answer) = oneshot::channel();
        let mut open = self.open();
        let number = open.next_number;
        open.next_number += 1;
        open.questions.insert(number, (question, reply));
        OpenQuestion { lookups: self, number, answer }
    }

    /// Returns the numbers and questions for one query: `own` if it is still open, and then the oldest of the others.
    pub(crate) fn batch(&self, own: u64, limit: usize) -> (Vec<u64>, Vec<Q>)
    where
        Q: Clone,
    {
        let open = self.open();
        let others = open.questions.iter().filter(|(number, _)| **number != own);
        let batch = open.questions.get_key_value(&own).into_iter().chain(others).take(limit);
        batch.map(|(number, (question, _))| (*number, question.clone())).unzip()
    }

    /// Answers those of the questions that are still open.
    pub(crate) fn answer(&self, numbers: Vec<u64>, answers: Vec<A>) {
        for (number, answer) in numbers.into_iter().zip(answers) {
            if let Some(reply) = self.close(number) {
                // The caller may be leaving just now.
                let _ = reply.send(answer);
            }
        }
    }

    fn close(&self, number: u64) -> Option<oneshot::Sender<A>> {
        self.open().questions.remove(&number).map(|(_, reply)| reply)
    }
}
