//! Tests a process that runs out of file descriptors.

use std::fs::File;
use std::process::Command;

use pilotman_core::ErrorKind;
use pilotman_testkit::client::keep_defaults;

use crate::common::{locks, unique, zookeeper};

/// Passes the server's port to the child process, which runs the same test with few descriptors.
const PORT_VARIABLE: &str = "PILOTMAN_TEST_DESCRIPTORS_PORT";

#[tokio::test]
async fn first_session_opens_once_descriptors_are_free() {
    keep_defaults();
    let Ok(port) = std::env::var(PORT_VARIABLE) else {
        let script = r#"ulimit -n 64 && exec "$0" first_session_opens_once_descriptors_are_free"#;
        let mut child = Command::new("sh");
        child.args(["-c", script]).arg(std::env::current_exe().unwrap()).env(PORT_VARIABLE, zookeeper().to_string());
        let output = child.output().unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout);
        return assert!(output.status.success() && stdout.contains("1 passed"), "{stdout}");
    };
    let mut files: Vec<_> = std::iter::from_fn(|| File::open("/dev/null").ok()).collect();
    while let Err(error) = locks(port.parse().unwrap()).mutex(unique("descriptors")).acquire().await {
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
        assert!(files.pop().is_some(), "{error}");
    }
}
