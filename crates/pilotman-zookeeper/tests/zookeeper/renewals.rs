//! Tests how much traffic an idle hold causes.

use pilotman_testkit::proxy::Proxy;

use crate::common::{locks, ms, unique, zookeeper};

/// The confirmed start of the default lease lags by about a third of the lease, so a renewal is almost always due.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it holds a lock for longer than its lease"]
async fn renewals_wait_for_heartbeats() {
    let proxy = Proxy::before(zookeeper()).unwrap();
    let locks = locks(proxy.port());
    let guard = locks.mutex(unique("idle")).acquire().await.unwrap();
    let before = proxy.request_bytes();
    tokio::time::sleep(ms(10_000)).await;
    let sent = proxy.request_bytes() - before;
    println!("{sent} bytes");
    // A dozen heartbeats with up to three reads each, none above 100 bytes.
    assert!(sent < 4800, "an idle hold sent {sent} bytes");
    guard.ensure_held().unwrap();
}
