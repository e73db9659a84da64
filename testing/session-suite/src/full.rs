//! Tests waiters on a server that refuses further logins.

use pilotman_core::Lock;

use crate::FullServer;
use crate::helpers::{acquire_at_once, client, release};
use crate::rivals::{HOLD, busy_mutex};

/// The replica's only session has a hold, so it can't wait without another login.
pub async fn waiter_gets_its_share_once_there_is_room_in_real_time(server: &impl FullServer) {
    let replica = client(server).locks();
    let kept = acquire_at_once(&replica.mutex("kept")).await;
    let mut turns = busy_mutex(server, HOLD).await;
    server.refuse_logins(true).await;
    turns.join(Lock::clone(&replica.mutex("busy")));
    turns.count_next(25).await;

    server.refuse_logins(false).await;
    // These turns take 2 s, which outlasts the pause after a refused login.
    turns.count_next(100).await;
    turns.assert_fair(90).await;
    release(kept).await;
}
