//! Renews and ends holds. All holds that a batch has on one lock share a write.

use std::sync::Arc;
use std::time::Duration;

use pilotman_core::backend::{AttemptId, Released, Renewal};
use pilotman_core::unstable::logs;
use pilotman_core::{Error, LossReason, Result};

use crate::Store;
use crate::change::Start;
use crate::lock::Lock;
use crate::lock_record::{Entry, Stamp, millis};
use crate::operation::{ChangeKind, Decision};
use crate::requests::allow_another_timeout;

fn write_if<T>(has_changed: bool, result: T) -> Decision<T> {
    if has_changed { Decision::Write(result) } else { Decision::Keep(result) }
}

fn released(was_held: bool) -> Released {
    // The record's queue gives others their turn.
    if was_held { Released::Free { others_wait: false } } else { Released::Gone(LossReason::Gone) }
}

impl<S: Store> Lock<S> {
    pub(crate) async fn renew(self: &Arc<Self>, ids: &[AttemptId]) -> Result<Vec<Renewal>> {
        self.own_attempts.settle(ids);
        let lock = self.clone();
        let ids = ids.to_vec();
        let renewed = self.apply(ChangeKind::Renewal, Start::LastSeen, move |draft| {
            let mut renew = |id: &AttemptId| {
                // A release must not wait for the conflicts of a renewal that nobody needs any more.
                let hold = draft.record.hold(&id.to_string()).filter(|_| !lock.own_attempts.is_releasing(*id))?;
                hold.write_ms = lock.requests.write_ms();
                hold.renew(draft.nonce);
                Some(())
            };
            let renewed: Vec<_> = ids.iter().map(|id| renew(id).is_some()).collect();
            write_if(renewed.contains(&true), (renewed, draft.now))
        });
        // Conflicts can take a good part of a lease, so the new one counts from the write that won.
        let (renewed, sent) = renewed.await?;
        let renewal = |is_renewed| {
            if is_renewed { Renewal::Renewed { valid_from: Some(sent) } } else { Renewal::Gone(LossReason::Gone) }
        };
        Ok(renewed.into_iter().map(renewal).collect())
    }

    /// Issues `count` tokens in one write. The hold keeps the last, as it would after that many writes.
    pub(crate) async fn mint(&self, id: AttemptId, count: usize) -> Result<Vec<u64>> {
        let tokens = self.apply(ChangeKind::Tokens, Start::LastSeen, move |draft| {
            let tokens: Vec<_> = (0..count).map(|_| draft.record.next_token(draft.store_time)).collect();
            let last_token = draft.record.token;
            let minted = draft.record.hold(&id.to_string()).map(|hold| {
                hold.token = last_token;
                hold.since = draft.store_time;
            });
            write_if(minted.is_some(), minted.map(|()| tokens))
        });
        tokens.await?.ok_or_else(|| Error::lost(LossReason::Gone))
    }

    /// Fails with `Lost` if the hold is gone. It only reads, so it needn't wait for this process's writes.
    pub(crate) async fn confirm(&self, id: AttemptId) -> Result<()> {
        let mut record = self.read().await?.record;
        record.hold(&id.to_string()).map(drop).ok_or_else(|| Error::lost(LossReason::Gone))
    }

    /// Overwrites the record, and never deletes it: a late write of an earlier attempt could create it again.
    pub(crate) async fn release(&self, attempts: &[AttemptId]) -> Result<Vec<Released>> {
        let is_first_try = self.own_attempts.begin_release(attempts);
        // When a crowd leaves together, even the first answer takes many round trips.
        if is_first_try && self.may_have_a_crowd() {
            allow_another_timeout();
        }
        let ids: Vec<_> = attempts.iter().map(AttemptId::to_string).collect();
        let were_held = self.apply(ChangeKind::Release, Start::LastSeen, move |draft| {
            // After a write with an unknown outcome, a missing hold is no sign of a loss.
            let were_held: Vec<_> =
                ids.iter().map(|id| draft.record.hold(id).is_some() || draft.follows_failure).collect();
            let mut has_removed = false;
            for id in &ids {
                has_removed |= draft.record.remove(id);
            }
            write_if(has_removed, were_held)
        });
        let were_held = were_held.await?;
        // Only now, so that a hold without a guard never counts as a rival.
        self.own_attempts.forget(attempts);
        Ok(were_held.into_iter().map(released).collect())
    }

    pub(crate) async fn detach(&self, old: AttemptId, new: AttemptId, lease: Duration) -> Result<bool> {
        self.own_attempts.forget(&[old]);
        let is_held = self.update(move |draft| match draft.record.hold(&old.to_string()) {
            Some(hold) => {
                hold.id = new.to_string();
                hold.lease_ms = millis(lease);
                hold.renew(draft.nonce);
                Decision::Write(true)
            }
            None => Decision::Keep(draft.record.hold(&new.to_string()).is_some()),
        });
        self.start_long_lease(is_held).await
    }

    pub(crate) async fn renew_detached(&self, id: AttemptId, lease: Duration) -> Result<bool> {
        let resolution = self.requests.settings.clock_resolution;
        let is_held = self.update(move |draft| match draft.record.hold(&id.to_string()) {
            // Only a read has the store's time. An estimate may be too early, and so revive the hold.
            Some(hold) if draft.is_current && Self::is_live(hold, draft.store_time, resolution) => {
                hold.lease_ms = millis(lease);
                hold.renew(draft.nonce);
                Decision::Write(true)
            }
            _ => Decision::Keep(false),
        });
        self.start_long_lease(is_held).await
    }

    /// No renewal follows `write`, so only a read can give the new lease its time.
    async fn start_long_lease(&self, write: impl Future<Output = Result<bool>>) -> Result<bool> {
        let is_held = write.await;
        if !self.requests.settings.has_one_clock {
            self.forget_view();
        }
        is_held
    }

    /// An entry stays after its lease until somebody wants the lock, so only its age shows that the hold has ended.
    fn is_live(hold: &Entry, now: Stamp, resolution: Duration) -> bool {
        hold.age(now).is_none_or(|age| age < hold.lease() + resolution)
    }

    pub(crate) async fn release_detached(&self, id: AttemptId) -> Result<Released> {
        let id = id.to_string();
        let resolution = self.requests.settings.clock_resolution;
        let mut was_live = false;
        let was_held = self.apply(ChangeKind::Release, Start::LastSeen, move |draft| {
            was_live = match draft.record.hold(&id) {
                Some(hold) => Self::is_live(hold, draft.store_time, resolution),
                None => was_live && draft.follows_failure,
            };
            write_if(draft.record.remove(&id), was_live)
        });
        was_held.await.map(released)
    }

    /// Removes the entries of attempts whose outcome is unknown.
    ///
    /// A write of theirs may still be on its way to the store. So this writes even if it finds no entry: the new version
    /// makes the late write's condition fail. If a rival changes the version first, that is just as good.
    pub(crate) async fn abandon(&self, ids: &[AttemptId]) -> Result<Vec<()>> {
        if self.own_attempts.has_written(ids) {
            let mut first_nonce = None;
            let key = self.key.clone();
            let entries: Vec<_> = ids.iter().map(AttemptId::to_string).collect();
            let abandoned = self.update(move |draft| {
                let mut removed = 0_usize;
                for id in &entries {
                    if draft.record.remove(id) {
                        removed += 1;
                    }
                }
                logs::trace!(key, removed, "abandoning attempts");
                // Only a read is sure to be as new as the version that the attempt expected.
                let was_overwritten = draft.is_current
                    && draft.version.is_some()
                    && *first_nonce.get_or_insert_with(|| draft.record.nonce.clone()) != draft.record.nonce;
                write_if(removed > 0 || !was_overwritten, ())
            });
            abandoned.await?;
            self.own_attempts.forget(ids);
        }
        Ok(vec![(); ids.len()])
    }
}
