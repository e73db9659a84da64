//! Tests compatibility with ZooKeeper 3.5, which lacks `multiRead`. A relay in front of a newer server simulates
//! version 3.5.

use pilotman_core::{HoldState, Primitive};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};

use crate::common::{
    client, eventually, locks, locks_with, options, unique, wait_for_grant, wait_for_queue, waiter, zookeeper,
};

/// The `multiRead` opcode.
const MULTI_READ: [u8; 4] = 22_i32.to_be_bytes();
/// The error code for an unknown opcode.
const UNIMPLEMENTED: [u8; 4] = (-6_i32).to_be_bytes();

/// Forwards requests. Rejects `multiRead` and closes the connection, like an old server.
async fn relay(
    mut client: OwnedReadHalf,
    mut server: OwnedWriteHalf,
    reply_task: tokio::task::JoinHandle<OwnedWriteHalf>,
) {
    let mut is_first = true;
    while let Ok(length) = client.read_u32().await {
        // Such a large "length" is really the text of a four-letter command.
        if length > 1 << 24 {
            break;
        }
        let mut request = vec![0; length as usize];
        if client.read_exact(&mut request).await.is_err() {
            break;
        }
        // The first request opens the session, and has no opcode.
        if !std::mem::take(&mut is_first) && request[4..8] == MULTI_READ {
            drop(server);
            let Ok(mut to_client) = reply_task.await else { return };
            // The length of the reply header, then the header: the request's id, a transaction id of 0, and the error.
            let answer = [&16_u32.to_be_bytes(), &request[..4], &[0; 8], &UNIMPLEMENTED].concat();
            let _ = to_client.write_all(&answer).await;
            return;
        }
        let frame = [&length.to_be_bytes(), request.as_slice()].concat();
        if server.write_all(&frame).await.is_err() {
            break;
        }
    }
}

async fn start_relay(port: u16) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let relay_port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let (from_client, mut to_client) = client.into_split();
            let (mut from_server, to_server) = TcpStream::connect(("127.0.0.1", port)).await.unwrap().into_split();
            let reply_task = tokio::spawn(async move {
                let _ = copy(&mut from_server, &mut to_client).await;
                to_client
            });
            tokio::spawn(relay(from_client, to_server, reply_task));
        }
    });
    relay_port
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_work_without_multi_read() {
    let port = zookeeper();
    let (client, name) = (client(port).await, unique("old"));
    let relay_port = start_relay(port).await;
    let (ours, others) = (locks_with(options(relay_port)), locks(port));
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
    guard.release().await.unwrap();
    wait_for_grant(waiting).await.0.release().await.unwrap();
    ours.close().await;
    others.close().await;
}
