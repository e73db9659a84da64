//! Serves a batch of releases, checks, tokens and attempts: decides what goes to the server, sends it, and answers the
//! callers.

use std::mem::take;

use pilotman_core::backend::Released;
use pilotman_core::{Error, LossReason, Result};
use tokio::sync::oneshot;

use super::backlog::{QueuedAttempt, QueuedMint, QueuedRelease, Requests};
use super::watchdog::{EndReason, SessionResult};
use super::{Task, session_ended_error};
use crate::driver::{Attempted, Minted, Request, Round, RoundResults, Session};

type RoundOf<S> = Round<<S as Session>::Request, <S as Session>::Cookie>;

/// The callers of the releases and checks. A session that breaks must be marked before this is dropped.
struct ReleaseReplies {
    releases: Vec<QueuedRelease>,
    /// For each id of the releases, whether the session had that hold.
    was_held: Vec<bool>,
    checks: Vec<oneshot::Sender<Result<()>>>,
}

impl ReleaseReplies {
    /// Answers the callers, given the server's answer for each hold.
    fn send(&mut self, server_answers: Vec<bool>) {
        let mut server_answers = server_answers.into_iter();
        let mut results = take(&mut self.was_held).into_iter().map(|was_held| {
            if was_held && server_answers.next().unwrap_or(false) {
                Ok(Released::Free { others_wait: false })
            } else {
                Ok(Released::Gone(LossReason::Gone))
            }
        });
        for release in take(&mut self.releases) {
            let results = results.by_ref().take(release.ids().len()).collect();
            match release {
                QueuedRelease::Release { reply, .. } => _ = reply.send(results),
                QueuedRelease::Abandon { reply, .. } => _ = reply.send(()),
            }
        }
        for reply in take(&mut self.checks) {
            let _ = reply.send(Ok(()));
        }
    }
}

/// Answers the requests for tokens, in the order in which the round has them.
fn send_tokens(mints: Vec<QueuedMint>, minted: Result<Minted>) {
    let mut minted = minted.map(|minted| (minted.for_holds.into_iter(), minted.for_sharers.into_iter()));
    for mint in mints {
        let minted = minted.as_mut().map_err(|error| error.clone());
        match mint {
            QueuedMint::One { reply, .. } => {
                let token = minted.and_then(|(tokens, _)| tokens.next().unwrap_or_else(|| Err(session_ended_error())));
                let _ = reply.send(token);
            }
            QueuedMint::Several { count, reply, .. } => {
                let _ = reply.send(minted.map(|(_, tokens)| tokens.by_ref().take(count).collect()));
            }
        }
    }
}

impl<S: Session> Task<S> {
    pub(super) async fn serve(&mut self, requests: Requests<S>) -> SessionResult {
        let Requests { releases, checks, mints, attempts } = requests;
        let needs_check = !checks.is_empty();
        let mut round =
            Round { releases: Vec::new(), needs_check, mints: Vec::new(), sharers: 0, attempts: Vec::new() };
        // The releases come first, because the others depend on which holds remain.
        let was_held = self.add_releases(&mut round, &releases);
        let mut release_replies = ReleaseReplies { releases, was_held, checks };
        let mints = self.add_mints(&mut round, mints);
        let attempts = self.add_attempts(&mut round, attempts);

        let (minted, answers) = self.send(&round, &mut release_replies).await?;
        send_tokens(mints, minted);
        if attempts.is_empty() { Ok(()) } else { self.conclude_attempts(attempts, answers) }
    }

    /// Moves the holds from the session to the round. Returns for each id whether it had a hold.
    fn add_releases(&self, round: &mut RoundOf<S>, releases: &[QueuedRelease]) -> Vec<bool> {
        let mut was_held = Vec::new();
        let mut shared = self.handle.state();
        for id in releases.iter().flat_map(QueuedRelease::ids) {
            let held = shared.remove_hold(*id);
            was_held.push(held.is_some());
            round.releases.extend(held.map(|held| (held.request, held.cookie)));
        }
        was_held
    }

    /// Adds and returns the requests whose holds still exist. Any other token could exceed that of the next holder.
    fn add_mints(&self, round: &mut RoundOf<S>, mints: Vec<QueuedMint>) -> Vec<QueuedMint> {
        let gone = || Error::lost(LossReason::Gone);
        let mut added = Vec::new();
        for mint in mints {
            let (QueuedMint::One { id, .. } | QueuedMint::Several { id, .. }) = mint;
            let request = self.handle.state().held(id).map(|held| held.request.clone());
            let Some(request) = request else {
                match mint {
                    QueuedMint::One { reply, .. } => _ = reply.send(Err(gone())),
                    QueuedMint::Several { reply, .. } => _ = reply.send(Err(gone())),
                }
                continue;
            };
            match mint {
                QueuedMint::One { .. } => round.mints.push(request),
                QueuedMint::Several { count, .. } => round.sharers += count,
            }
            added.push(mint);
        }
        added
    }

    /// Adds and returns the attempts that need the server, and answers the others.
    fn add_attempts(&self, round: &mut RoundOf<S>, attempts: Vec<QueuedAttempt<S>>) -> Vec<QueuedAttempt<S>> {
        let mut shared = self.handle.state();
        // The server would grant a session the same lock twice, so refuse requests that conflict with this
        // session's own holds. Also skip those whose caller is gone: a grant would block the caller's next attempt.
        let is_sent = |QueuedAttempt { id, request, reply }: &QueuedAttempt<S>| {
            shared.can_join(request) && !reply.is_closed() && !shared.is_turned_away(*id)
        };
        let (sent, unsent) = attempts.into_iter().partition::<Vec<_>, _>(is_sent);
        let mut refused = Vec::new();
        for QueuedAttempt { id, reply, .. } in unsent {
            let answer = if shared.is_turned_away(id) { Attempted::Elsewhere } else { Attempted::Contended };
            refused.push((reply, answer));
            shared.remove_pending(id);
        }
        for QueuedAttempt { request, .. } in &sent {
            round.attempts.push((request.clone(), shared.cookies(request.key())));
        }

        // Send replies after unlocking the mutex, because the callers' wakers may run arbitrary code.
        drop(shared);
        for (reply, answer) in refused {
            let _ = reply.send(Ok(answer));
        }
        sent
    }

    /// Sends a round. If it has only one kind of request, that takes the driver's plain and cheaper method.
    async fn send(
        &mut self,
        round: &RoundOf<S>,
        replies: &mut ReleaseReplies,
    ) -> SessionResult<RoundResults<S::Cookie>> {
        let kinds = [!round.releases.is_empty(), round.needs_check, round.has_mints(), !round.attempts.is_empty()];
        let is_plain = kinds.into_iter().filter(|is_present| *is_present).count() <= 1;
        if !is_plain || round.mints.len() > 1 || round.sharers > 0 {
            return Box::pin(self.run_round(round, replies)).await;
        }

        if round.needs_check {
            self.check().await?;
        }
        replies.send(self.unlock(&round.releases).await?);
        let mut minted = Minted::default();
        if let [request] = &round.mints[..] {
            minted.for_holds.push(self.watchdog.run(self.session.mint(request)).await?);
        }
        Ok((Ok(minted), self.try_each(&round.attempts).await?))
    }

    async fn run_round(
        &mut self,
        round: &RoundOf<S>,
        replies: &mut ReleaseReplies,
    ) -> SessionResult<RoundResults<S::Cookie>> {
        let (unlocked, server_answers) = oneshot::channel();
        let run = async { Ok(self.session.run_round(round, unlocked).await) };
        let answer_releases = async {
            replies.send(server_answers.await.map_err(|_| session_ended_error())??);
            Ok(())
        };
        let results = self.watchdog.run(async { tokio::try_join!(biased; run, answer_releases) }).await?;
        let (results, ()) =
            results.map_err(|error| self.fail("a release or a check failed; closing the session", error))?;
        Ok(results)
    }

    /// Shows that the session still has its holds. One ping serves the callers that have asked before it.
    async fn check(&mut self) -> SessionResult {
        let answer = self.watchdog.run(self.session.ping()).await?;
        answer.map_err(|error| self.fail("a session failed the check of its holds", error))
    }

    async fn unlock(&mut self, holds: &[(S::Request, S::Cookie)]) -> SessionResult<Vec<bool>> {
        let mut server_answers = Vec::new();
        // Each chunk has its own time limit, so that many releases don't end a session on a slow network.
        for part in holds.chunks(self.session.releases_at_once().max(1)) {
            let answers = self.watchdog.run(self.session.unlock(part)).await?;
            server_answers.extend(answers.map_err(|error| self.fail("a release failed; closing the session", error))?);
        }
        Ok(server_answers)
    }

    async fn try_each(
        &mut self,
        requests: &[(S::Request, Vec<S::Cookie>)],
    ) -> SessionResult<Vec<Result<Attempted<S::Cookie>>>> {
        let answers = match requests {
            [] => Ok(Vec::new()),
            all if self.session.refusal().is_some() => Ok(all.iter().filter_map(|_| self.refuse_attempt()).collect()),
            [(request, held)] => {
                self.watchdog.run(async { Ok(vec![self.session.try_lock(request, held).await]) }).await?
            }
            several => self.watchdog.run(async { Ok(self.session.try_lock_each(several).await) }).await?,
        };
        Ok(answers.unwrap_or_default())
    }

    /// Marks the session as broken, because its holds are unknown.
    fn fail(&mut self, what: &'static str, error: Error) -> EndReason {
        self.failure = Some((what, error));
        self.watchdog.broken(EndReason::Unknown)
    }

    /// Records the grants, and answers the callers.
    fn conclude_attempts(
        &self,
        attempts: Vec<QueuedAttempt<S>>,
        answers: Vec<Result<Attempted<S::Cookie>>>,
    ) -> SessionResult {
        // A session that has no holds and still can't make attempts, as on an old primary, only takes up room.
        let is_useless =
            answers.iter().all(|answer| matches!(answer, Ok(Attempted::Elsewhere))) && !self.handle.state().has_holds();
        let usable = self.ensure_usable();

        let mut answers = answers.into_iter();
        for QueuedAttempt { id, request, reply } in attempts {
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
