//! Provides the control connections of a backend's waits, with few logins.
//!
//! While waiters take turns, each turn ends with a `KILL QUERY`. One connection is kept for that, and logs out when the
//! turns stop. On a full server it stays for as long as any wait uses it, because getting it back would cost a session.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use pilotman_core::backend::within;
use pilotman_core::clock::{Clock, Sleep, Time};
use pilotman_core::unstable::logs;
use pilotman_core::{Error, Result};
use pilotman_session::ConnectionLimit;

use super::{ControlConnection, is_final};
use crate::connect::{Connector, Identity, Server};

/// How long the connection waits for the next turn. Rarer turns log in about as often as the checks of a wait do.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long an unwanted wait queues for the kept connection before it logs in. Many can end at once, as at a shutdown,
/// and on a distant server one connection would take too long for them all.
const QUEUE_TIMEOUT: Duration = Duration::from_millis(20);
/// A full server's last connection goes to a session, unless this many sessions are left to wait on.
const MIN_WAITS: usize = 2;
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
    /// Each wait on the server has a clone.
    pub(super) waits: Arc<()>,
}

struct Kept {
    connection: ControlConnection,
    server: Server,
    until: Time,
}

/// The latest control login, if the server refused its password or was full.
#[derive(Clone)]
struct Refusal {
    error: Error,
    time: Time,
    pause: Duration,
    /// The password that was refused. Another one, as from an updated file, can be tried at once.
    password: Option<String>,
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

    pub(super) fn has_connection(&self) -> bool {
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

/// Returns the latest refusal, if it is too early to log in for this purpose.
pub(super) fn standing_refusal(connector: &Connector, purpose: Purpose) -> Option<Error> {
    let refusal = connector.control.refusal().clone()?;
    if connector.environment.now() >= refusal.time.after(refusal.pause) {
        return None;
    }
    // A login is worth trying if the only other way is to close a session.
    let stands = if ConnectionLimit::is_cause_of(&refusal.error) {
        purpose == Purpose::Check
    } else {
        purpose != Purpose::EndUnwantedWait && refusal.password == current_password(connector)
    };
    stands.then_some(refusal.error)
}

/// Returns `None` also if the password can't be read. The next login reports that.
pub(crate) fn current_password(connector: &Connector) -> Option<String> {
    connector.mysql.password.as_ref()?.read().ok()
}

/// Returns a connection to the server of the session `identity`: the kept one, or a new one.
pub(super) async fn borrow<'a>(
    connector: &'a Arc<Connector>,
    server: &'a Server,
    identity: &Identity,
    purpose: Purpose,
) -> Result<Borrowed<'a>> {
    let has_choice = purpose == Purpose::EndUnwantedWait && !connector.control.is_scarce.load(Ordering::Relaxed);
    let patience = if has_choice { QUEUE_TIMEOUT } else { Duration::MAX };
    let mut slot = match within(&connector.environment.get()?.clock, patience, connector.control.kept.lock()).await {
        Some(slot) => slot,
        None => match log_in(connector, server, purpose).await {
            Ok(connection) => {
                return Ok(Borrowed { connection, has_found_session: false, connector, server, keep: None });
            }
            // The kept connection still works if the server is full, or the password has changed.
            Err(_) => connector.control.kept.lock().await,
        },
    };
    let keep_for = keep_time(connector, purpose);
    let keep_until = || connector.environment.now().after(keep_for.unwrap_or_default());

    if let Some(Kept { mut connection, until, .. }) = slot.take().filter(|kept| kept.server == *server) {
        // The connection may have broken, or lead to the old primary after a failover.
        match connector.environment.request(connection.suits(identity, purpose)).await {
            Ok(true) => {
                let keep = Some((slot, keep_until().max(until)));
                return Ok(Borrowed { connection, has_found_session: true, connector, server, keep });
            }
            Ok(false) => connection.log_out().await,
            Err(error) => logs::debug!(%error, "the kept control connection has failed"),
        }
    }

    // Logins for a single use run side by side.
    let slot = keep_for.is_some().then_some(slot);
    let connection = log_in(connector, server, purpose).await?;
    let keep = slot.map(|slot| (slot, keep_until()));
    Ok(Borrowed { connection, has_found_session: false, connector, server, keep })
}

/// Returns for how long a use for this purpose keeps the connection, if at all.
fn keep_time(connector: &Connector, purpose: Purpose) -> Option<Duration> {
    if connector.control.is_scarce.load(Ordering::Relaxed) {
        // That spans the pause between two checks.
        Some(connector.mysql.sessions.heartbeat.saturating_mul(2))
    } else {
        (purpose == Purpose::EndTurn).then_some(IDLE_TIMEOUT)
    }
}

/// Opens the kept connection ahead of a new session, if turns have lacked it on a full server. Otherwise a session
/// would take each connection that a turn frees, and every turn would cost a session.
pub(crate) async fn reserve(connector: &Arc<Connector>, server: &Server) -> Result<()> {
    let control = &connector.control;
    let waits = Arc::strong_count(&control.waits) - 1;
    if !control.is_scarce.load(Ordering::Relaxed) || waits < MIN_WAITS {
        return Ok(());
    }
    let Some(slot) = control.kept.try_lock().ok().filter(|slot| slot.is_none()) else { return Ok(()) };
    let connection = ControlConnection::open(connector, server).await?;
    *control.refusal() = None;
    let until = connector.environment.now().after(keep_time(connector, Purpose::EndTurn).unwrap_or_default());
    Borrowed { connection, has_found_session: false, connector, server, keep: Some((slot, until)) }.finish().await;
    Ok(())
}

async fn log_in(connector: &Connector, server: &Server, purpose: Purpose) -> Result<ControlConnection> {
    let control = &connector.control;
    if let Some(refusal) = standing_refusal(connector, purpose) {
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
    // Several waits can be refused together. Only a login after the pause makes the next one longer.
    let pause = match &*control.refusal() {
        Some(last) if time >= last.time.after(last.pause) => last.pause.saturating_mul(2),
        Some(last) => last.pause,
        None => Duration::ZERO,
    };
    if ConnectionLimit::is_cause_of(&error) {
        control.is_scarce.fetch_or(purpose == Purpose::EndTurn, Ordering::Relaxed);
        let heartbeat = connector.mysql.sessions.heartbeat;
        let pause = pause.clamp(heartbeat, heartbeat.saturating_mul(MAX_FULL_PAUSE_HEARTBEATS));
        *control.refusal() = Some(Refusal { error: error.clone(), time, pause, password: None });
    } else if is_final(connector, &error) {
        let password = current_password(connector);
        let pause = pause.max(FIRST_PASSWORD_PAUSE);
        *control.refusal() = Some(Refusal { error: error.clone(), time, pause, password });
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
