//! Tests the answers that MinIO doesn't give, with a scripted server on loopback.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use object_store::memory::InMemory;
use pilotman_core::{Error, ErrorKind, LockOptions, Locks};
use pilotman_s3::{S3, URL_FORMAT};
use pilotman_testkit::servers::minio;

/// Reads a request, and returns its head and its body.
pub(crate) fn read_request(stream: &TcpStream) -> (String, Vec<u8>) {
    let (mut reader, mut head) = (BufReader::new(stream), String::new());
    while !head.ends_with("\r\n\r\n") && reader.read_line(&mut head).unwrap() > 0 {}
    let lower = head.to_lowercase();
    let length = lower.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    reader.read_exact(&mut body).unwrap();
    (head, body)
}

/// Returns the error of an attempt on a server that answers each request's head with a status and a body.
async fn attempt(answer: impl Fn(&str) -> (u16, &'static str) + Send + 'static) -> Error {
    let listener = TcpListener::bind(pilotman_testkit::net::free_address()).unwrap();
    let url = minio::url(listener.local_addr().unwrap().port(), "");
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let head = read_request(&stream).0.to_lowercase();
            let reads_probe = head.starts_with("get") && head.contains("/probe ");
            let (status, body) = if reads_probe { (404, "<Code>NoSuchKey</Code>") } else { answer(&head) };
            let head =
                format!("HTTP/1.1 {status} X\r\netag: \"1\"\r\nconnection: close\r\ncontent-length: {}", body.len());
            // No call has time for this pause, so a transient error ends it at once.
            stream.write_all(format!("{head}\r\nretry-after: 3600\r\n\r\n{body}").as_bytes()).unwrap();
        }
    });
    // Each request needs a new connection, which a busy machine may not make within the default timeout.
    let options = LockOptions::default().operation_timeout(Duration::from_secs(10));
    let locks = Locks::builder(S3::from_url(&url).unwrap().into_backend().unwrap()).options(options).build();
    locks.mutex("a").try_acquire().await.unwrap_err()
}

#[tokio::test]
async fn store_that_ignores_a_condition_is_refused() {
    for (honoured, ignored) in [("if-match:", "ignores If-None-Match"), ("if-none-match:", "ignores If-Match")] {
        let error = attempt(move |head| (if head.contains(honoured) { 412 } else { 200 }, "")).await;
        assert!(error.kind() == ErrorKind::Misconfigured && error.to_string().contains(ignored), "{error}");
    }
}

#[tokio::test]
async fn failures_are_never_contention_and_quote_no_token() {
    const EXPIRED: &str =
        "<Error><Code>ExpiredToken</Code><Message>Expired.</Message><Token-0>hunter2</Token-0></Error>";
    for (status, body, kind, expected) in [
        (
            503,
            "<Error><Code>SlowDown</Code><Message>Reduce the rate.</Message></Error>",
            ErrorKind::Unavailable,
            "SlowDown",
        ),
        (502, "", ErrorKind::Unavailable, "502"),
        (404, "no route to the service", ErrorKind::Unavailable, "Error performing GET"),
        (501, "", ErrorKind::Misconfigured, "conditional writes"),
        (301, "", ErrorKind::Misconfigured, "region"),
        (400, EXPIRED, ErrorKind::Misconfigured, "ExpiredToken"),
    ] {
        // The probe passes, so the failure hits the lock.
        let error = attempt(move |head| if head.contains("/probe ") { (412, "") } else { (status, body) }).await;
        let text = format!("{error} {error:?}");
        assert!(error.kind() == kind && text.contains(expected) && !text.contains("hunter2"), "{status}: {text}");
    }
}

#[tokio::test]
async fn own_store_needs_no_date_header() {
    let store = Arc::new(InMemory::new());
    let [one, other] = [(); 2].map(|()| Locks::new(S3::object_store(store.clone()).into_backend().unwrap()));
    let guard = one.mutex("a").acquire().await.unwrap();
    assert!(guard.token() > Some(1_700_000_000_000_000), "tokens follow the store's clock: {:?}", guard.token());
    assert!(other.mutex("a").try_acquire().await.unwrap().is_none());
    guard.finish().await.unwrap();
    assert!(other.mutex("a").try_acquire().await.unwrap().is_some());
}

#[test]
fn invalid_urls_are_refused() {
    for (url, expected) in [
        ("s3://", "bucket"),
        ("s3://host:9000/bucket", "endpoint="),
        ("s3://key:hunter2@bucket", "no server or user"),
        ("s3://b/x//y", "prefix"),
        ("s3://b?region=eu%20west", "region"),
        ("s3://b?endpoint=host:9000", "endpoint"),
        ("s3://b?endpoint=http://u:hunter2@host", "endpoint"),
        ("s3://b?secret-access-key=hunter2", "belong together"),
        ("s3://b?access-key-id=a%0Ab&secret-access-key=hunter2", "invalid character"),
    ] {
        let error = URL_FORMAT.open(url).unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains("hunter2"), "{url}: {error}");
    }
    let (backend, _) = URL_FORMAT.open("s3://b?access-key-id=a&secret-access-key=hunter2").unwrap();
    assert!(!format!("{backend:?}").contains("hunter2"));
}
