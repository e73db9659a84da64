//! Makes several attempts with their fencing tokens, or the tokens of several holds, in one round trip.

use std::collections::HashMap;

use pilotman_core::{Error, Result};
use pilotman_session::{Attempted, Granted, Session};

use crate::request::MySqlRequest;
use crate::session::MySqlSession;
use crate::statements::{self, text};
use crate::tokens;

impl MySqlSession {
    /// Returns the result of each attempt.
    pub(super) async fn try_batch(&mut self, requests: &[(MySqlRequest, Vec<()>)]) -> Vec<Result<Attempted<()>>> {
        if let Err(refusal) = self.refuse_cluster().await {
            return requests.iter().map(|_| Err(refusal.clone())).collect();
        }
        let requests: Vec<_> = requests.iter().map(|(request, _)| request).collect();
        let mut answers = Vec::with_capacity(requests.len());
        while answers.len() < requests.len() && self.is_usable() {
            let more = self.try_until_error(&requests[answers.len()..]).await;
            answers.extend(more);
        }
        if self.is_usable() {
            return answers;
        }
        // The grants end with the session.
        let error = answers.into_iter().rev().find_map(Result::err);
        let error = error.unwrap_or_else(|| Error::unavailable("the connection to the server failed"));
        requests.iter().map(|_| Err(error.clone().may_have_taken_effect())).collect()
    }

    /// Returns the results up to the first attempt that fails, because the server skips the rest.
    async fn try_until_error(&mut self, requests: &[&MySqlRequest]) -> Vec<Result<Attempted<()>>> {
        let attempt = |request: &&MySqlRequest| statements::attempt(&statements::literal(self.physical_name(request)));
        let mut sql: Vec<_> = requests.iter().map(attempt).collect();
        let fenced: Vec<_> = requests.iter().copied().filter(|request| request.token).collect();
        let with_tokens = tokens::batch_statements(self, &fenced).await.map(|more| sql.extend(more));
        let mut results = self.rows_of_each(&sql).await;
        let token_results = results.split_off(results.len().min(requests.len()));
        let mut tokens = match with_tokens {
            Ok(()) => tokens::finish_batch(self, &fenced, token_results).await,
            Err(error) => Err(error),
        };
        let mut answers = Vec::new();
        let mut without_token = Vec::new();
        for (request, rows) in requests.iter().zip(results) {
            answers.push(match self.read_attempt(rows.map(|rows| rows.first().and_then(|row| text(row, 0)))) {
                Ok(Attempted::Granted(_)) if request.token => match self.token_of(request, &mut tokens).await {
                    Ok(token) => Ok(Attempted::Granted(Granted { cookie: (), token: Some(token) })),
                    Err(error) => {
                        without_token.push(((*request).clone(), ()));
                        Err(error)
                    }
                },
                answer => answer,
            });
        }
        if !without_token.is_empty() && self.is_usable() && self.unlock(&without_token).await.is_err() {
            self.mark_lost();
        }
        answers
    }

    /// Returns a new token for each of these holds, from one durable write.
    pub(super) async fn mint_batch(&mut self, requests: &[MySqlRequest]) -> Result<Vec<Result<u64>>> {
        let requests: Vec<_> = requests.iter().collect();
        let sql = tokens::batch_statements(self, &requests).await?;
        let results = self.rows_of_each(&sql).await;
        let mut batch = tokens::finish_batch(self, &requests, results).await;
        let mut tokens = Vec::with_capacity(requests.len());
        for request in requests {
            tokens.push(self.token_of(request, &mut batch).await);
        }
        Ok(tokens)
    }

    /// Returns the token of a hold. If the batch has none for it, creates one the usual way, which also explains
    /// an unusable table.
    async fn token_of(&mut self, request: &MySqlRequest, batch: &mut Result<HashMap<String, u64>>) -> Result<u64> {
        let name = request.name.as_str();
        match batch.as_ref().map_err(Error::clone)?.get(name) {
            Some(token) => {
                self.tokens().record_token(name, *token);
                Ok(*token)
            }
            // A failure ends the batch. Each further write could wait as long, and together they would outlast the
            // heartbeat.
            None => tokens::next(self, name).await.inspect_err(|error| *batch = Err(error.clone())),
        }
    }
}
