//! Tests heartbeats, and how much traffic an idle hold causes.

use pilotman_testkit::proxy::{Proxy, Traffic};

use crate::common::{locks, ms, packet_length, unique, zookeeper};

/// The default lease starts at the last confirmed heartbeat, about a third of the lease ago. So a renewal is almost
/// always due, and renewals would run in a busy loop if they didn't wait for the next heartbeat.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it holds a lock for longer than its lease"]
async fn renewals_wait_for_heartbeats() {
    let proxy = Proxy::in_front_of(zookeeper()).unwrap();
    let locks = locks(proxy.port());
    let guard = locks.mutex(unique("idle")).acquire().await.unwrap();
    let before = proxy.request_bytes();
    tokio::time::sleep(ms(10_000)).await;
    let sent = proxy.request_bytes() - before;
    println!("{sent} bytes");
    // Allow 12 heartbeats, each accompanied by up to three reads: 48 requests of at most 100 bytes.
    assert!(sent < 4800, "an idle hold sent {sent} bytes");
    guard.ensure_held().unwrap();
}

/// ZooKeeper's leader reports an expired session inside the reply, in the result of an operation. The reply's header
/// shows no error.
#[tokio::test(flavor = "multi_thread")]
async fn heartbeat_of_an_expired_session_fails() {
    const REPLY_HEADER: usize = 20;
    const CHECK_OPCODE: i32 = 13;
    const EXPIRED: i32 = -112;
    let header =
        |opcode: i32, is_last: u8, error: i32| [&opcode.to_be_bytes()[..], &[is_last], &error.to_be_bytes()].concat();
    let success_body = [header(CHECK_OPCODE, 0, 0), header(-1, 1, -1)].concat();
    let expired_body = [header(-1, 0, EXPIRED), EXPIRED.to_be_bytes().to_vec(), header(-1, 1, -1)].concat();
    let proxy = Proxy::rewriting(zookeeper(), packet_length, move || {
        let (success_body, expired_body) = (success_body.clone(), expired_body.clone());
        move |traffic, _| {
            if let Traffic::Reply(reply) = traffic
                && reply.get(REPLY_HEADER..) == Some(&success_body)
            {
                let packet = [&reply[4..REPLY_HEADER], &expired_body].concat();
                *reply = [&(packet.len() as u32).to_be_bytes(), &packet[..]].concat();
            }
        }
    })
    .unwrap();
    let locks = locks(proxy.port());
    let error = locks.check().await.unwrap_err();
    assert!(error.to_string().contains("the session has ended"), "{error}");
}
