//! Tests a waiter whose session stops answering.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use pilotman_testkit::client::keep_defaults;

use crate::common::{locks, locks_with, mariadb, unique, until, with_timeout};
use crate::proxy::start_rewriting_proxy;

#[tokio::test]
#[ignore = "long: waits for a heartbeat"]
async fn wait_continues_if_its_session_hangs_after_a_failure() {
    keep_defaults();
    let (name, matched_statements) = (unique("hangs"), Arc::new(AtomicU32::new(0)));
    let count = matched_statements.clone();
    // The first wait (recognized by its one-year timeout) fails, and the release that follows it hangs.
    let rewrite = move |sql: String| {
        let is_affected = sql.contains(",31536000)") || sql.contains("THEN RELEASE_LOCK");
        let fault = is_affected.then(|| count.fetch_add(1, Ordering::SeqCst));
        async move {
            match fault {
                Some(0) => "\x03SIGNAL SQLSTATE '45000'".to_owned(),
                Some(1) => std::future::pending().await,
                // The server must not close the connection, so that only the client can end the hang.
                _ => sql.replace("SET SESSION wait_timeout=", "DO "),
            }
        }
    };
    let guard = locks(mariadb()).mutex(&name).acquire().await.unwrap();
    let mutex = locks_with(start_rewriting_proxy(mariadb(), rewrite).await).mutex(&name);
    let wait = tokio::spawn(async move { mutex.acquire().await.unwrap() });
    until("the session hangs", async || matched_statements.load(Ordering::SeqCst) >= 2).await;
    guard.release().await.unwrap();
    with_timeout("the waiter gets the lock", wait).await.unwrap().finish().await.unwrap();
}
