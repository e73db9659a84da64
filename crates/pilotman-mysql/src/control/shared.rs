//! Provides the control connections of a backend's waits, with few logins.
//!
//! While waiters take turns, each turn ends with a `KILL QUERY`. One connection is kept for that, and logs out when the
//! turns stop. On a full server it stays for as long as any wait uses it, because getting it back would cost a session.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use pilotman_core::clock::{Clock, Sleep, Time};
use pilotman_core::{Error, Result};
use pilotman_session::ConnectionLimit;

use super::{ControlConnection, is_final};
use crate::connect::{Connector, Identity, Server};

/// How long the connection waits for the next turn. Rarer turns log in about as often as the checks of a wait do.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// The first pause after a refused password. It doubles without a limit, because the server may lock the account.
const FIRST_PASSWORD_PAUSE: Duration = Duration::from_secs(30);
/// The longest pause after a full server has refused a check, in heartbeats. By default, that is 20 s.
const MAX_FULL_PAUSE_HEARTBEATS: u32 = 4;

/// What a wait needs a control connection for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Check,
    EndTurn,
    EndUnwantedWait,
}

/// The state that the waits of one backend share.
#[derive(Default)]
pub(crate) struct SharedControl {
    /// Locked while the connection is in use.
    kept: tokio::sync::Mutex<Option<Kept>>,
    /// Whether the server was full during turns, and the connection hasn't been idle since.
    is_scarce: AtomicBool,
    refusal: Mutex<Option<Refusal>>,
}

struct Kept {
    connection: ControlConnection,
    server: Server,
    until: Time,
}

/// The latest control login, if the server refused its password or was full.
struct Refusal {
    error: Error,
    time: Time,
    pause: Duration,
}

/// A control connection in use. Call [`Self::finish`] after a success; dropping it closes the connection.
pub(super) struct Borrowed<'a> {
    pub(super) connection: ControlConnection,
    /// Whether the connection has just found the wait's session on its server.
    pub(super) has_found_session: bool,
    connector: &'a Arc<Connector>,
    server: &'a Server,
    /// Where the connection stays afterwards, and until when.
    keep: Option<(tokio::sync::MutexGuard<'a, Option<Kept>>, Time)>,
}

impl SharedControl {
    /// Returns the latest refusal, if it is too early to log in for this purpose.
    pub(super) fn standing_refusal(&self, purpose: Purpose, now: Time) -> Option<Error> {
        let refusal = self.refusal();
        let refusal = refusal.as_ref().filter(|refusal| now < refusal.time.after(refusal.pause))?;
        // A login is worth trying if the only other way is to close a session.
        let stands = match purpose {
            Purpose::Check => true,
            Purpose::EndTurn => !ConnectionLimit::is_cause_of(&refusal.error),
            Purpose::EndUnwantedWait => false,
        };
        stands.then(|| refusal.error.clone())
    }

    /// Records the result of a session's login.
    pub(crate) fn note_login<T>(&self, login: &Result<T>) {
        match login {
            // The password is good.
            Ok(_) => drop(self.refusal().take_if(|refusal| !ConnectionLimit::is_cause_of(&refusal.error))),
            // If the kept connection logged out, a session would take its place.
            Err(error) if ConnectionLimit::is_cause_of(error) && self.has_connection() => {
                self.is_scarce.store(true, Ordering::Relaxed);
            }
            Err(_) => {}
        }
    }

    fn has_connection(&self) -> bool {
        !self.kept.try_lock().is_ok_and(|kept| kept.is_none())
    }

    /// Logs the kept connection out.
    pub(crate) async fn close(&self) {
        let kept = self.kept.lock().await.take();
        if let Some(kept) = kept {
            kept.connection.log_out().await;
        }
    }

    fn refusal(&self) -> MutexGuard<'_, Option<Refusal>> {
        self.refusal.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns a connection to the server of the session `identity`: the kept one, or a new one.
pub(super) async fn borrow<'a>(
    connector: &'a Arc<Connector>,
    server: &'a Server,
    identity: &Identity,
    purpose: Purpose,
) -> Result<Borrowed<'a>> {
    let mut slot = connector.control.kept.lock().await;
    let keep_for = if connector.control.is_scarce.load(Ordering::Relaxed) {
        // That spans the pause between two checks.
        Some(connector.mysql.sessions.heartbeat.saturating_mul(2))
    } else {
        (purpose == Purpose::EndTurn).then_some(IDLE_TIMEOUT)
    };
    let keep_until = || connector.environment.now().after(keep_for.unwrap_or_default());

    if let Some(Kept { mut connection, until, .. }) = slot.take().filter(|kept| kept.server == *server) {
        // The connection may have broken, or lead to the old primary after a failover.
        if let Ok(true) = connector.environment.request(connection.exists(identity)).await {
            let keep = Some((slot, keep_until().max(until)));
            return Ok(Borrowed { connection, has_found_session: true, connector, server, keep });
        }
    }

    // Logins for a single use run side by side, so that many waits can end at once.
    let slot = keep_for.is_some().then_some(slot);
    let connection = log_in(connector, server, purpose).await?;
    let keep = slot.map(|slot| (slot, keep_until()));
    Ok(Borrowed { connection, has_found_session: false, connector, server, keep })
}

async fn log_in(connector: &Connector, server: &Server, purpose: Purpose) -> Result<ControlConnection> {
    let control = &connector.control;
    if let Some(refusal) = control.standing_refusal(purpose, connector.environment.now()) {
        return Err(refusal);
    }
    let error = match ControlConnection::open(connector, server).await {
        Ok(connection) => {
            *control.refusal() = None;
            return Ok(connection);
        }
        Err(error) => error,
    };

    let time = connector.environment.now();
    let mut refusal = control.refusal();
    // Several waits can be refused together. Only a login after the pause makes the next one longer.
    let pause = match &*refusal {
        Some(last) if time >= last.time.after(last.pause) => last.pause.saturating_mul(2),
        Some(last) => last.pause,
        None => Duration::ZERO,
    };
    if ConnectionLimit::is_cause_of(&error) {
        control.is_scarce.fetch_or(purpose == Purpose::EndTurn, Ordering::Relaxed);
        let heartbeat = connector.mysql.sessions.heartbeat;
        let pause = pause.clamp(heartbeat, heartbeat.saturating_mul(MAX_FULL_PAUSE_HEARTBEATS));
        *refusal = Some(Refusal { error: error.clone(), time, pause });
    } else if is_final(connector, &error) {
        *refusal = Some(Refusal { error: error.clone(), time, pause: pause.max(FIRST_PASSWORD_PAUSE) });
    }
    Err(error)
}

impl Borrowed<'_> {
    /// Keeps the connection for the next use, or logs it out.
    pub(super) async fn finish(self) {
        let (Some((mut slot, until)), Ok(environment)) = (self.keep, self.connector.environment.get()) else {
            return self.connection.log_out().await;
        };
        *slot = Some(Kept { connection: self.connection, server: self.server.clone(), until });
        tokio::spawn(log_out_if_idle(Arc::downgrade(self.connector), environment.clock.clone(), until));
    }
}

/// Logs the kept connection out at `until`, unless a later use has extended its time.
async fn log_out_if_idle(connector: Weak<Connector>, clock: Arc<dyn Clock>, until: Time) {
    Sleep::until(clock, until).await;
    let Some(connector) = connector.upgrade() else { return };
    let idle = connector.control.kept.lock().await.take_if(|kept| kept.until <= until);
    if let Some(idle) = idle {
        connector.control.is_scarce.store(false, Ordering::Relaxed);
        idle.connection.log_out().await;
    }
}
