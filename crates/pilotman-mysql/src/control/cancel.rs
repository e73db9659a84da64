//! Ends a wait with `KILL QUERY`.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use pilotman_core::unstable::logs;
use pilotman_core::{Error, Result};
use pilotman_session::unstable::SessionOptionsExt;
use pilotman_session::{ConnectionLimit, Stop};
use tokio::sync::oneshot;

use super::shared::{self, Borrowed, Purpose};
use super::to_completion;
use crate::connect::{Connector, Identity, Server};

/// How long a killed statement gets to end. The server may have ignored a `KILL` that came before the statement.
const KILL_PAUSE: Duration = Duration::from_millis(500);

/// The end of a statement that waits.
pub(crate) struct Ended<T> {
    pub(crate) answer: T,
    /// Whether the server has confirmed a `KILL QUERY` for the session.
    pub(crate) was_killed: bool,
}

/// How far one try to kill a statement got.
enum Kill {
    NoConnection(Error),
    /// The statement ended first.
    Unneeded,
    Confirmed,
}

/// Runs the statement of the session `identity`, and kills it when `stop` is requested.
///
/// After an error, the session must be closed: its statement may still wait, or a `KILL` may still arrive.
pub(crate) async fn run_until_stopped<T>(
    connector: &Arc<Connector>,
    server: &Server,
    identity: &Identity,
    statement: impl Future<Output = T>,
    stop: &mut Stop,
) -> Result<Ended<T>> {
    let _wait = connector.control.waits.clone();
    let mut statement = pin!(statement);
    let mut was_killed = false;
    loop {
        if let Some(answer) = answer_before(statement.as_mut(), stop.requested()).await {
            return Ok(Ended { answer, was_killed });
        }

        let purpose = if stop.is_displacement() { Purpose::EndTurn } else { Purpose::EndUnwantedWait };
        let (announce, mut announced) = oneshot::channel();
        let mut kill =
            pin!(to_completion(kill(connector.clone(), server.clone(), identity.clone(), purpose, announce)));
        let outcome = tokio::select! {
            biased;
            answer = &mut statement => {
                // A `KILL` that hasn't been announced yet is now never sent. Otherwise it must not outlive this call.
                announced.close();
                if announced.try_recv().is_ok() {
                    kill.await?;
                    was_killed = true;
                }
                return Ok(Ended { answer, was_killed });
            }
            outcome = &mut kill => outcome?,
        };

        match outcome {
            // On a full server, turns would never end unless one of them gave up its session.
            Kill::NoConnection(error) if was_killed || ConnectionLimit::is_cause_of(&error) => return Err(error),
            Kill::NoConnection(error) if stop.decline() => logs::debug!(%error, "can't end a waiter's turn"),
            Kill::NoConnection(error) => return Err(error),
            Kill::Unneeded => {}
            Kill::Confirmed => {
                was_killed = true;
                let pause = connector.environment.sleep(KILL_PAUSE)?;
                if let Some(answer) = answer_before(statement.as_mut(), pause).await {
                    return Ok(Ended { answer, was_killed });
                }
            }
        }
    }
}

/// Returns the statement's answer, or `None` if `event` comes first.
async fn answer_before<F: Future>(statement: Pin<&mut F>, event: impl Future<Output = ()>) -> Option<F::Output> {
    tokio::select! {
        biased;
        answer = statement => Some(answer),
        () = event => None,
    }
}

/// Sends `KILL QUERY` for a session, unless the receiver of `announce` is closed by then.
async fn kill(
    connector: Arc<Connector>,
    server: Server,
    identity: Identity,
    purpose: Purpose,
    announce: oneshot::Sender<()>,
) -> Result<Kill> {
    let limit = connector.mysql.sessions.cancel_connect_timeout();
    let timeout_error =
        || Error::unavailable(format!("{} accepted no second connection within {limit:?}", server.host));
    let borrow = Box::pin(shared::borrow(&connector, &server, &identity, purpose));
    match connector.environment.within(limit, borrow, timeout_error).await {
        Ok(control) => connector.environment.request(kill_over(control, &identity, announce)).await,
        Err(error) => Ok(Kill::NoConnection(error)),
    }
}

async fn kill_over(mut control: Borrowed<'_>, identity: &Identity, announce: oneshot::Sender<()>) -> Result<Kill> {
    if !control.has_found_session && !control.connection.exists(identity).await? {
        control.finish().await;
        return Err(Error::unavailable(
            "the session doesn't exist: another server may have answered under the same name",
        ));
    }
    let is_needed = announce.send(()).is_ok();
    if is_needed {
        control.connection.rows(&format!("KILL QUERY {}", identity.id)).await?;
    }
    control.finish().await;
    Ok(if is_needed { Kill::Confirmed } else { Kill::Unneeded })
}
