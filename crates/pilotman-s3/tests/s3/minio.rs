//! Tests the backend on MinIO.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, SystemTime};

use pilotman_core::{ErrorKind, LockOptions, Locks};
use pilotman_s3::S3;
use pilotman_testkit::servers::{minio, shared_or_skip};
use pilotman_testkit::unique;

use crate::scripted::read_request;

fn port() -> Option<u16> {
    minio::port_of(shared_or_skip("minio")?.url())
}

fn open(url: &str) -> Locks {
    let mut limits = LockOptions::default().operation_timeout(Duration::from_secs(20));
    limits.lease = Some(Duration::from_secs(600));
    Locks::builder(S3::from_url(url).unwrap().into_backend().unwrap()).options(limits).build()
}

/// Starts a proxy that logs the method of each request. Like nginx, it replaces `Date`, by a clock that is `ahead`.
/// Returns its port and the log.
fn start_proxy(port: u16, ahead: Duration) -> (u16, Arc<Mutex<Vec<String>>>) {
    let (listener, log) =
        (TcpListener::bind(pilotman_testkit::net::free_address()).unwrap(), Arc::new(Mutex::new(Vec::new())));
    let result = (listener.local_addr().unwrap().port(), log.clone());
    thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let (head, body) = read_request(&client);
            log.lock().unwrap().extend(head.split(' ').next().map(str::to_owned));
            let mut server = TcpStream::connect(("127.0.0.1", port)).unwrap();
            let head = head.replace("\r\n\r\n", "\r\nconnection: close\r\n\r\n");
            server.write_all(&[head.as_bytes(), &body].concat()).unwrap();
            let mut answer = String::new();
            server.read_to_string(&mut answer).unwrap();
            let date = answer.lines().find(|line| line.starts_with("Date: ")).unwrap();
            let own_date = format!("Date: {}", httpdate::fmt_http_date(SystemTime::now() + ahead));
            client.write_all(answer.replacen(date, &own_date, 1).as_bytes()).unwrap();
        }
    });
    result
}

#[tokio::test]
async fn hold_takes_three_requests_for_a_new_name_and_two_for_a_used_one() {
    let Some(port) = port() else { return };
    let ((proxy, log), prefix) = (start_proxy(port, Duration::ZERO), unique());
    open(&minio::url(proxy, &prefix)).check().await.unwrap();
    assert!(std::mem::take(&mut *log.lock().unwrap()).contains(&"PUT".to_owned()), "a check must probe");
    let locks = open(&minio::url(proxy, &prefix));
    // The first hold begins with the probe.
    for (name, expected) in [("a", "GET PUT PUT GET PUT PUT"), ("b", "GET PUT PUT"), ("a", "PUT PUT")] {
        locks.mutex(name).acquire().await.unwrap().finish().await.unwrap();
        assert_eq!(std::mem::take(&mut *log.lock().unwrap()).join(" "), expected);
    }
}

#[tokio::test]
async fn proxy_whose_clock_is_ahead_ends_no_hold_and_is_reported() {
    let Some(port) = port() else { return };
    let ((proxy, _), prefix) = (start_proxy(port, Duration::from_secs(700)), unique());
    let guard = open(&minio::url(port, &prefix)).mutex("a").acquire().await.unwrap();
    let locks = open(&minio::url(proxy, &prefix));
    assert!(locks.mutex("a").try_acquire().await.unwrap().is_none());
    guard.finish().await.unwrap();
    let findings = format!("{:?}", locks.diagnose().await.unwrap());
    assert!(findings.contains("proxy_pass_header Date"), "{findings}");
}

#[tokio::test]
async fn object_that_is_no_lock_is_left_alone() {
    let Some(port) = port() else { return };
    for content in ["", "invoice,total"] {
        let prefix = unique();
        let (locks, path) = (open(&minio::url(port, &prefix)), format!("/locks/{prefix}/pilotman/mutex/a.json"));
        assert_eq!(minio::request(port, "PUT", &path, content).unwrap().0, 200);
        let error = locks.mutex("a").try_acquire().await.unwrap_err();
        assert!(error.to_string().contains("not a lock"), "{error}");
        assert!(locks.list().await.unwrap().is_empty());
        assert_eq!(minio::request(port, "GET", &path, "").unwrap(), (200, content.to_owned()));
    }
}

#[tokio::test]
async fn doctor_runs_races_and_reports_that_minio_recreates_objects() {
    let Some(port) = port() else { return };
    let findings = open(&minio::url(port, &unique())).diagnose().await.unwrap();
    let summary: Vec<_> = findings.iter().map(|finding| format!("{} {}", finding.severity, finding.about)).collect();
    assert_eq!(summary, ["note deleted-object", "fine conditions", "fine clock"], "{findings:?}");
}

#[tokio::test]
async fn mistakes_are_explained_without_secrets() {
    let Some(port) = port() else { return };
    let url = minio::url(port, "");
    for (url, expected) in [
        (url.replace("s3://locks", "s3://absent"), "create the bucket"),
        (url.replace(minio::SECRET, "hunter2"), "SignatureDoesNotMatch"),
    ] {
        let error = open(&url).mutex("a").try_acquire().await.unwrap_err();
        let text = format!("{error} {error:?}");
        assert!(
            error.kind() == ErrorKind::Misconfigured && text.contains(expected) && !text.contains("hunter2"),
            "{text}"
        );
    }
}
