//! Checks that a login leaves no password in the most detailed log.
//!
//! Each login runs in a child process, so that the test also sees what a driver prints. The drivers for ZooKeeper and
//! Oracle don't use the `log` crate.

use std::env;
use std::process::Command;
use std::sync::mpsc;

use pilotman::Locks;
use pilotman_testkit::harness;
use pilotman_testkit::proxy::{Proxy, Traffic};
use pilotman_testkit::servers::zookeeper::{SASL_PASSWORD, SASL_USER, Security, ZooKeeper};
use pilotman_testkit::servers::{shared, zookeeper};
use pilotman_testkit::wait::with_timeout;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::fmt::format::FmtSpan;

/// Gives the child process its URL.
const URL_VARIABLE: &str = "PILOTMAN_TEST_LOGIN_URL";

/// Takes a lock, and prints every event and span.
#[tokio::main]
async fn log_in(url: &str) {
    tracing_subscriber::fmt().with_max_level(LevelFilter::TRACE).with_span_events(FmtSpan::FULL).init();
    let name = format!("logged-{}", std::process::id());
    let locks = Locks::connect(url).await.unwrap();
    let guard = with_timeout("the lock is granted", locks.mutex(name).acquire()).await.unwrap();
    guard.release().await.unwrap();
    locks.close().await;
}

/// Returns a command that runs `test` again, as the child that logs in.
fn child(test: &str, url: &str) -> Command {
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(harness::only(&format!("driver_logs::{test}"))).env(URL_VARIABLE, url);
    command
}

fn output_of(child: &mut Command) -> String {
    let output = child.output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{text}");
    text
}

/// Looks for the secret as text, as a list of bytes, and in hexadecimal.
fn assert_omits(log: &str, secret: &[u8]) {
    let text = String::from_utf8_lossy(secret).into_owned();
    let list = format!("{secret:?}").replace(['[', ']'], "");
    let hex = format!("{secret:02x?}").replace(['[', ']', ',', ' '], "");
    for form in [text, list, hex] {
        assert!(!log.contains(&form), "the log contains {form}:\n{log}");
    }
}

fn packet_length(bytes: &[u8]) -> Option<usize> {
    let length = u32::from_be_bytes(*bytes.first_chunk()?) as usize;
    // A larger "length" is really the text of a four-letter command, or of its answer.
    Some(if length < 1 << 24 { 4 + length } else { bytes.len() })
}

/// Returns the session's password, if this is ZooKeeper's reply to a connect request.
fn session_password(reply: &[u8]) -> Option<&[u8]> {
    // The packet's length, the protocol's version, the timeout and the session's id come first.
    let field = reply.get(20..40)?;
    field.strip_prefix(&16_u32.to_be_bytes())
}

/// Checks both the user's password and the one that the server gives to the session.
fn check_zookeeper(test: &str, port: u16, auth: &str) {
    let (sender, session_passwords) = mpsc::channel();
    let proxy = Proxy::rewriting(port, packet_length, move || {
        let sender = sender.clone();
        let mut is_first_reply = true;
        move |traffic, _| {
            let Traffic::Reply(reply) = traffic else { return };
            if is_first_reply && let Some(password) = session_password(reply) {
                sender.send(password.to_vec()).unwrap();
            }
            is_first_reply = false;
        }
    })
    .unwrap();
    let url = format!("zookeeper://{SASL_USER}:{SASL_PASSWORD}@127.0.0.1:{}?auth={auth}", proxy.port());
    let log = output_of(&mut child(test, &url));
    assert!(log.contains("received connect response"), "the driver's log is missing:\n{log}");
    assert_omits(&log, SASL_PASSWORD.as_bytes());
    assert_omits(&log, &session_passwords.try_recv().expect("the proxy saw a session begin"));
}

#[test]
fn zookeeper_digest_login_logs_no_password() {
    if let Ok(url) = env::var(URL_VARIABLE) {
        return log_in(&url);
    }
    let server = shared(&zookeeper::selected()).unwrap();
    check_zookeeper("zookeeper_digest_login_logs_no_password", server.ports()[0], "digest");
}

#[test]
fn zookeeper_sasl_login_logs_no_password() {
    if let Ok(url) = env::var(URL_VARIABLE) {
        return log_in(&url);
    }
    let server = ZooKeeper::start_with(Security::Sasl, &["fips-mode=false"]).unwrap();
    check_zookeeper("zookeeper_sasl_login_logs_no_password", server.port(), "sasl-digest-md5");
}

#[cfg(feature = "oracle")]
#[test]
fn oracle_login_logs_no_password_and_prints_packets_only_on_request() {
    use pilotman_testkit_oracle::{Settings, StandIn};

    const PASSWORD: &str = "hunter2-of-app";
    const PACKET_HEADING: &str = "Sending packet";
    if let Ok(url) = env::var(URL_VARIABLE) {
        return log_in(&url);
    }
    let settings = Settings { user: "APP".into(), password: PASSWORD.into(), ..Settings::default() };
    let server = StandIn::start_with(settings).unwrap();
    let url = format!("oracle://APP:{PASSWORD}@{}/STANDIN", server.address());
    let mut child = child("oracle_login_logs_no_password_and_prints_packets_only_on_request", &url);

    let log = output_of(child.env_remove("RSO_DEBUG_PACKETS"));
    assert!(log.contains("DEBUG"), "the log is missing:\n{log}");
    assert!(!log.contains(PACKET_HEADING), "{log}");
    assert_omits(&log, PASSWORD.as_bytes());

    let log = output_of(child.env("RSO_DEBUG_PACKETS", "1"));
    assert!(log.contains(PACKET_HEADING), "{log}");
}
