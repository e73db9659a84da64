//! Tests that Azurite starts, and can be restored after injected faults.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use pilotman_testkit::servers::azurite::{Azurite, Mode, endpoint_of};
use pilotman_testkit::servers::{is_skipped, shared};
use pilotman_testkit::wait::LIMIT;

/// Returns the first line of the reply to a request without credentials.
fn status_line(port: u16, limit: Duration) -> Option<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
    stream.set_read_timeout(Some(limit)).unwrap();
    stream.write_all(b"GET /locker/locks/x HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").ok()?;
    let mut bytes = [0; 64];
    let count = stream.read(&mut bytes).ok()?;
    String::from_utf8_lossy(&bytes[..count]).lines().next().map(str::to_owned)
}

#[test]
fn a_shared_server_answers_at_its_url() {
    if is_skipped("azurite") {
        return;
    }
    let server = shared("azurite").unwrap();
    let endpoint = endpoint_of(server.url()).unwrap();
    let port = endpoint.rsplit(':').next().unwrap().trim_end_matches("/locker").parse().unwrap();
    // Without credentials, the service doesn't reveal whether a resource exists.
    assert!(status_line(port, LIMIT).unwrap().starts_with("HTTP/1.1 40"), "{:?}", status_line(port, LIMIT));
}

#[test]
fn a_server_can_be_frozen_killed_and_restarted() {
    if is_skipped("azurite") {
        return;
    }
    let mut server = Azurite::start(Mode::Plain).unwrap();
    let port = server.port();
    assert!(server.url().contains(&server.endpoint()) && server.certificates().is_none());
    assert!(status_line(port, LIMIT).is_some());
    server.freeze().unwrap();
    assert_eq!(status_line(port, Duration::from_secs(2)), None, "a frozen server is silent");
    server.thaw().unwrap();
    assert!(status_line(port, LIMIT).is_some());
    server.kill().unwrap();
    assert!(TcpStream::connect(("127.0.0.1", port)).is_err());
    server.restart().unwrap();
    assert_eq!(server.port(), port);
    assert!(status_line(port, LIMIT).is_some());
}

#[test]
fn a_server_with_tls_has_a_ca_certificate() {
    if is_skipped("azurite") {
        return;
    }
    let server = Azurite::start(Mode::Tokens).unwrap();
    assert!(server.endpoint().starts_with("https://"));
    assert!(server.certificates().unwrap().ca.exists());
}
