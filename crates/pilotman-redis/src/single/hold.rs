//! Keeps a lock blocked after the server has lost it, until its holder has stopped.
//!
//! A restart, a promotion or a flush can remove a hold, and only its holder knows of it. So the holder *writes it back*
//! as a *block*, and reports the loss. The block lasts for one lease, and is never renewed. The engine releases the lost
//! hold when its guard is dropped, and that removes the block. A hold that is gone without a reset has been
//! force-released, and gets no block.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};

use pilotman_core::Result;
use pilotman_core::backend::{Attempt, AttemptId, Grant, Holding};
use pilotman_core::clock::Time;
use pilotman_core::unstable::logs;
use tokio::sync::Mutex;

use super::lock::RedisLock;
use crate::node::Node;

/// What the backend remembers about a hold.
pub(super) struct RedisHold {
    /// The latest token, or 0.
    token: AtomicU64,
    /// The number of resets before the last request that found the hold.
    resets: AtomicU64,
    /// The flags [`RELEASING`] and [`MAY_HAVE_BLOCK`].
    ending: AtomicU8,
    /// A write-back keeps this locked until its reply, so that the release can't overtake it.
    writing: Mutex<()>,
}

const RELEASING: u8 = 1;
const MAY_HAVE_BLOCK: u8 = 2;

/// Returns the grant of a request that was sent at `sent`, after this many resets.
pub(super) fn grant(lock: &RedisLock, token: u64, sent: Time, resets: u64) -> Grant {
    let state =
        RedisHold { token: token.into(), resets: resets.into(), ending: AtomicU8::new(0), writing: Mutex::new(()) };
    Grant { token: lock.token(token), valid_from: Some(sent), state: Some(Box::new(state)), ..Grant::default() }
}

/// Returns the id of a hold's block. The lower half of an id is a counter, which never reaches this bit.
fn block_id(id: AttemptId) -> AttemptId {
    AttemptId(id.0 ^ (1 << 63))
}

/// Records that a request has found the hold, and was sent after this many resets.
pub(super) fn record_found(hold: &Holding, resets: u64, new_token: Option<u64>) {
    if let Some(state) = hold.state::<RedisHold>() {
        state.resets.fetch_max(resets, Ordering::AcqRel);
        state.token.fetch_max(new_token.unwrap_or(0), Ordering::AcqRel);
    }
}

/// Writes a block for a hold that is gone, if a reset can be the reason.
pub(super) async fn write_back(node: &Arc<Node>, hold: &Holding) -> Result<()> {
    let Some(state) = hold.state::<RedisHold>() else { return Ok(()) };
    let lock: &RedisLock = hold.attempt.spec.prepared();
    if !node.may_have_reset_since(lock.keys.slot, state.resets.load(Ordering::Acquire)).await {
        return Ok(());
    }
    let _writing = state.writing.lock().await;
    let unless_releasing = |flags| (flags & RELEASING == 0).then_some(MAY_HAVE_BLOCK);
    if state.ending.try_update(Ordering::AcqRel, Ordering::Acquire, unless_releasing).is_err() {
        return Ok(());
    }
    let block = Attempt { id: block_id(hold.attempt.id), ..hold.attempt.clone() };
    if !lock.write_back(node, hold.attempt.id, &block, state.token.load(Ordering::Acquire)).await? {
        logs::warn!(
            lock.name = hold.attempt.spec.target.name.as_str(),
            lock.backend = "redis",
            "the server has lost this hold, and the lock already has another holder"
        );
    }
    Ok(())
}

/// Releases a hold and its block. Returns whether the hold existed.
pub(super) async fn release(node: &Arc<Node>, hold: &Holding) -> Result<bool> {
    let lock: &RedisLock = hold.attempt.spec.prepared();
    match hold.state::<RedisHold>() {
        Some(state) if state.ending.fetch_or(RELEASING, Ordering::AcqRel) & MAY_HAVE_BLOCK != 0 => {
            // Boxed, because every release's future would contain it.
            Box::pin(async move {
                let _writing = state.writing.lock().await;
                // The hold itself may still have a note.
                lock.release(node, hold.attempt.id, None).await?;
                lock.release(node, block_id(hold.attempt.id), None).await?;
                Ok(false)
            })
            .await
        }
        _ => lock.release(node, hold.attempt.id, None).await,
    }
}
