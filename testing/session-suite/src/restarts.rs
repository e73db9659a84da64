//! Tests a server that exits.

use std::time::Instant;

use pilotman_core::ErrorKind;
use pilotman_testkit::timing::mostly_within;

use crate::ServerProcess;
use crate::helpers::{SECOND, acquire, client, time_to_loss};

/// Attempts fail until the server is back. Run this with `--no-capture` to see the times.
pub async fn server_exit_is_reported_within_a_second_in_real_time<F: ServerProcess>(server: &mut F) {
    let mutex = client(server).locks().mutex("m");
    for (what, stop) in [("a shutdown", F::terminate as fn(&mut F)), ("a crash", F::crash)] {
        let mut times = Vec::new();
        for _ in 0..3 {
            let (guard, start) = (acquire(&mutex).await, Instant::now());
            // A separate task times the loss, which may be reported before `stop` returns.
            let time = tokio::spawn(async move { time_to_loss(&guard, start).await });
            stop(server);
            times.push(time.await.unwrap());
            let error = mutex.try_acquire().await.unwrap_err();
            assert!(error.kind() == ErrorKind::Unavailable && error.is_retryable(), "{error}");
            server.restart().await;
        }
        mostly_within(what, SECOND, &times);
    }
}
