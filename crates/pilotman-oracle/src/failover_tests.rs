//! Tests the detection of a transparent failover. Only Oracle's client library has that feature, so these tests give
//! the thin driver that library's name.

use std::sync::Arc;
use std::time::Duration;

use pilotman_core::Locks;
use pilotman_core::clock::ManualClock;
use pilotman_testkit::wait::{until, with_timeout};
use pilotman_testkit_oracle::StandIn;

use crate::driver::thin::Thin;
use crate::driver::{Connection, Driver, Failure};
use crate::{Oracle, OracleBackend, SessionOptions};

#[derive(Debug)]
struct NamedOdpi(Thin);

impl Driver for NamedOdpi {
    fn name(&self) -> &'static str {
        "odpi"
    }

    fn connect(&self, limit: Duration) -> Result<Box<dyn Connection>, Failure> {
        self.0.connect(limit)
    }
}

fn backend(stand_in: &StandIn, sessions: SessionOptions) -> OracleBackend {
    let oracle = Oracle::from_url(&stand_in.url()).unwrap().sessions(sessions);
    let driver = NamedOdpi(Thin::new(&oracle).unwrap());
    OracleBackend::with_driver(oracle, Arc::new(driver)).unwrap()
}

#[tokio::test]
async fn transparent_failover_is_a_loss() {
    let stand_in = StandIn::start().unwrap();
    let locks = pilotman_testkit::locks!(backend(&stand_in, SessionOptions::default()));
    let guard = locks.mutex("m").acquire().await.unwrap();
    until("the session passes a check", || stand_in.count_statements(|text| text.contains("SESSIONID")) >= 3).await;
    guard.ensure_held().unwrap();
    stand_in.fail_over(stand_in.locks()[0].sid);
    with_timeout("the loss is reported", guard.lost()).await;
}

/// A busy session is never silent for long enough to be pinged.
#[tokio::test]
async fn busy_session_reports_transparent_failover() {
    let stand_in = StandIn::start().unwrap();
    let clock = ManualClock::new();
    let mut sessions = SessionOptions::default();
    // A long heartbeat, so that advancing the clock ends no session.
    sessions.heartbeat = Duration::from_secs(1_000_000);
    let locks = Locks::builder(backend(&stand_in, sessions)).clock(clock.clone()).build();
    let keep_busy = async || {
        for _ in 0..10 {
            with_timeout("the lock is free", locks.mutex("brief").acquire()).await.unwrap().release().await.unwrap();
            clock.advance(Duration::from_millis(100));
        }
    };
    let guard = locks.mutex("m").acquire().await.unwrap();
    keep_busy().await;
    guard.ensure_held().unwrap();
    stand_in.fail_over(stand_in.locks()[0].sid);
    keep_busy().await;
    with_timeout("the loss is reported", guard.lost()).await;
}
