//! Lets one refusal answer all single attempts on a lock that began before its request was sent.
//!
//! One by one, a crowd at a held lock would need a round trip each, and the last would time out. So one attempt at a
//! time *leads*. The others *follow*: they wait for its result, and ask by themselves only if that doesn't answer them.

use crate::Result;
use crate::calls::admission::AttemptSlot;
use crate::clock::Time;
use crate::engine::LockQueue;
use crate::select::within;

/// What a single attempt does after it has followed the others.
pub(super) enum Followed<'a> {
    Refused,
    /// It sends a request. Others follow that for as long as the `Lead` lives.
    Asks(Option<Lead<'a>>),
}

/// Marks the attempt that the others follow, until it is dropped.
pub(super) struct Lead<'a>(&'a LockQueue);

impl Drop for Lead<'_> {
    fn drop(&mut self) {
        self.0.contention().end_lead();
    }
}

impl LockQueue {
    /// Waits until the single attempt of a call that began at `since` is answered, or must be sent.
    pub(super) async fn follow(&self, since: Time, slot: &mut Option<AttemptSlot>) -> Result<Followed<'_>> {
        if let Some(followed) = self.try_follow(since) {
            return Ok(followed);
        }
        // A follower sends nothing, so it must not keep the callers of other locks in line.
        *slot = None;
        self.await_ready().await?;

        let following = async {
            loop {
                // Register first, or a lead that ends in between wouldn't wake this task.
                let changed = self.name_state.changed.notified();
                match self.try_follow(since) {
                    Some(followed) => return followed,
                    None => changed.await,
                }
            }
        };
        let engine = &self.engine;
        let patience = engine.patience_with_others(self.spec.operation_timeout());
        let followed = within(&engine.clock, patience, following).await.unwrap_or(Followed::Asks(None));
        if let Followed::Asks(_) = followed {
            *slot = self.admission().try_admit(since, engine.clock.now());
        }
        Ok(followed)
    }

    /// Returns `None` if the caller must wait for the end of another's lead.
    fn try_follow(&self, since: Time) -> Option<Followed<'_>> {
        let contention = self.contention();
        if contention.is_refused_since(since) || contention.is_held_here() {
            return Some(Followed::Refused);
        }
        if contention.begin_lead() {
            return Some(Followed::Asks(Some(Lead(self))));
        }
        // That leader was granted or has failed, so the next one is unlikely to answer this caller either.
        contention.has_whole_lead_passed_since(since).then_some(Followed::Asks(None))
    }
}
