//! Tests requests that reach etcd after their attempt was given up.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use pilotman_core::{LockOptions, Locks};
use pilotman_etcd::{Etcd, EtcdBackend};
use pilotman_testkit::proxy::{Client, Proxy, Traffic};
use pilotman_testkit::servers::etcd::EtcdCluster;
use pilotman_testkit::wait::{self, with_timeout};

use crate::common::*;

// HTTP/2. A frame starts with three bytes for the length of its payload, and one for its type.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
pub(crate) const FRAME_HEADER: usize = 9;
pub(crate) const DATA: u8 = 0;

pub(crate) fn frame_length(bytes: &[u8]) -> Option<usize> {
    let [a, b, c] = *bytes.first_chunk()?;
    Some(if &[a, b, c] == b"PRI" { PREFACE.len() } else { FRAME_HEADER + u32::from_be_bytes([0, a, b, c]) as usize })
}

#[derive(Default)]
struct Steps {
    is_armed: AtomicBool,
    is_held: AtomicBool,
    may_deliver: AtomicBool,
    may_close: AtomicBool,
}

/// Starts a proxy that holds back the first message that `is_target`. Nothing else passes on that connection from then
/// on, so etcd never learns that the client has cancelled the request.
fn delaying(cluster: &EtcdCluster, steps: Arc<Steps>, is_target: fn(&[u8]) -> bool) -> Proxy {
    let new_hook = move || {
        let (steps, mut is_cut) = (steps.clone(), false);
        move |traffic: Traffic<'_>, _: Client<'_>| match traffic {
            Traffic::Request(frame) if is_cut => frame.clear(),
            Traffic::Request(frame) => {
                let is_message = frame[3] == DATA && frame.len() > FRAME_HEADER;
                if is_message && is_target(frame) && steps.is_armed.swap(false, SeqCst) {
                    is_cut = true;
                    steps.is_held.store(true, SeqCst);
                    wait::eventually("the request may go on", || steps.may_deliver.load(SeqCst));
                }
            }
            Traffic::EndOfRequests if is_cut => {
                wait::eventually("the request has had its effect", || steps.may_close.load(SeqCst));
            }
            Traffic::Reply(frame) if is_cut => frame.clear(),
            Traffic::Reply(_) | Traffic::EndOfRequests => {}
        }
    };
    Proxy::rewriting(cluster.ports()[0], frame_length, new_hook).unwrap()
}

/// Returns the number of entries that the member has applied. A write counts even if it fails.
fn raft_index(cluster: &EtcdCluster) -> u64 {
    run(cluster, &["endpoint", "status"]).split(',').nth(8).unwrap().trim().parse().unwrap()
}

async fn late_request_leaves_no_holder(cluster: &EtcdCluster, is_target: fn(&[u8]) -> bool) {
    let steps = Arc::new(Steps::default());
    let proxy = delaying(cluster, steps.clone(), is_target);
    let backend = EtcdBackend::new(Etcd::from_url(&format!("etcd://127.0.0.1:{}/app", proxy.port())).unwrap());
    // The client leaves the silent connection after a third of this time.
    let options = LockOptions::default().operation_timeout(Duration::from_secs(6));
    let locks = Locks::builder(backend).options(options).build();
    let mutex = locks.mutex("late").lease(LONG_LEASE).retry_unreachable();
    locks.check().await.unwrap();

    steps.is_armed.store(true, SeqCst);
    let attempt = spawn_waiter(&mutex);
    wait::until("the request is held back", || steps.is_held.load(SeqCst)).await;
    attempt.abort();
    with_timeout("the next attempt succeeds", mutex.acquire()).await.unwrap().finish().await.unwrap();
    wait_for_keys(cluster, "", 0);

    let before = raft_index(cluster);
    steps.may_deliver.store(true, SeqCst);
    wait::eventually("etcd applies the late request", || raft_index(cluster) > before);
    steps.may_close.store(true, SeqCst);
    wait_for_keys(cluster, "", 0);
    take(&open(cluster).mutex("late")).await.finish().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn late_grant_of_a_lease_leaves_no_holder() {
    let Some(cluster) = start(1, &[]) else { return };
    late_request_leaves_no_holder(&cluster, |_| true).await;
    assert_eq!(leases(&cluster).len(), 1, "the late request was a grant, and took effect");
}

#[tokio::test(flavor = "multi_thread")]
async fn late_write_of_a_key_leaves_no_holder() {
    let Some(cluster) = start(1, &[]) else { return };
    late_request_leaves_no_holder(&cluster, |frame| frame.windows(5).any(|bytes| bytes == b"late/")).await;
    assert_eq!(leases(&cluster), [""; 0]);
}
