//! Tells an old primary from a server that is read-only for another reason.
//!
//! A switchover makes the old primary read-only, and may leave its sessions open. Their locks are void once the new
//! primary grants its own. But a provider also makes a server read-only when its disk is full, and no holder may be
//! stopped for that. So a session on a read-only server logs in afresh at each heartbeat. It ends only if that login
//! reaches a *successor*: another server, which is writable.

use std::future::pending;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use pilotman_core::backend::{BackendError, BoxFuture};
use pilotman_core::clock::{Clock, Sleep, Time};
use pilotman_core::unstable::logs;
use pilotman_core::{ErrorKind, Result};
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// The longest pause after refused logins, in heartbeats. The pause doubles, because the server may lock the account.
const MAX_PAUSE_HEARTBEATS: u32 = 64;

/// The latest search for a writable server. A client's sessions share it, so that they need only one login.
#[derive(Debug, Default)]
pub struct PrimarySearch(tokio::sync::Mutex<Outcome>);

#[derive(Debug, Default, Clone)]
struct Outcome {
    server: Option<String>,
    valid_until: Time,
    pause_heartbeats: u32,
}

impl PrimarySearch {
    async fn run(
        &self,
        clock: &Arc<dyn Clock>,
        heartbeat: Duration,
        login: impl Future<Output = Result<Option<String>>>,
    ) -> Outcome {
        let mut latest = self.0.lock().await;
        if clock.now() >= latest.valid_until {
            let found = login.await.inspect_err(|error| logs::debug!(%error, "no writable server was found"));
            let pause_heartbeats = match &found {
                Err(error) if error.kind() == ErrorKind::Misconfigured && !error.is_read_only() => {
                    (latest.pause_heartbeats * 2).clamp(1, MAX_PAUSE_HEARTBEATS)
                }
                _ => 1,
            };
            let valid_until = clock.now().after(heartbeat.saturating_mul(pause_heartbeats));
            *latest = Outcome { server: found.ok().flatten(), valid_until, pause_heartbeats };
        }
        latest.clone()
    }
}

/// Looks for the successor of one session's server. It has a task of its own, so that a slow login costs no hold.
#[derive(Debug, Default)]
pub struct SuccessorWatch {
    task: Mutex<Option<JoinHandle<()>>>,
    is_found: watch::Sender<bool>,
}

impl SuccessorWatch {
    fn task(&self) -> MutexGuard<'_, Option<JoinHandle<()>>> {
        self.task.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts to look, unless that is under way. `server` identifies the session's server, which is read-only.
    /// `log_in` identifies the writable server that a new login reaches.
    pub fn start<F>(
        &self,
        server: String,
        search: Arc<PrimarySearch>,
        clock: Arc<dyn Clock>,
        heartbeat: Duration,
        log_in: impl Fn() -> F + Send + 'static,
    ) where
        F: Future<Output = Result<Option<String>>> + Send + 'static,
    {
        let mut task = self.task();
        if task.as_ref().is_some_and(|task| !task.is_finished()) {
            return;
        }
        let is_found = self.is_found.clone();
        *task = Some(tokio::spawn(async move {
            loop {
                let login = log_in();
                let outcome = search.run(&clock, heartbeat, login).await;
                if let Some(writable) = outcome.server {
                    // The session's own server may have become writable again.
                    is_found.send_replace(writable != server);
                    return;
                }
                Sleep::until(clock.clone(), outcome.valid_until).await;
            }
        }));
    }

    /// Stops looking.
    pub fn stop(&self) {
        if let Some(task) = self.task().take() {
            task.abort();
        }
    }

    /// Completes when a successor has been found.
    pub fn found(&self) -> BoxFuture<'static, ()> {
        let mut is_found = self.is_found.subscribe();
        Box::pin(async move {
            if is_found.wait_for(|is_found| *is_found).await.is_err() {
                pending::<()>().await;
            }
        })
    }
}

impl Drop for SuccessorWatch {
    fn drop(&mut self) {
        self.stop();
    }
}
