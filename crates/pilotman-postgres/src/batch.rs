//! Makes several attempts on one session: in one statement if they suit the fast path, and otherwise in a pipeline with
//! one statement for each lock.
//!
//! All statements of a batch share one [limit for their waits](crate::lock_timeout), counted from the batch's start.

use futures_util::future::{OptionFuture, join_all};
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
    pub(crate) async fn try_batch(&self, batch: &[Attempt]) -> Vec<Result<Attempted<Cookie>>> {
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
        self.try_lock_by_lock(batch, began).await
    }

    /// Fails if the statement fails. None of the locks is held then.
    async fn try_in_one_statement(&self, batch: &[Attempt], began: Time) -> Result<Vec<Result<Attempted<Cookie>>>> {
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
        let may_wait = numbers.iter().flatten().flatten().any(Drawn::needs_raise);
        let results =
            batch.iter().zip(&answers).zip(numbers).map(async |(((request, _), answer), drawn)| match drawn {
                Some(drawn) => self.grant_with_token(request, drawn).await,
                None => Ok(without_token(answer)),
            });
        // The driver pipelines the statements of futures that run at once.
        Ok(self.with_shared_lock_timeout(may_wait, began, join_all(results)).await)
    }

    async fn try_lock_by_lock(&self, batch: &[Attempt], began: Time) -> Vec<Result<Attempted<Cookie>>> {
        // The positions of each lock's attempts.
        let mut locks: Vec<Vec<usize>> = Vec::new();
        for (position, (request, _)) in batch.iter().enumerate() {
            match locks.iter_mut().find(|positions| batch[positions[0]].0.key == request.key) {
                Some(positions) => positions.push(position),
                None => locks.push(vec![position]),
            }
        }

        let may_wait = batch.iter().any(|(request, _)| request.wants_token);
        let try_lock = async |positions: &Vec<usize>| {
            let requests: Vec<_> = positions.iter().map(|position| batch[*position].0).collect();
            self.try_one_lock(&requests, &batch[positions[0]].1).await
        };
        let results = self.with_shared_lock_timeout(may_wait, began, join_all(locks.iter().map(try_lock))).await;

        let mut results: Vec<_> = locks.into_iter().flatten().zip(results.into_iter().flatten()).collect();
        results.sort_by_key(|(position, _)| *position);
        results.into_iter().map(|(_, result)| result).collect()
    }

    /// Makes attempts that differ at most in whether they want a token. The earliest ones get the grants.
    async fn try_one_lock(&self, requests: &[PostgresRequest], held: &[Cookie]) -> Vec<Result<Attempted<Cookie>>> {
        if let [request] = requests {
            return vec![self.attempt(request, held).await];
        }

        // An unusable sequence fails only the attempts that want a token.
        let fenced = requests.iter().find(|request| request.wants_token);
        let token_error = OptionFuture::from(fenced.map(|request| self.prepare_token(request))).await;
        let token_error = token_error.and_then(Result::err);
        let error_of = |request: &PostgresRequest| token_error.clone().filter(|_| request.wants_token);
        let count = requests.iter().filter(|request| error_of(request).is_none()).count();
        let granted = if count > 0 { self.try_shared(&requests[0], count, held).await } else { Ok(Vec::new()) };

        let mut cookies = granted.map(Vec::into_iter);
        let results = requests.iter().map(|request| {
            let cookie = match error_of(request) {
                Some(error) => Err(error),
                None => cookies.as_mut().map(Iterator::next).map_err(|error| error.clone()),
            };
            async move {
                match cookie? {
                    Some(cookie) => self.with_token(request, cookie).await.map(Attempted::Granted),
                    None => Ok(Attempted::Contended),
                }
            }
        });
        join_all(results.collect::<Vec<_>>()).await
    }
}

/// Returns the result of an attempt that wants no token, or that was refused.
pub(crate) fn without_token(answer: &Answer) -> Attempted<Cookie> {
    if answer.is_true { Attempted::Granted(Granted { cookie: 0, token: None }) } else { Attempted::Contended }
}
