//! Runs the batches of a round: releases, checks, tokens and attempts.

use pilotman_core::backend::{AttemptId, Released};
use pilotman_core::{Error, LossReason, Result};
use tokio::sync::oneshot;

use super::backlog::{QueuedAttempt, QueuedMint, QueuedRelease};
use super::watchdog::{EndReason, SessionResult};
use super::{Task, session_ended_error};
use crate::driver::{Attempted, Minted, Request, Session};

impl<S: Session> Task<S> {
    pub(super) async fn release_each(&mut self, batch: Vec<QueuedRelease>) -> SessionResult {
        let mut all_ids = Vec::new();
        for release in &batch {
            match release {
                QueuedRelease::Release { ids, .. } => all_ids.extend(ids),
                QueuedRelease::Abandon { id, .. } => all_ids.push(*id),
            }
        }
        let mut answers = self.release(&all_ids).await?.into_iter();
        for release in batch {
            match release {
                QueuedRelease::Release { ids, reply } => _ = reply.send(answers.by_ref().take(ids.len()).collect()),
                QueuedRelease::Abandon { reply, .. } => {
                    answers.next();
                    let _ = reply.send(());
                }
            }
        }
        Ok(())
    }

    /// Releases the holds of these attempts.
    async fn release(&mut self, ids: &[AttemptId]) -> SessionResult<Vec<Result<Released>>> {
        let mut was_held = Vec::new();
        let mut holds = Vec::new();
        {
            let mut shared = self.handle.state();
            for id in ids {
                let held = shared.remove_hold(*id);
                was_held.push(held.is_some());
                holds.extend(held.map(|held| (held.request, held.cookie)));
            }
        }

        let mut server_answers = Vec::new();
        // Each chunk has its own time limit, so that many releases don't end a session on a slow network.
        for part in holds.chunks(self.session.releases_at_once().max(1)) {
            server_answers.extend(self.watchdog.run(self.session.unlock(part)).await?.map_err(|error| {
                self.failure = Some(("a release failed; closing the session", error));
                self.watchdog.broken(EndReason::Unknown)
            })?);
        }

        let mut server_answers = server_answers.into_iter();
        Ok(was_held
            .into_iter()
            .map(|was_held| {
                if was_held && server_answers.next().unwrap_or(false) {
                    Ok(Released::Free { others_wait: false })
                } else {
                    Ok(Released::Gone(LossReason::Gone))
                }
            })
            .collect())
    }

    /// Shows that the session still has its holds. One ping serves the callers that have asked before it.
    pub(super) async fn confirm_each(&mut self, replies: Vec<oneshot::Sender<Result<()>>>) -> SessionResult {
        self.watchdog.run(self.session.ping()).await?.map_err(|error| {
            self.failure = Some(("a session failed the check of its holds", error));
            self.watchdog.broken(EndReason::Unknown)
        })?;
        for reply in replies {
            let _ = reply.send(Ok(()));
        }
        Ok(())
    }

    /// Draws tokens for the holds that still exist. Any other token could be greater than that of the next holder.
    pub(super) async fn mint_each(&mut self, batch: Vec<QueuedMint>) -> SessionResult {
        let gone = || Error::lost(LossReason::Gone);
        let mut requests = Vec::new();
        let mut replies = Vec::new();
        let mut shared_holds = Vec::new();
        for mint in batch {
            let (QueuedMint::One { id, .. } | QueuedMint::Several { id, .. }) = mint;
            let request = self.handle.state().held(id).map(|held| held.request.clone());
            match (mint, request) {
                (QueuedMint::One { reply, .. }, None) => _ = reply.send(Err(gone())),
                (QueuedMint::Several { reply, .. }, None) => _ = reply.send(Err(gone())),
                (QueuedMint::One { reply, .. }, Some(request)) => {
                    requests.push(request);
                    replies.push(reply);
                }
                (QueuedMint::Several { count, reply, .. }, Some(_)) => shared_holds.push((count, reply)),
            }
        }

        let sharers = shared_holds.iter().map(|(count, _)| count).sum();
        let minted = match (&requests[..], sharers) {
            ([], 0) => Ok(Minted::default()),
            ([request], 0) => {
                let token = self.watchdog.run(self.session.mint(request)).await?;
                Ok(Minted { for_holds: vec![token], for_sharers: Vec::new() })
            }
            _ => self.watchdog.run(self.session.mint_each(&requests, sharers)).await?,
        };

        match minted {
            Ok(Minted { for_holds, for_sharers }) => {
                for (reply, token) in replies.into_iter().zip(for_holds) {
                    let _ = reply.send(token);
                }
                let mut tokens = for_sharers.into_iter();
                for (count, reply) in shared_holds {
                    let _ = reply.send(Ok(tokens.by_ref().take(count).collect()));
                }
            }
            Err(error) => {
                replies.into_iter().for_each(|reply| _ = reply.send(Err(error.clone())));
                shared_holds.into_iter().for_each(|(_, reply)| _ = reply.send(Err(error.clone())));
            }
        }
        Ok(())
    }

    pub(super) async fn try_each(&mut self, batch: Vec<QueuedAttempt<S>>) -> SessionResult {
        let (batch, refused, requests) = {
            let mut shared = self.handle.state();
            // The server would grant a session the same lock twice, so refuse requests that conflict with this
            // session's own holds. Also skip those whose caller is gone: a grant would block the caller's next attempt.
            let is_sent = |QueuedAttempt { id, request, reply }: &QueuedAttempt<S>| {
                shared.can_join(request) && !reply.is_closed() && !shared.is_turned_away(*id)
            };
            let (sent, unsent) = batch.into_iter().partition::<Vec<_>, _>(is_sent);
            let mut refused = Vec::new();
            for QueuedAttempt { id, reply, .. } in unsent {
                let answer = if shared.is_turned_away(id) { Attempted::Elsewhere } else { Attempted::Contended };
                refused.push((reply, answer));
                shared.remove_pending(id);
            }
            let with_cookies =
                |QueuedAttempt { request, .. }: &QueuedAttempt<S>| (request.clone(), shared.cookies(request.key()));
            let requests: Vec<_> = sent.iter().map(with_cookies).collect();
            (sent, refused, requests)
        };
        // Send replies after unlocking the mutex, because the callers' wakers may run arbitrary code.
        for (reply, answer) in refused {
            let _ = reply.send(Ok(answer));
        }

        let answers = match &requests[..] {
            [] => return Ok(()),
            all if self.session.refusal().is_some() => Ok(all.iter().filter_map(|_| self.refuse_attempt()).collect()),
            [(request, held)] => {
                self.watchdog.run(async { Ok(vec![self.session.try_lock(request, held).await]) }).await?
            }
            several => self.watchdog.run(async { Ok(self.session.try_lock_each(several).await) }).await?,
        };
        let answers = answers.unwrap_or_default();

        // A session that has no holds and still can't make attempts, as on an old primary, only takes up room.
        let is_useless =
            answers.iter().all(|answer| matches!(answer, Ok(Attempted::Elsewhere))) && !self.handle.state().has_holds();
        let usable = self.ensure_usable();

        let mut answers = answers.into_iter();
        for QueuedAttempt { id, request, reply } in batch {
            let answer = match answers.next() {
                // The lock ends with this session.
                Some(Ok(Attempted::Granted(_))) if usable.is_err() => Err(session_ended_error()),
                Some(answer) => answer,
                None => Err(session_ended_error()),
            };
            {
                let mut shared = self.handle.state();
                shared.remove_pending(id);
                match &answer {
                    Ok(Attempted::Granted(granted)) => shared.add_hold(id, request, granted.cookie.clone()),
                    _ if is_useless => shared.close(),
                    _ => {}
                }
            }
            // If the caller is gone, an `Abandon` command follows and releases any grant.
            let _ = reply.send(answer);
        }
        if is_useless { Err(EndReason::Requested) } else { usable }
    }
}
