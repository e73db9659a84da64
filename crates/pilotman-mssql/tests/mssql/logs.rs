//! Tests what a login does to the program's log. Loggers are global, so each test has a process of its own.

use std::env;
use std::process::Command;

use pilotman_mssql::TlsMode;
use pilotman_testkit::harness;
use tracing::Level;

use crate::common::{locks_with, options, server, with_timeout};

const IS_CHILD: &str = "PILOTMAN_TEST_LOGS";
const OWN_EVENT: &str = "the program has logged in";
const FALSE_WARNING: &str = "TLS encryption is not enabled";

struct Logger;

impl log::Log for Logger {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        println!("{} {}: {}", record.level(), record.target(), record.args());
    }

    fn flush(&self) {}
}

#[tokio::main]
async fn log_in() {
    let server = server();
    let locks = locks_with(options(&server).tls(TlsMode::Require));
    with_timeout("the lock is granted", locks.mutex("m").acquire()).await.unwrap().finish().await.unwrap();
    tracing::event!(Level::WARN, "{OWN_EVENT}");
}

/// Runs `test` again in a child, which installs its log and logs in. Returns that log, or `None` in the child.
fn log_of(test: &str, install: fn()) -> Option<String> {
    if env::var_os(IS_CHILD).is_some() {
        install();
        log_in();
        return None;
    }
    let mut child = Command::new(env::current_exe().unwrap());
    let output = child.args(harness::only(&format!("logs::{test}"))).env(IS_CHILD, "1").output().unwrap();
    assert!(output.status.success(), "{output:?}");
    Some(String::from_utf8(output.stdout).unwrap())
}

#[test]
fn logger_still_gets_events_after_a_login() {
    let install = || {
        log::set_logger(&Logger).unwrap();
        log::set_max_level(log::LevelFilter::Trace);
    };
    let Some(log) = log_of("logger_still_gets_events_after_a_login", install) else { return };
    assert!(log.contains(OWN_EVENT), "{log}");
    assert!(!log.contains(server().credentials().1), "{log}");
    // The backend's page names this target, for a filter.
    let mut warnings = log.lines().filter(|line| line.contains(FALSE_WARNING));
    assert!(warnings.all(|line| line.contains("WARN tiberius::client::connection: ")), "{log}");
}

#[test]
fn subscriber_gets_no_false_warning_about_encryption() {
    let install = || tracing_subscriber::fmt().init();
    let Some(log) = log_of("subscriber_gets_no_false_warning_about_encryption", install) else { return };
    assert!(log.contains(OWN_EVENT) && !log.contains(FALSE_WARNING), "{log}");
}
