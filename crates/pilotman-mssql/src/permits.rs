//! Semaphores: one lock for each permit, and one more lock, the *gate*, at which waiters queue.
//!
//! An attempt that doesn't wait takes the gate in shared mode. The first waiter holds the gate exclusively, so no other
//! caller can overtake that waiter. A session can't wait for several locks at once, so the first waiter blocks in the
//! server on one randomly chosen permit, and periodically tries the others.
//!
//! Clients can configure different limits (numbers of permits) for the same semaphore. A caller gets a permit only
//! while the number of holders is below that caller's limit.
//!
//! Above the caller's limit, counting stops after 32 consecutive free permits.

use std::time::Duration;

use pilotman_core::Result;
use pilotman_core::backend::within;
use pilotman_session::Stop;

use crate::driver::Value;
use crate::failure::{self, Failure};
use crate::names::Resource;
use crate::request::{Cookie, Mode};
use crate::session::{Millis, MsSqlSession};
use crate::statements::{NO_PERMIT, TOO_MANY_HOLDERS, any_permit};

/// How long a waiter waits for one permit before it tries the others.
const PERMIT_TIMEOUT: Millis = Millis(50);
/// How often a waiter counts the holders while there are too many of them for the waiter's limit.
const COUNT_INTERVAL: Duration = Duration::from_millis(50);

fn gate(resource: &Resource) -> &str {
    // Every semaphore has a gate.
    resource.gate.as_deref().unwrap_or_default()
}

/// Acquires a permit without waiting, and returns its number. `permits` is the caller's limit.
pub(crate) async fn attempt(session: &mut MsSqlSession, resource: &Resource, permits: u32) -> Result<Option<Cookie>> {
    let permit = acquire(session, &any_permit(false), resource, permits, NO_PERMIT).await?;
    Ok((permit >= 0).then_some(permit))
}

/// Runs [`any_permit`]. `granted` is the permit that a wait has just acquired, or [`NO_PERMIT`]. Returns the
/// statement's result: a permit number, [`NO_PERMIT`] or [`TOO_MANY_HOLDERS`].
///
/// After an error or an invalid response, it is unknown which permit was granted, so the session must end.
async fn acquire(
    session: &mut MsSqlSession,
    sql: &str,
    resource: &Resource,
    permits: u32,
    granted: i64,
) -> Result<i64> {
    let permits = i64::from(permits);
    let parameters = [(&*resource.name).into(), Value::BigInt(permits), Value::BigInt(granted), gate(resource).into()];
    match session.query_value(sql, &parameters).await {
        Ok(Some(Value::BigInt(number))) if (TOO_MANY_HOLDERS..permits).contains(&number) => Ok(number),
        Ok(_) => {
            session.mark_lost();
            Err(failure::lost(Failure::unexpected_reply("the server returned an invalid permit")))
        }
        Err(failure) => {
            session.mark_lost();
            Err(failure::statement_error(failure))
        }
    }
}

/// Waits for a permit, and returns its number. Returns `None` if `stop` ended the wait.
pub(crate) async fn wait(
    session: &mut MsSqlSession,
    resource: &Resource,
    permits: u32,
    stop: &mut Stop,
) -> Result<Option<Cookie>> {
    let gate = gate(resource);
    if !session.wait(gate, Mode::Exclusive, stop).await? {
        return Ok(None);
    }
    let permit = wait_holding_gate(session, resource, permits, stop).await;
    let (clock, timeout) = session.statement_timeout()?;
    let gate_released = within(&clock, timeout, Box::pin(session.undo_grant(gate))).await;
    session.fail_if_timed_out(gate_released.map(Ok))?;
    permit
}

/// Waits for a permit while this session has the gate.
async fn wait_holding_gate(
    session: &mut MsSqlSession,
    resource: &Resource,
    permits: u32,
    stop: &mut Stop,
) -> Result<Option<Cookie>> {
    let (sql, mut granted) = (any_permit(true), NO_PERMIT);
    let (clock, timeout) = session.statement_timeout()?;
    let wait_timeout = timeout.saturating_add(Duration::from_millis(PERMIT_TIMEOUT.0.unsigned_abs().into()));
    while granted != NO_PERMIT || !stop.is_requested() {
        let attempt = acquire(session, &sql, resource, permits, std::mem::replace(&mut granted, NO_PERMIT));
        let answer = within(&clock, timeout, Box::pin(attempt)).await;
        match session.fail_if_timed_out(answer)? {
            NO_PERMIT => {}
            // A permit is free, but taking it would exceed this caller's limit. Sleep instead of waiting on the server,
            // which would grant that permit at once and make this loop spin.
            TOO_MANY_HOLDERS => {
                session.connector.environment.sleep(COUNT_INTERVAL)?.await;
                continue;
            }
            permit => return Ok(Some(permit)),
        }
        let number = (session.connector.environment.random() % u64::from(permits)).cast_signed();
        let permit_resource = resource.permit(number);
        // With a single permit, wait indefinitely. With several, each wait is short, so it can ignore `stop`.
        let is_granted = match permits {
            1 => session.wait(&permit_resource, Mode::Exclusive, stop).await?,
            _ => {
                let request = session.request_lock(&permit_resource, Mode::Exclusive.name(), PERMIT_TIMEOUT);
                let answer = within(&clock, wait_timeout, Box::pin(request)).await;
                session.fail_if_timed_out(answer)?
            }
        };
        if is_granted {
            granted = number;
        }
    }
    Ok(None)
}
