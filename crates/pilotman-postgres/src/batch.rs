//! Makes several attempts on one session: in one statement if they suit the fast path, and otherwise one by one.
//!
//! All statements of a batch share one [limit for their waits](crate::lock_timeout), counted from the batch's start.

use futures_util::future::{join, join_all};
use pilotman_core::Result;
use pilotman_core::clock::Time;
use pilotman_core::unstable::logs;
use pilotman_session::{Attempted, Granted, Session};

use crate::exclusive::{Answer, Draws};
use crate::request::PostgresRequest;
use crate::session::{Cookie, PostgresSession};
use crate::tokens::Drawn;

/// A request, and a cookie for each hold that the session already has on its lock.
type Attempt = (PostgresRequest, Vec<Cookie>);

impl PostgresSession {
    /// Returns the result of each attempt.
    pub(crate) async fn try_batch(&mut self, batch: &[Attempt]) -> Vec<Result<Attempted<Cookie>>> {
        let began = self.connector.environment.now();
        if batch.iter().all(|(request, _)| self.can_try_fast(request)) {
            match self.try_in_one_statement(batch, began).await {
                Ok(results) => return results,
                Err(error) if batch.len() == 1 || !self.is_usable() => {
                    return batch.iter().map(|_| Err(error.clone())).collect();
                }
                // The error may concern only some attempts, as when the lock table is full or the sequence is locked.
                Err(error) => logs::debug!(%error, "a statement with several attempts failed"),
            }
        }
        self.try_one_by_one(batch, began).await
    }

    /// Fails if the statement fails. None of the locks is held then.
    async fn try_in_one_statement(&mut self, batch: &[Attempt], began: Time) -> Result<Vec<Result<Attempted<Cookie>>>> {
        let keys: Vec<_> = batch.iter().map(|(request, _)| request.key).collect();
        if batch.iter().all(|(request, _)| !request.wants_token) {
            let answers = self.try_lock_fast(&keys, None).await?;
            return Ok(answers.iter().map(without_token).map(Ok).collect());
        }

        let is_wanted = batch.iter().map(|(request, _)| request.wants_token).collect();
        let draws = Draws { sql: self.next_number_sql(), is_wanted };
        let floor = self.token_floor();
        let answers = self.try_lock_fast(&keys, Some(&draws)).await?;
        self.connector.environment.note_answer();

        let check = |(answer, is_wanted): (&Answer, &bool)| {
            (answer.is_true && *is_wanted).then(|| self.check_number(answer.drawn.as_deref(), floor))
        };
        let numbers: Vec<_> = answers.iter().zip(&draws.is_wanted).map(check).collect();
        self.shares_lock_timeout = numbers.iter().flatten().flatten().any(Drawn::needs_raise);
        let session = &*self;
        let results =
            batch.iter().zip(&answers).zip(numbers).map(async |(((request, _), answer), drawn)| match drawn {
                Some(drawn) => session.grant_with_token(request, drawn).await,
                None => Ok(without_token(answer)),
            });
        let results = session.pipeline(results, began).await;
        self.shares_lock_timeout = false;
        Ok(results)
    }

    async fn try_one_by_one(&mut self, batch: &[Attempt], began: Time) -> Vec<Result<Attempted<Cookie>>> {
        self.shares_lock_timeout = batch.iter().any(|(request, _)| request.wants_token);
        let session = &*self;
        let results = session.pipeline(batch.iter().map(|(request, held)| session.attempt(request, held)), began).await;
        self.shares_lock_timeout = false;
        results
    }

    /// Runs the steps of all attempts at once, so that the driver pipelines their statements.
    async fn pipeline<F: Future>(&self, steps: impl Iterator<Item = F>, began: Time) -> Vec<F::Output> {
        let elapsed = self.connector.environment.now().since(began);
        let ((), results) = join(self.set_batch_start(elapsed), join_all(steps)).await;
        results
    }
}

/// Returns the result of an attempt that wants no token, or that was refused.
pub(crate) fn without_token(answer: &Answer) -> Attempted<Cookie> {
    if answer.is_true { Attempted::Granted(Granted { cookie: 0, token: None }) } else { Attempted::Contended }
}
