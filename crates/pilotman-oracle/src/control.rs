//! Kills an unreachable session from a separate connection, the *control connection*.

use std::sync::Arc;
use std::time::Duration;

use pilotman_core::ErrorKind;
use pilotman_core::clock::Sleep;
use pilotman_core::unstable::logs;

use crate::connect::Connector;
use crate::failure;
use crate::statements::{self, SessionId};

/// The maximum number of tries to kill a session. If all fail, the session ends when the database notices the lost
/// connection.
const MAX_TRIES: u32 = 8;
/// The maximum pause between two tries.
const MAX_PAUSE: Duration = Duration::from_secs(30);
/// ORA-00030 (the session doesn't exist) and ORA-00031 (the session is marked for kill).
const ALREADY_ENDED: [Option<u32>; 2] = [Some(30), Some(31)];

/// Kills a session. Logs a warning and gives up if the user lacks `ALTER SYSTEM`, as most users do, or if the
/// database rejects the login.
pub(crate) async fn end_session(connector: Arc<Connector>, id: SessionId) {
    let Ok(clock) = connector.environment.get().map(|environment| environment.clock.clone()) else { return };
    // Always try once, but retry only while something else keeps the connector alive.
    let weak_connector = Arc::downgrade(&connector);
    let mut first_try_connector = Some(connector);
    let mut pause = Duration::from_millis(500);
    for _ in 0..MAX_TRIES {
        let Some(connector) = first_try_connector.take().or_else(|| weak_connector.upgrade()) else { return };
        let limit = connector.oracle.connect_timeout;
        let kill_session = async {
            let worker = connector.open_control_connection(limit).await?;
            let answer = worker.run(statements::kill(&id), limit).await;
            worker.close().await;
            Ok(answer)
        };
        let timeout_error = || pilotman_core::Error::unavailable("the database did not respond");
        match connector.environment.within(limit.saturating_mul(2), kill_session, timeout_error).await {
            Ok(Ok(_)) => return,
            Ok(Err(failure)) if ALREADY_ENDED.contains(&failure.code) => return,
            Ok(Err(failure)) if failure::is_forbidden(&failure) => {
                logs::warn!(
                    lock.backend = "oracle",
                    session = id.sid,
                    "a session is unreachable, and this user has no permission to end it: its locks remain until the \
                     database notices the lost connection"
                );
                return;
            }
            // Each login with an outdated password counts toward `FAILED_LOGIN_ATTEMPTS`, which locks the account.
            Err(error) if error.kind() == ErrorKind::Misconfigured => {
                logs::warn!(
                    lock.backend = "oracle",
                    session = id.sid,
                    %error,
                    "can't log in to end an unreachable session: its locks may remain until the database notices the \
                     lost connection"
                );
                return;
            }
            Ok(Err(error)) => logs::debug!(%error, "can't end a session"),
            Err(error) => logs::debug!(%error, "can't end a session"),
        }
        drop(connector);
        Sleep::new(clock.clone(), pause).await;
        pause = (pause * 2).min(MAX_PAUSE);
    }
}
