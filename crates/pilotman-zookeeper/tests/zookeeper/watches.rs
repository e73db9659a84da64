//! Tests watches that the driver can't restore on a new connection, and waits that must not spin.

use pilotman_core::{Locks, Primitive, Release};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::proxy::{Cut, Proxy, Traffic};
use pilotman_testkit::servers::zookeeper::{SASL_PASSWORD, SASL_USER, Security, ZooKeeper as Server};

use crate::common::{
    WAIT_LIMIT, client, eventually, locks, locks_with, ms, options, packet_length, unique, wait_for_grant,
    wait_for_queue, waiter, zookeeper,
};

/// Cuts the connection while `ours` is watching its holds, waiting for locks and observing an election.
async fn assert_survives_cut(proxy: &Proxy, ours: &Locks, others: &Locks, prefix: &str) {
    let (mut guards, mut waits) = (Vec::new(), Vec::new());
    for _ in 0..4 {
        let guard = ours.mutex(unique(prefix)).acquire().await.unwrap();
        tokio::spawn(guard.lost());
        guards.push(guard);
        let name = unique(prefix);
        waits.push((others.mutex(&name).acquire().await.unwrap(), waiter(&ours.mutex(&name))));
        eventually("the waiter has queued", || async {
            others.inspect(&name, Primitive::Mutex).await.unwrap().waiters == Some(1)
        })
        .await;
    }
    let mut observer = ours.election(unique(prefix)).observe();
    tokio::spawn(async move { while observer.next().await.is_ok() {} });
    tokio::time::sleep(ms(300)).await;
    // Delay the replies, so that the driver resends all its watches before it gets the first reply.
    proxy.delay(ms(0), ms(20));
    proxy.cut(Cut::Reset);
    for (guard, waiting) in waits {
        guard.release().await.unwrap();
        wait_for_grant(waiting).await.0.release().await.unwrap();
    }
    for guard in guards {
        assert_eq!(guard.release().await.unwrap(), Release::Released);
    }
    ours.close().await;
    others.close().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it starts a server"]
async fn holds_survive_a_cut_if_sasl_is_required() {
    keep_defaults();
    let server = Server::start_with(Security::Sasl, &["fips-mode=false"]).unwrap();
    let proxy = Proxy::in_front_of(server.port()).unwrap();
    let [ours, others] = [proxy.port(), server.port()]
        .map(|port| locks_with(options(port).session_timeout(ms(20_000)).sasl_digest_md5(SASL_USER, SASL_PASSWORD)));
    assert_survives_cut(&proxy, &ours, &others, "sasl").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: the waiters fall back to polling"]
async fn holds_survive_a_cut_if_watches_exceed_one_request() {
    keep_defaults();
    let proxy = Proxy::in_front_of(zookeeper()).unwrap();
    let ours = locks_with(options(proxy.port()).session_timeout(ms(20_000)));
    let others = locks_with(options(zookeeper()));
    // With names this long, the watched paths exceed the 128 KiB that the driver can restore in one request.
    assert_survives_cut(&proxy, &ours, &others, &"x".repeat(50_000)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it counts requests for a second"]
async fn waiter_with_lower_permit_count_does_not_spin() {
    let (proxy, others, name) = (Proxy::in_front_of(zookeeper()).unwrap(), locks(zookeeper()), unique("limits"));
    let semaphore = others.semaphore(&name, 2);
    let guards = [semaphore.acquire().await.unwrap(), semaphore.acquire().await.unwrap()];
    let ours = locks(proxy.port());
    let waiting = waiter(&ours.semaphore(&name, 1));
    wait_for_queue(&client(zookeeper()).await, &format!("/{name}"), 3).await;
    let before = proxy.request_bytes();
    tokio::time::sleep(ms(1000)).await;
    let sent = proxy.request_bytes() - before;
    assert!(sent < 2000, "an idle waiter sent {sent} bytes");
    for guard in guards {
        assert!(!waiting.is_finished());
        guard.release().await.unwrap();
    }
    wait_for_grant(waiting).await.0.release().await.unwrap();
}

/// Starts a proxy that drops all watch events, as newer servers do while a SASL login is incomplete.
fn proxy_without_events() -> Proxy {
    const EVENT_ID: [u8; 4] = (-1i32).to_be_bytes();
    let proxy = Proxy::rewriting(zookeeper(), packet_length, || {
        |traffic, _| match traffic {
            Traffic::Reply(reply) if reply[4..].starts_with(&EVENT_ID) => reply.clear(),
            _ => {}
        }
    });
    proxy.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_without_an_event_are_noticed_after_a_reconnection() {
    let proxy = proxy_without_events();
    let (ours, others) = (locks_with(options(proxy.port()).session_timeout(ms(20_000))), locks(zookeeper()));
    let client = client(zookeeper()).await;
    let mut waits = Vec::new();
    let (mutex, permit) = (unique("mutex"), unique("permit"));
    for (name, theirs, waiting) in [
        (&mutex, others.mutex(&mutex).acquire().await, waiter(&ours.mutex(&mutex))),
        (&permit, others.semaphore(&permit, 1).acquire().await, waiter(&ours.semaphore(&permit, 1))),
    ] {
        wait_for_queue(&client, &format!("/{name}"), 2).await;
        waits.push((theirs.unwrap(), waiting));
    }
    // Renewals read only one of the watched nodes. Keep one hold from before and one from after the deleted one.
    let names = [(); 3].map(|()| unique("held"));
    let (mut guards, mut losses) = (Vec::new(), Vec::new());
    for name in &names {
        let guard = ours.mutex(name).acquire().await.unwrap();
        losses.push(tokio::spawn(guard.lost()));
        guards.push(guard);
    }
    tokio::time::sleep(ms(300)).await;
    client.delete(&format!("/{}/lock-0000000000", names[1]), None).await.unwrap();
    let mut waiters = Vec::new();
    for (guard, waiting) in waits {
        guard.release().await.unwrap();
        waiters.push(waiting);
    }
    proxy.cut(Cut::Reset);
    for waiting in waiters {
        wait_for_grant(waiting).await.0.release().await.unwrap();
    }
    tokio::time::timeout(WAIT_LIMIT, losses.remove(1)).await.expect("the holder should report the loss").unwrap();
    guards[0].ensure_held().unwrap();
    guards[2].ensure_held().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: the waiter checks its queue after 30 s"]
async fn waiter_gets_the_lock_without_an_event() {
    keep_defaults();
    let proxy = proxy_without_events();
    let (ours, others, name) = (locks(proxy.port()), locks(zookeeper()), unique("timer"));
    let guard = others.mutex(&name).acquire().await.unwrap();
    let waiting = waiter(&ours.mutex(&name));
    wait_for_queue(&client(zookeeper()).await, &format!("/{name}"), 2).await;
    tokio::time::sleep(ms(300)).await;
    guard.release().await.unwrap();
    wait_for_grant(waiting).await.0.release().await.unwrap();
}
