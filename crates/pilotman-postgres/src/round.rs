//! Pipelines all that waits for a session with session scope: releases, a check, tokens and attempts.

use futures_util::future::{OptionFuture, join, join_all};
use pilotman_core::Result;
use pilotman_session::{Minted, Round, RoundResults, UnlockReply};

use crate::request::PostgresRequest;
use crate::session::{Cookie, PostgresSession};

impl PostgresSession {
    /// Implements `Session::run_round`. The driver sends the statements in the order in which they are first polled.
    pub(crate) async fn pipeline_round(
        &self,
        round: &Round<PostgresRequest, Cookie>,
        unlocked: UnlockReply,
    ) -> RoundResults<Cookie> {
        let release = async { _ = unlocked.send(self.release_and_check(round).await) };
        let mint = OptionFuture::from(round.has_mints().then(|| self.mint_batch(round.mints.len(), round.sharers)));
        let attempts = OptionFuture::from((!round.attempts.is_empty()).then(|| self.try_checked(&round.attempts)));
        // The tokens and the attempts can both wait for the sequence.
        let began = self.connector.environment.now();
        let others = self.with_shared_lock_timeout(round.has_mints(), began, join(mint, attempts));

        let ((), (minted, answers)) = join(release, others).await;
        (minted.unwrap_or_else(|| Ok(Minted::default())), answers.unwrap_or_default())
    }

    async fn release_and_check(&self, round: &Round<PostgresRequest, Cookie>) -> Result<Vec<bool>> {
        let release = OptionFuture::from((!round.releases.is_empty()).then(|| self.release_any(&round.releases)));
        // Attempts must check the server themselves, because their grants depend on its answer.
        let check =
            async { if round.attempts.is_empty() { self.check_session().await } else { self.check_holds().await } };
        let check = OptionFuture::from(round.needs_check.then_some(check));
        let (released, checked) = join(release, check).await;
        checked.transpose()?;
        Ok(released.transpose()?.unwrap_or_default())
    }

    /// Returns a new token for each of `holds` holds, and up to `sharers` more. One statement draws all numbers.
    async fn mint_batch(&self, holds: usize, sharers: usize) -> Result<Minted> {
        self.prepare_mint().await?;
        let floor = self.token_floor();
        let mut drawn = self.draw_numbers(holds + sharers).await?.into_iter();
        let numbers: Vec<_> = (0..holds).map(|_| self.check_number(drawn.next().as_deref(), floor)).collect();
        let for_sharers = self.sharer_tokens(drawn, floor);
        let for_holds = join_all(numbers.into_iter().map(async |drawn| self.token_from(drawn?).await)).await;
        Ok(Minted { for_holds, for_sharers })
    }
}
