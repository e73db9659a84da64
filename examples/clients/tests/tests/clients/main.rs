//! Tests the adapters and the example projects on real servers.

mod busy_pool;
mod diesel_example;
#[path = "../../../../../crates/pilotman-sqlx/tests/sqlx/guard.rs"]
mod guard;
mod pools;
mod projects;
#[path = "../../../../../crates/pilotman-sqlx/tests/sqlx/service.rs"]
mod service;
mod table;
mod transactions;

use std::sync::atomic::{AtomicU32, Ordering};

use pilotman::{Error, ErrorKind};

fn url_of(server: &str) -> String {
    pilotman_testkit::servers::shared(server).unwrap().url().to_owned()
}

/// Returns a name that no other test uses.
fn unique(name: &str) -> String {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    format!("{name}_{}", NEXT.fetch_add(1, Ordering::Relaxed))
}

#[track_caller]
fn assert_error(error: &Error, kind: ErrorKind, words: &str) {
    assert!(error.kind() == kind && error.to_string().contains(words), "{:?}: {error}", error.kind());
}
