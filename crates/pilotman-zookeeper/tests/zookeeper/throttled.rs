//! An overloaded server may reject any request (`throttledOpWaitTime`). A proxy simulates that for chosen requests.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};

use pilotman_core::backend::Severity;
use pilotman_core::{HoldState, Primitive};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::proxy::{Proxy, Traffic};

use crate::common::{eventually, has_opcode, locks, ms, packet_length, unique, zookeeper};

const GET_DATA: i32 = 4;
const MULTI_READ: i32 = 22;
const THROTTLED: [u8; 4] = (-127_i32).to_be_bytes();

/// How the proxy rejects a request.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Rejection {
    Throttle,
    HangUp,
}

fn start_proxy(rejection: Rejection, is_throttled: fn(&[u8]) -> bool) -> Proxy {
    let proxy = Proxy::rewriting(zookeeper(), packet_length, move || {
        let mut throttled_ids = HashSet::new();
        move |traffic, client| match traffic {
            Traffic::Request(request) if is_throttled(request) => {
                throttled_ids.insert(request[4..8].to_vec());
                if rejection == Rejection::HangUp {
                    request.clear();
                    client.close();
                }
            }
            Traffic::Reply(reply) if reply.get(4..8).is_some_and(|id| throttled_ids.remove(id)) => {
                reply[16..20].copy_from_slice(&THROTTLED);
            }
            _ => {}
        }
    });
    proxy.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn throttled_check_of_rights_is_no_problem() {
    let proxy =
        start_proxy(Rejection::Throttle, |request| String::from_utf8_lossy(request).contains("pilotman-doctor"));
    let findings = locks(proxy.port()).diagnose().await.unwrap();
    let rights = findings.iter().find(|finding| finding.about == "rights").unwrap();
    assert_eq!(rights.severity, Severity::Note, "{rights}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it waits for a lease to end"]
async fn throttled_read_does_not_count_as_a_renewal_in_real_time() {
    keep_defaults();
    let (port, name) = (zookeeper(), unique("throttled"));
    let proxy =
        start_proxy(Rejection::Throttle, |request| has_opcode(request, GET_DATA) || has_opcode(request, MULTI_READ));
    let ours = locks(proxy.port());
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
        let proxy = start_proxy(rejection, |request| {
            let is_watch = has_opcode(request, GET_DATA) && request.ends_with(&[1]);
            WAS_REJECTED.fetch_or(is_watch, Ordering::SeqCst);
            is_watch
        });
        let mutex = locks(proxy.port()).mutex(&name);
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
