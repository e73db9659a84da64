//! An overloaded server may reject any request (`throttledOpWaitTime`). A relay simulates that for chosen requests.

use std::collections::HashSet;
use std::io;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use pilotman_core::backend::Severity;
use pilotman_core::{HoldState, Locks, Primitive};
use pilotman_testkit::client::keep_defaults;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};

use crate::common::{eventually, locks, ms, unique, zookeeper};

const GET_DATA: [u8; 4] = 4_i32.to_be_bytes();
const MULTI_READ: [u8; 4] = 22_i32.to_be_bytes();
const THROTTLED: [u8; 4] = (-127_i32).to_be_bytes();

/// How the relay rejects a request.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Rejection {
    Throttle,
    HangUp,
}

/// Forwards packets, and calls `edit` for each one after the handshake. Stops if that returns `false`.
async fn forward(mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, edit: impl Fn(&mut [u8]) -> bool) -> io::Result<()> {
    let mut is_handshake = true;
    // A larger "length" is really the text of a four-letter admin command.
    while let length @ 0..0x100_0000 = from.read_u32().await? {
        let mut packet = vec![0; length as usize];
        from.read_exact(&mut packet).await?;
        if !std::mem::take(&mut is_handshake) && !edit(&mut packet) {
            break;
        }
        to.write_all(&[&length.to_be_bytes(), packet.as_slice()].concat()).await?;
    }
    Ok(())
}

async fn relay(
    mut client: TcpStream,
    port: u16,
    rejection: Rejection,
    is_throttled: fn(&[u8]) -> bool,
) -> io::Result<()> {
    let mut server = TcpStream::connect(("127.0.0.1", port)).await?;
    let ((from_client, to_client), (from_server, to_server)) = (client.split(), server.split());
    // A request starts with its id and its operation code. A reply starts with the request's id, an 8-byte transaction
    // id and an error code.
    let throttled_ids = Mutex::new(HashSet::<Vec<u8>>::new());
    let requests = forward(from_client, to_server, |request| {
        if is_throttled(request) {
            throttled_ids.lock().unwrap().insert(request[..4].to_vec());
            return rejection == Rejection::Throttle;
        }
        true
    });
    let replies = forward(from_server, to_client, |reply| {
        if throttled_ids.lock().unwrap().remove(&reply[..4]) {
            reply[12..16].copy_from_slice(&THROTTLED);
        }
        true
    });
    tokio::select! {
        result = requests => result,
        result = replies => result,
    }
}

/// Creates a `Locks` whose requests pass through a relay.
async fn throttled_locks(rejection: Rejection, is_throttled: fn(&[u8]) -> bool) -> Locks {
    let (port, listener) = (zookeeper(), TcpListener::bind("127.0.0.1:0").await.unwrap());
    let locks = locks(listener.local_addr().unwrap().port());
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(relay(client, port, rejection, is_throttled));
        }
    });
    locks
}

#[tokio::test(flavor = "multi_thread")]
async fn throttled_check_of_rights_is_no_problem() {
    let ours =
        throttled_locks(Rejection::Throttle, |request| String::from_utf8_lossy(request).contains("pilotman-doctor"))
            .await;
    let findings = ours.diagnose().await.unwrap();
    let rights = findings.iter().find(|finding| finding.about == "rights").unwrap();
    assert_eq!(rights.severity, Severity::Note, "{rights}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it waits for a lease to end"]
async fn throttled_read_does_not_count_as_a_renewal_in_real_time() {
    keep_defaults();
    let (port, name) = (zookeeper(), unique("throttled"));
    let ours =
        throttled_locks(Rejection::Throttle, |request| request[4..8] == GET_DATA || request[4..8] == MULTI_READ).await;
    let guard = ours.mutex(&name).lease(ms(3000)).acquire().await.unwrap();
    locks(port).force_release(&name, Primitive::Mutex).await.unwrap();
    eventually("the loss is reported", || async {
        assert!(guard.renewals() < 8, "a hold whose node was deleted must not be renewed");
        guard.state() == HoldState::Lost
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_watch_is_not_contention() {
    static WAS_REJECTED: AtomicBool = AtomicBool::new(false);
    for rejection in [Rejection::Throttle, Rejection::HangUp] {
        let name = unique("rejected");
        let held = locks(zookeeper()).mutex(&name).acquire().await.unwrap();
        WAS_REJECTED.store(false, Ordering::SeqCst);
        let ours = throttled_locks(rejection, |request| {
            let is_watch = request[4..8] == GET_DATA && request.ends_with(&[1]);
            WAS_REJECTED.fetch_or(is_watch, Ordering::SeqCst);
            is_watch
        });
        let mutex = ours.await.mutex(&name);
        let (waited, ()) = tokio::join!(mutex.try_acquire_for(ms(15_000)), async {
            eventually("a watch is rejected", || async { WAS_REJECTED.load(Ordering::SeqCst) }).await;
            held.release().await.unwrap();
        });
        match waited {
            Ok(guard) => assert!(guard.is_some(), "a free lock was reported as held: {rejection:?}"),
            Err(error) => {
                assert!(rejection == Rejection::Throttle && error.to_string().contains("throttles"), "{error}")
            }
        }
    }
}
