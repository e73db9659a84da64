//! Restarts, promotions and flushes, after which the server lacks a lock that is still held.

mod connections;
mod pauses;
mod write_back;

use pilotman_core::{Guard, Lock, LossReason, Release};

use crate::common::{SHORT_TIMEOUT, within};

/// Waits until the holder has noticed its loss. With the default lease, that is before its next renewal.
async fn noticed(guard: &Guard) {
    assert_eq!(within("the holder notices", SHORT_TIMEOUT, guard.lost()).await, LossReason::Gone);
}

/// Asserts that the holder notices its loss, and keeps the rival out until the guard is dropped.
async fn assert_blocks_until_dropped(guard: Guard, rival: &Lock) {
    noticed(&guard).await;
    assert!(rival.try_acquire().await.unwrap().is_none(), "the rival holds the lock beside a holder that is stopping");
    let token = guard.token();
    assert_eq!(guard.release().await.unwrap(), Release::AlreadyLost(LossReason::Gone));
    let next = within("the block ends with the guard", SHORT_TIMEOUT, rival.acquire()).await.unwrap();
    assert!(next.token() > token);
    next.release().await.unwrap();
}
