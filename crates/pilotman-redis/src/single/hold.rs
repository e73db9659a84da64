//! Keeps a lock blocked after the server has lost it, until its holder has stopped.
//!
//! A restart, a promotion or a flush can remove a hold, and only its holder knows of it. So the holder *writes it back*
//! as a *block*, and reports the loss. The block lasts for one lease, and is never renewed. The engine releases the lost
//! hold when its guard is dropped, and that removes the block. A hold that is gone without a reset has been
//! force-released, and gets no block.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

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
    /// A write-back keeps this locked until its reply, so that the release can't overtake it.
    ending: Mutex<Ending>,
}

#[derive(Default)]
struct Ending {
    is_releasing: bool,
    may_have_block: bool,
}

/// Returns the grant of a request that was sent at `sent`, after this many resets.
pub(super) fn grant(lock: &RedisLock, token: u64, sent: Time, resets: u64) -> Grant {
    let state = RedisHold { token: token.into(), resets: resets.into(), ending: Mutex::default() };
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
    let mut ending = state.ending.lock().await;
    if ending.is_releasing {
        return Ok(());
    }
    ending.may_have_block = true;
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
    let mut may_have_block = false;
    if let Some(state) = hold.state::<RedisHold>() {
        let mut ending = state.ending.lock().await;
        ending.is_releasing = true;
        may_have_block = ending.may_have_block;
    }
    let existed = lock.release(node, hold.attempt.id, None).await?;
    if may_have_block {
        Box::pin(lock.release(node, block_id(hold.attempt.id), None)).await?;
    }
    Ok(existed && !may_have_block)
}
