//! Tests compatibility with ZooKeeper 3.5, which lacks `multiRead`. A proxy in front of a newer server simulates
//! version 3.5.

use pilotman_core::{HoldState, Primitive};
use pilotman_testkit::proxy::{Proxy, Traffic};

use crate::common::{
    client, eventually, has_opcode, locks, locks_with, options, packet_length, unique, wait_for_grant, wait_for_queue,
    waiter, zookeeper,
};

/// The `multiRead` opcode.
const MULTI_READ: i32 = 22;
/// The error code for an unknown opcode.
const UNIMPLEMENTED: [u8; 4] = (-6_i32).to_be_bytes();

/// Starts a proxy that rejects `multiRead` and closes the connection, like an old server.
fn start_proxy(port: u16) -> Proxy {
    let proxy = Proxy::rewriting(port, packet_length, || {
        let mut rejected_id = None;
        move |traffic, client| match traffic {
            Traffic::Request(request) if rejected_id.is_some() => request.clear(),
            Traffic::Request(request) if has_opcode(request, MULTI_READ) => rejected_id = Some(request[4..8].to_vec()),
            // Replacing the real reply keeps the rejection behind the replies to earlier requests.
            Traffic::Reply(reply) if rejected_id.as_ref().is_some_and(|id| reply[4..].starts_with(id)) => {
                client.send(&[&16_u32.to_be_bytes(), &reply[4..8], &[0; 8], &UNIMPLEMENTED].concat());
                client.close();
                reply.clear();
            }
            _ => {}
        }
    });
    proxy.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_work_without_multi_read() {
    let port = zookeeper();
    let (client, name) = (client(port).await, unique("old"));
    let proxy = start_proxy(port);
    let (ours, others) = (locks_with(options(proxy.port())), locks(port));
    let guard = ours.mutex(&name).acquire().await.unwrap();
    let waiting = waiter(&others.mutex(&name));
    wait_for_queue(&client, &format!("/{name}"), 2).await;
    let inspection = ours.inspect(&name, Primitive::Mutex).await.unwrap();
    assert_eq!((inspection.holders.len(), inspection.waiters), (1, Some(1)), "{inspection:?}");
    // Renewals also read nodes, so they need the fallback too.
    let renewals = guard.renewals();
    eventually("the hold is renewed", || async {
        assert_ne!(guard.state(), HoldState::Lost);
        guard.renewals() > renewals + 1
    })
    .await;
    assert!(proxy.connections() > 1, "no request was rejected");
    guard.release().await.unwrap();
    wait_for_grant(waiting).await.0.release().await.unwrap();
    ours.close().await;
    others.close().await;
}
