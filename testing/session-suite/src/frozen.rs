//! Tests a server that hangs.

use std::time::Instant;

use pilotman_core::ErrorKind;
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::timing::mostly_within;
use pilotman_testkit::wait::within;

use crate::helpers::{HEARTBEAT, SECOND, acquire, client, ms, time_to_loss};
use crate::{OwnServer, assert_nothing_is_left};

/// The loss is reported neither early nor late, and attempts and `close` return.
pub async fn frozen_server_does_not_block_callers_in_real_time(server: &mut impl OwnServer) {
    keep_defaults();
    let locks = client(server).heartbeat(HEARTBEAT).locks();
    let guard = acquire(&locks.mutex("m")).await;
    server.freeze();
    let time = time_to_loss(&guard, Instant::now()).await;
    assert!(time >= HEARTBEAT, "the server must be given time to answer: {time:?}");
    assert!(time < HEARTBEAT * 2 + ms(1500), "{time:?}");
    let attempt = within("the attempt returns", 4 * SECOND, locks.mutex("n").try_acquire_for(ms(300))).await;
    assert_eq!(attempt.unwrap_err().kind(), ErrorKind::Unavailable);
    within("the client closes", 8 * SECOND, locks.close()).await;
    server.thaw();
}

/// Run this with `--no-capture` to see the times.
pub async fn frozen_server_is_reported_within_two_heartbeats_in_real_time(server: &mut impl OwnServer) {
    keep_defaults();
    let (mutex, mut times) = (client(server).heartbeat(HEARTBEAT).locks().mutex("m"), Vec::new());
    for _ in 0..3 {
        let (guard, start) = (acquire(&mutex).await, Instant::now());
        server.freeze();
        times.push(time_to_loss(&guard, start).await);
        server.thaw();
        assert_nothing_is_left(server).await;
    }
    mostly_within("a frozen server, with a heartbeat of 2 s", HEARTBEAT * 2, &times);
}
