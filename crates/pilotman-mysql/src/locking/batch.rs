//! Sends several statements in one round trip: releases, attempts, and one write with all fencing tokens.

use std::collections::HashMap;

use mysql_async::Row;
use pilotman_core::backend::{BackendError, Effect};
use pilotman_core::{Error, Result};
use pilotman_session::{Attempted, Granted, Minted, Round, RoundResults, Session, UnlockReply};

use super::read_releases;
use crate::request::MySqlRequest;
use crate::session::MySqlSession;
use crate::statements::{self, text};
use crate::{failure, tokens};

/// The other parts of a round, which travel with its attempts.
#[derive(Default)]
pub(super) struct Extras<'a> {
    /// The holds to release, until they have been sent.
    releases: Option<(&'a [(MySqlRequest, ())], UnlockReply)>,
    /// The holds that need a token, until they have a result.
    mints: &'a [MySqlRequest],
    tokens: Vec<Result<u64>>,
}

impl Extras<'_> {
    fn is_done(&self) -> bool {
        self.releases.is_none() && self.mints.is_empty()
    }
}

fn connection_failed() -> Error {
    Error::unavailable("the connection to the server failed")
}

impl MySqlSession {
    /// Implements [`Session::run_round`]. The answer to the releases serves as the check.
    pub(super) async fn send_round(
        &mut self,
        round: &Round<MySqlRequest, ()>,
        unlocked: UnlockReply,
    ) -> RoundResults<()> {
        let mut extras =
            Extras { releases: Some((&round.releases, unlocked)), mints: &round.mints, tokens: Vec::new() };
        let answers = self.try_batch(&round.attempts, &mut extras).await;
        let minted = Minted { for_holds: extras.tokens, for_sharers: Vec::new() };
        (if extras.mints.is_empty() { Ok(minted) } else { Err(connection_failed()) }, answers)
    }

    /// Returns the result of each attempt.
    pub(super) async fn try_batch(
        &mut self,
        requests: &[(MySqlRequest, Vec<()>)],
        extras: &mut Extras<'_>,
    ) -> Vec<Result<Attempted<()>>> {
        let requests: Vec<_> = requests.iter().map(|(request, _)| request).collect();
        let mut answers = Vec::with_capacity(requests.len());
        if let Err(refusal) = self.refuse_cluster().await {
            answers.resize_with(requests.len(), || Err(refusal.clone()));
        }
        while (answers.len() < requests.len() || !extras.is_done()) && self.is_usable() {
            let more = self.try_until_error(&requests[answers.len()..], extras).await;
            answers.extend(more);
        }
        if self.is_usable() {
            return answers;
        }
        // The grants end with the session.
        let error = answers.into_iter().rev().find_map(Result::err).unwrap_or_else(connection_failed);
        requests.iter().map(|_| Err(error.clone().with_effect(Effect::Unknown))).collect()
    }

    /// Returns the results up to the first attempt that fails, because the server skips the rest.
    async fn try_until_error(
        &mut self,
        requests: &[&MySqlRequest],
        extras: &mut Extras<'_>,
    ) -> Vec<Result<Attempted<()>>> {
        let attempt = |request: &&MySqlRequest| statements::attempt(&statements::literal(self.physical_name(request)));
        let mut sql: Vec<_> = requests.iter().map(attempt).collect();
        let fenced: Vec<_> = requests.iter().copied().filter(|request| request.token).chain(extras.mints).collect();
        let with_tokens = tokens::batch_statements(self, &fenced).await.map(|more| sql.extend(more));
        let mut results = match extras.releases.take() {
            Some((holds, unlocked)) => self.release_before(sql, holds, unlocked).await,
            // The only statements would have been those of the tokens.
            None if sql.is_empty() => Vec::new(),
            None => self.rows_of_each(&sql).await,
        };
        let token_results = results.split_off(results.len().min(requests.len()));
        let mut tokens = match with_tokens {
            Ok(()) => tokens::finish_batch(self, &fenced, token_results).await,
            Err(error) => Err(error),
        };

        // If the server has skipped the write, the next request repeats it. One write for each hold could take too long.
        if self.is_usable() && results.iter().all(Result::is_ok) {
            for request in std::mem::take(&mut extras.mints) {
                extras.tokens.push(self.token_of(request, &mut tokens).await);
            }
        }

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

    /// Releases holds, and runs `sql` in the same request. Returns the results of `sql`, and none if the release fails.
    async fn release_before(
        &mut self,
        mut sql: Vec<String>,
        holds: &[(MySqlRequest, ())],
        unlocked: UnlockReply,
    ) -> Vec<mysql_async::Result<Vec<Row>>> {
        let names = holds.iter().map(|(request, ())| self.physical_name(request));
        sql.insert(0, if holds.is_empty() { "SELECT 1".to_owned() } else { statements::release(names) });

        let hold_count = self.holds.clone();
        let mut unlocked = Some(unlocked);
        let answer_at_once = |rows: &[Row]| {
            if let Some(unlocked) = unlocked.take() {
                hold_count.note_releases(holds.len());
                let _ = unlocked.send(read_releases(rows, holds.len()));
            }
        };
        let mut results = self.watch_rows_of_each(&sql, answer_at_once).await.into_iter();
        if let (Some(Err(error)), Some(unlocked)) = (results.next(), unlocked) {
            self.mark_lost();
            let _ = unlocked.send(Err(failure::statement_error(error)));
        }
        results.collect()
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
