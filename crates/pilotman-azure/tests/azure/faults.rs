//! Tests against a service that hangs, stops, is busy or responds too late.

use std::time::{Duration, Instant};

use pilotman_azure::azure_core::http::Url;
use pilotman_azure::azure_storage_blob::models::LeaseState;
use pilotman_azure::{AzureBackend, AzureBlob};
use pilotman_core::clock::ManualClock;
use pilotman_core::{ErrorKind, HoldState, LossReason, Release};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::proxy::{Cut, Proxy};
use pilotman_testkit::servers::azurite::{Azurite, Mode};
use pilotman_testkit::{needs, servers};
use tokio::net::{TcpSocket, TcpStream};

use crate::common::{
    azurite, clock, key_options, lease_state, locks, locks_with, locks_with_clock, new_container, options, wait_until,
    with_timeout,
};
use crate::front::{StubProxy, error_response};
use crate::shared::account_sas;

pub(crate) fn port_of(endpoint: &str) -> u16 {
    Url::parse(endpoint).unwrap().port().unwrap()
}

pub(crate) fn proxy_in_front_of(endpoint: &str) -> Proxy {
    Proxy::in_front_of(port_of(endpoint)).unwrap()
}

/// Returns the endpoint with another port.
pub(crate) fn with_port(endpoint: &str, port: u16) -> String {
    endpoint.replace(&format!(":{}/", port_of(endpoint)), &format!(":{port}/"))
}

#[tokio::test]
#[ignore = "long: a lease ends at the service"]
async fn frozen_service_blocks_no_caller_and_leaves_no_lease_in_real_time() {
    keep_defaults();
    let mut server = Azurite::start(Mode::Plain).unwrap();
    let endpoint = server.endpoint();
    let one = locks_with(options(&endpoint, "locks").lease(AzureBackend::SHORTEST_LEASE).unwrap());
    let infinite_lease_locks = locks_with(options(&endpoint, "locks").infinite_lease());
    infinite_lease_locks.check().await.unwrap();
    let guard = one.mutex("m").acquire().await.unwrap();
    server.freeze().unwrap();
    let start = Instant::now();
    let error = one.mutex("n").acquire_timeout(Duration::from_millis(300)).await.unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::TimedOut | ErrorKind::Unavailable), "{error}");
    assert!(start.elapsed() < Duration::from_secs(5), "{:?}", start.elapsed());
    // If the service grants this infinite lease after the caller has given up, the backend must release it.
    let _ = infinite_lease_locks.mutex("o").acquire_timeout(Duration::from_millis(300)).await.unwrap_err();
    assert_eq!(with_timeout("the loss is reported", guard.lost()).await, LossReason::Expired);
    assert!(start.elapsed() < Duration::from_secs(25), "reported after {:?}", start.elapsed());
    let released = with_timeout("release returns", guard.release()).await.unwrap();
    assert!(matches!(released, Release::AlreadyLost(LossReason::Expired)));
    server.thaw().unwrap();
    let fresh = locks(&endpoint, "locks");
    for name in ["m", "n", "o"] {
        // The service may have a backlog.
        wait_until("the lock is free again", async || match fresh.mutex(name).acquire().await {
            Ok(guard) => guard.release().await.is_ok(),
            Err(error) => panic_unless_retryable(&error),
        })
        .await;
    }
    with_timeout("close returns", one.close()).await;
    with_timeout("close returns", infinite_lease_locks.close()).await;
}

#[tokio::test]
async fn close_returns_while_service_is_frozen() {
    keep_defaults();
    let mut server = Azurite::start(Mode::Plain).unwrap();
    let locks = locks(&server.endpoint(), "locks");
    let guard = locks.mutex("m").acquire().await.unwrap();
    server.freeze().unwrap();
    let start = Instant::now();
    let error = with_timeout("release returns", guard.release()).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Unavailable && error.is_retryable(), "{error}");
    with_timeout("close returns", locks.close()).await;
    assert!(start.elapsed() < Duration::from_secs(30), "{:?}", start.elapsed());
}

#[tokio::test]
async fn hold_is_lost_when_service_restarts_empty() {
    let mut server = Azurite::start(Mode::Plain).unwrap();
    let endpoint = server.endpoint();
    let (clock, skip_ahead) = clock();
    // The lease must outlast the restart of the service.
    let locks = locks_with_clock(&clock, options(&endpoint, "locks").lease(AzureBackend::LONGEST_LEASE).unwrap());
    let guard = locks.mutex("m").acquire().await.unwrap();
    server.kill().unwrap();
    let error = locks.mutex("n").try_acquire().await.unwrap_err();
    assert!(error.kind() == ErrorKind::Unavailable && error.is_retryable(), "{error}");
    server.restart().unwrap();
    skip_ahead.send(AzureBackend::LONGEST_LEASE / 3).unwrap();
    // The restart has also erased the container, which the backend creates again.
    let reason = with_timeout("the loss is reported", guard.lost()).await;
    assert_eq!(reason, LossReason::Gone);
    wait_until("the service works again", async || match locks.mutex("n").try_acquire().await {
        Ok(Some(guard)) => guard.release().await.is_ok(),
        Ok(None) => false,
        Err(error) => panic_unless_retryable(&error),
    })
    .await;
}

/// Asserts that the error is retryable. Returns `false`, so that `wait_until` tries again.
fn panic_unless_retryable(error: &pilotman_core::Error) -> bool {
    assert!(error.is_retryable(), "{error}");
    false
}

#[tokio::test]
async fn operations_survive_cut_connections() {
    let endpoint = azurite();
    let (_, name) = new_container(&endpoint, "cut").await;
    for cut in [Cut::Close, Cut::Reset] {
        let proxy = proxy_in_front_of(&endpoint);
        let locks = locks_with(key_options(&with_port(&endpoint, proxy.port()), &name));
        let guard = locks.mutex("a").acquire().await.unwrap();
        proxy.cut(cut);
        assert!(locks.mutex("a").try_acquire().await.unwrap().is_none());
        proxy.cut(cut);
        assert_eq!(guard.release().await.unwrap(), Release::Released);
    }
}

#[tokio::test]
async fn lost_responses_are_retried() {
    let endpoint = azurite();
    let (container, name) = new_container(&endpoint, "answers").await;
    for needle in ["x-ms-lease-action: acquire", "if-none-match: *", "DELETE /"] {
        let proxy = proxy_in_front_of(&endpoint);
        let locks = locks_with(key_options(&with_port(&endpoint, proxy.port()), &name));
        proxy.lose_reply(needle, 0);
        let guard = with_timeout("the lock is acquired", locks.mutex("a").acquire()).await.unwrap();
        assert!(locks_with(key_options(&endpoint, &name)).mutex("a").try_acquire().await.unwrap().is_none());
        assert_eq!(guard.release().await.unwrap(), Release::Released, "{needle}");
        assert!(proxy.wait_lost_replies(1, Duration::from_secs(10)), "{needle}");
        assert!(!container.blob_client("a").exists().await.unwrap(), "{needle}");
    }
}

#[tokio::test]
async fn hold_survives_errors_of_busy_service_in_real_time() {
    keep_defaults();
    let endpoint = azurite();
    let (container, name) = new_container(&endpoint, "storm").await;
    let front = StubProxy::in_front_of(port_of(&endpoint));
    let locks =
        locks_with(key_options(&with_port(&endpoint, front.port), &name).lease(AzureBackend::SHORTEST_LEASE).unwrap());
    let guard = locks.mutex("held").acquire().await.unwrap();
    front.respond_with(error_response("503 Server Busy", "ServerBusy"));
    let (start, mut saw_error_code) = (Instant::now(), false);
    for _ in 0..3 {
        let error = locks.mutex("other").acquire().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        assert!(error.is_retryable(), "{error}");
        saw_error_code |= error.to_string().contains("ServerBusy");
    }
    assert!(saw_error_code, "no error contains the service's error code");
    assert!(start.elapsed() < Duration::from_secs(20), "{:?}", start.elapsed());
    assert!(front.answered() >= 8, "each request is repeated: {}", front.answered());
    wait_until("the hold is at risk after a failed renewal", async || guard.state() == HoldState::AtRisk).await;
    front.pass();
    wait_until("a successful renewal ends the risk", async || guard.state() == HoldState::Held).await;
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    locks.mutex("other").acquire().await.unwrap().release().await.unwrap();
    locks.close().await;
    for blob in ["held", "other"] {
        assert!(!container.blob_client(blob).exists().await.unwrap(), "the blob {blob} remains");
    }
}

/// Returns what a proxy, a gateway or a login page sends in response to every request.
fn intermediary_page() -> Vec<u8> {
    b"HTTP/1.1 200 OK\r\ncontent-type: text/html\r\ncontent-length: 6\r\n\r\n<html>".to_vec()
}

#[tokio::test]
async fn renewal_fails_if_an_intermediary_reports_success() {
    let endpoint = azurite();
    let (_, name) = new_container(&endpoint, "page").await;
    let (front, clock) = (StubProxy::in_front_of(port_of(&endpoint)), ManualClock::new());
    let azure = key_options(&with_port(&endpoint, front.port), &name).lease(AzureBackend::SHORTEST_LEASE).unwrap();
    let locks = locks_with_clock(&clock, azure);
    let guard = locks.mutex("a").acquire().await.unwrap();
    front.respond_with(intermediary_page());
    clock.advance(AzureBackend::SHORTEST_LEASE / 3);
    wait_until("the hold is at risk", async || guard.state() == HoldState::AtRisk).await;
    assert_eq!(guard.renewals(), 0);
    clock.advance(AzureBackend::SHORTEST_LEASE * 2 / 3);
    assert_eq!(with_timeout("the loss is reported", guard.lost()).await, LossReason::Expired);
}

#[tokio::test]
async fn acquire_and_release_fail_if_an_intermediary_reports_success() {
    let endpoint = azurite();
    let (container, name) = new_container(&endpoint, "page").await;
    let front = StubProxy::in_front_of(port_of(&endpoint));
    for keep_blobs in [false, true] {
        let locks = locks_with(key_options(&with_port(&endpoint, front.port), &name).keep_blobs(keep_blobs));
        let guard = locks.mutex("a").acquire().await.unwrap();
        front.respond_with(intermediary_page());
        let error = locks.mutex("b").try_acquire().await.unwrap_err();
        assert!(error.kind() == ErrorKind::Unavailable && error.is_retryable(), "{error}");
        assert!(error.to_string().contains("instead of Azure Storage"), "{error}");
        let error = guard.release().await.unwrap_err();
        assert!(error.kind() == ErrorKind::Unavailable && error.is_retryable(), "{error}");
        let blob = container.blob_client("a");
        assert_eq!(lease_state(&blob).await, Some(LeaseState::Leased));
        for error in [locks.check().await.unwrap_err(), locks.list().await.unwrap_err()] {
            assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
        }
        front.pass();
        wait_until("the lease is released", async || lease_state(&blob).await != Some(LeaseState::Leased)).await;
        with_timeout("close returns", locks.close()).await;
    }
}

#[tokio::test]
#[ignore = "long: a signature and a lease end at the service"]
async fn hold_is_lost_when_sas_expires() {
    let endpoint = azurite();
    let (_, name) = new_container(&endpoint, "ends").await;
    let sas = account_sas("rwdl", Duration::from_secs(7));
    let signature = sas.split("sig=").nth(1).unwrap().to_owned();
    let azure = AzureBlob::endpoint(&endpoint, &name).unwrap().sas(sas).unwrap();
    let locks = locks_with(azure.lease(AzureBackend::SHORTEST_LEASE).unwrap());
    let guard = locks.mutex("a").acquire().await.unwrap();
    assert_eq!(with_timeout("the loss is reported", guard.lost()).await, LossReason::Expired);
    assert!(matches!(guard.release().await.unwrap(), Release::AlreadyLost(LossReason::Expired)));
    let error = locks.mutex("a").acquire().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Misconfigured);
    assert!(error.to_string().contains("SAS") && !error.to_string().contains(&signature), "{error}");
    let other = locks_with(key_options(&endpoint, &name));
    with_timeout("the lock is free when its lease ends", other.mutex("a").acquire())
        .await
        .unwrap()
        .release()
        .await
        .unwrap();
}

#[tokio::test]
async fn denied_release_is_retried() {
    let endpoint = azurite();
    let (container, name) = new_container(&endpoint, "refused").await;
    let front = StubProxy::in_front_of(port_of(&endpoint));
    for (status, code) in [("403 Forbidden", "AuthorizationFailure"), ("401 Unauthorized", "InvalidAuthenticationInfo")]
    {
        let locks = locks_with(
            key_options(&with_port(&endpoint, front.port), &name).lease(AzureBackend::LONGEST_LEASE).unwrap(),
        );
        let guard = locks.mutex("a").acquire().await.unwrap();
        front.respond_with(error_response(status, code));
        let error = guard.release().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Misconfigured, "{error}");
        assert!(error.is_retryable() && error.to_string().contains(code), "{error}");
        let answered = front.answered();
        wait_until("the release is retried", async || front.answered() > answered + 2).await;
        front.pass();
        // The release succeeds long before the lease expires. The blob might still exist: the proxy can deny its
        // deletion just before `front.pass()`.
        let start = Instant::now();
        let blob = container.blob_client("a");
        wait_until("the lease is released", async || lease_state(&blob).await != Some(LeaseState::Leased)).await;
        assert!(start.elapsed() < Duration::from_secs(30), "{:?}", start.elapsed());
        with_timeout("close returns", locks.close()).await;
    }
}

#[tokio::test]
async fn force_release_recognizes_its_success_after_lost_response() {
    let endpoint = azurite();
    let (_, name) = new_container(&endpoint, "forced").await;
    let (proxy, holder) = (proxy_in_front_of(&endpoint), locks(&endpoint, &name));
    let _guard = holder.mutex("a").acquire().await.unwrap();
    proxy.lose_reply("x-ms-lease-action: break", 0);
    let admin = locks(&with_port(&endpoint, proxy.port()), &name);
    assert_eq!(admin.force_release("a", pilotman_core::Primitive::Mutex).await.unwrap().len(), 1);
    assert!(proxy.wait_lost_replies(1, Duration::from_secs(10)));
}

/// Runs itself in a child process, in which `localhost` has two loopback addresses.
#[tokio::test]
#[ignore = "long: it waits for a silent address in another process"]
async fn second_address_is_used_if_the_first_is_silent() {
    const CONTAINER_VARIABLE: &str = "PILOTMAN_TWO_ADDRESSES";
    keep_defaults();
    if let Ok(location) = std::env::var(CONTAINER_VARIABLE) {
        let first = tokio::net::lookup_host("localhost:1").await.unwrap().next().unwrap();
        assert_eq!(first.ip().to_string(), "127.0.0.2");
        let (endpoint, name) = location.split_once(' ').unwrap();
        let locks = locks_with(key_options(endpoint, name));
        locks.mutex("a").try_acquire().await.unwrap().unwrap().release().await.unwrap();
        return;
    }
    let endpoint = azurite();
    let (_, name) = new_container(&endpoint, "addresses").await;
    // A listener with a full backlog drops new connections silently.
    let (socket, address) = (TcpSocket::new_v4().unwrap(), ([127, 0, 0, 2], port_of(&endpoint)).into());
    socket.bind(address).unwrap();
    let (_listener, mut backlog) = (socket.listen(0).unwrap(), Vec::new());
    while let Ok(stream) = tokio::time::timeout(Duration::from_millis(250), TcpStream::connect(address)).await {
        backlog.push(stream.unwrap());
    }
    let hosts = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&hosts, "127.0.0.2 localhost\n127.0.0.1 localhost\n").unwrap();
    let child = std::process::Command::new(std::env::current_exe().unwrap())
        .args(["--ignored", "second_address_is_used_if_the_first_is_silent"])
        .env("LD_PRELOAD", servers::program(&needs::NSS_WRAPPER).unwrap())
        .env("NSS_WRAPPER_HOSTS", hosts.path())
        .env(CONTAINER_VARIABLE, format!("{} {name}", endpoint.replace("127.0.0.1", "localhost")))
        .output()
        .unwrap();
    assert!(String::from_utf8_lossy(&child.stdout).contains("ok. 1 passed"), "{child:?}");
}

#[tokio::test]
async fn container_is_created_despite_lost_response() {
    let endpoint = azurite();
    let proxy = proxy_in_front_of(&endpoint);
    proxy.lose_reply("restype=container", 0);
    locks(&with_port(&endpoint, proxy.port()), &crate::common::unique("setup")).check().await.unwrap();
    assert_eq!(proxy.lost_replies(), 1);
}

#[tokio::test]
async fn lost_response_does_not_hide_a_broken_lease() {
    let endpoint = azurite();
    let ((_, name), proxy) = (new_container(&endpoint, "hidden").await, proxy_in_front_of(&endpoint));
    let (ours, others) = (locks(&with_port(&endpoint, proxy.port()), &name), locks(&endpoint, &name));
    let guard = ours.mutex("a").acquire().await.unwrap();
    others.force_release("a", pilotman_core::Primitive::Mutex).await.unwrap();
    let _next = others.mutex("a").acquire().await.unwrap();
    proxy.lose_reply("DELETE /", 0);
    assert_eq!(guard.release().await.unwrap(), Release::AlreadyLost(LossReason::Gone));
}

#[tokio::test]
async fn all_silent_connections_are_replaced_after_one_timeout() {
    keep_defaults();
    let endpoint = azurite();
    let ((_, name), proxy) = (new_container(&endpoint, "pool").await, proxy_in_front_of(&endpoint));
    let locks = locks_with(key_options(&with_port(&endpoint, proxy.port()), &name));
    // Concurrent requests fill the pool with connections.
    proxy.delay(Duration::ZERO, Duration::from_millis(100));
    futures_util::future::try_join_all((0..16).map(|_| locks.check())).await.unwrap();
    proxy.stall_existing();
    let mut failures = 0;
    while let Err(error) = locks.mutex(format!("m{failures}")).try_acquire().await {
        failures += 1;
        assert!(failures < 5, "the attempts keep using the old, silent connections: {error}");
    }
}

#[tokio::test]
async fn listing_is_retried_after_a_lost_response() {
    let endpoint = azurite();
    let ((_, name), proxy) = (new_container(&endpoint, "relist").await, proxy_in_front_of(&endpoint));
    proxy.lose_reply("comp=list", 0);
    assert!(locks(&with_port(&endpoint, proxy.port()), &name).list().await.unwrap().is_empty());
    assert!(proxy.wait_lost_replies(1, Duration::from_secs(10)));
}

#[tokio::test]
async fn listing_reports_a_silent_service_after_the_limit_for_one_page() {
    let silent = std::net::TcpListener::bind(pilotman_testkit::net::free_address()).unwrap();
    let endpoint = format!("http://{}/devstoreaccount1", silent.local_addr().unwrap());
    let (clock, skip_ahead) = clock();
    let locks = locks_with_clock(&clock, key_options(&endpoint, "locks"));
    let listing = tokio::spawn(async move { locks.list().await });
    wait_until("the listing fails", async || {
        skip_ahead.send(Duration::from_millis(250)).unwrap();
        listing.is_finished()
    })
    .await;
    let error = listing.await.unwrap().unwrap_err();
    assert!(error.kind() == ErrorKind::Unavailable && error.to_string().contains("within 10s"), "{error}");
}
