//! Tests locks and fences in sqlx transactions, against those of the backends.

mod advisory;
mod batches;
mod busy_pool;
mod cluster;
mod current_database;
mod fence;
mod guard;
mod lock;
mod neighbours;
mod open_transaction;
mod service;
mod table;

use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use pilotman::{Error, ErrorKind, Locks};
use pilotman_testkit::servers::shared;

fn url_of(server: &str) -> String {
    shared(server).unwrap().url().to_owned()
}

/// On a busy machine, a new connection may take longer than the default operation timeout.
fn open(url: &str) -> Locks {
    Locks::builder().use_url(url).operation_timeout(Duration::from_secs(60)).build().unwrap()
}

/// Returns a name that no other test uses.
fn unique(name: &str) -> String {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    format!("{name}_{}_{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed))
}

#[track_caller]
fn assert_error(error: &Error, kind: ErrorKind, words: &str) {
    assert!(error.kind() == kind && error.to_string().contains(words), "{:?}: {error}", error.kind());
}

#[test]
fn crate_builds_only_the_selected_driver() {
    for (feature, other) in [("postgres", "sqlx-mysql"), ("mysql", "sqlx-postgres")] {
        let output = Command::new(env!("CARGO"))
            .args(["tree", "--offline", "--package=pilotman-sqlx", "--edges=normal", "--prefix=none"])
            .args(["--features", feature])
            .env("CARGO_RESOLVER_FEATURE_UNIFICATION", "selected")
            .current_dir(env!("CARGO_MANIFEST_DIR"))
            .output()
            .unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let tree = String::from_utf8(output.stdout).unwrap();
        let has = |name: &str| tree.lines().any(|line| line.split(' ').next() == Some(name));
        assert!(has(&format!("sqlx-{feature}")), "{tree}");
        // sqlx needs `tokio-stream` only for its runtime `tokio`.
        for name in [other, "tokio-postgres", "mysql_async", "rustls", "tokio-stream"] {
            assert!(!has(name), "the feature {feature} builds {name}");
        }
    }
}
