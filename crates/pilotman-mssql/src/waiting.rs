//! Waits for locks on the server.
//!
//! The server grants locks even to suspended processes, and has no idle timeout that would end their sessions. A
//! suspended waiter would therefore block everyone else. To prevent that, the SQL batch that waits for the lock doesn't
//! keep it: the batch announces the grant in an early part of its reply, sleeps, and releases the lock again. The
//! waiter *claims* the lock by cancelling the batch during that sleep. The waiter then checks whether it holds the
//! lock, so a late claim can't cause a false grant.

use pilotman_core::backend::{BackendError, Effect, within};
use pilotman_core::{Error, Result};
use pilotman_session::Stop;

use crate::driver::{Client, Row};
use crate::failure::{self, Failure};
use crate::request::Mode;
use crate::session::MsSqlSession;
use crate::statements::{GET, RELEASE};

/// The result of [`wait_batch`] if nobody claimed the lock. `sp_getapplock` doesn't use this status.
const UNCLAIMED: i32 = -100;

/// After the waiter has failed to claim this many grants, the batch no longer releases the lock. Otherwise a wait would
/// always fail behind a proxy that forwards only complete replies.
const MAX_MISSED_CLAIMS: u32 = 3;

/// Returns the batch that waits for a lock. The waiter has `claim_seconds` to claim a grant; with `None`, the batch
/// never releases the lock.
///
/// The batch passes the name as a binary literal, because the server treats a backslash before a line break in a string
/// literal as a line continuation.
fn wait_batch(resource: &str, mode: Mode, claim_seconds: Option<u64>) -> String {
    let name: Vec<_> = resource.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let release_unclaimed = claim_seconds.map_or_else(String::new, |seconds| {
        format!(
            "IF @r = 1 BEGIN RAISERROR('granted', 0, 1) WITH NOWAIT; WAITFOR DELAY '00:00:{seconds:02}'; \
             EXEC {RELEASE} @Resource = @n, @LockOwner = 'Session'; SET @r = {UNCLAIMED}; END; "
        )
    });
    format!(
        "DECLARE @r int, @n nvarchar(255) = CAST(0x{} AS nvarchar(255)); \
         EXEC @r = {GET} @Resource = @n, @LockMode = '{}', @LockOwner = 'Session', @LockTimeout = -1; \
         {release_unclaimed}SELECT @r",
        hex::encode(&name),
        mode.name()
    )
}

impl MsSqlSession {
    /// Waits for a resource that this session doesn't hold. Returns `false` if `stop` ended the wait.
    pub(crate) async fn wait(&mut self, resource: &str, mode: Mode, stop: &mut Stop) -> Result<bool> {
        let (clock, limit) = self.statement_timeout()?;
        let mut missed_claims = 0;
        while !stop.is_requested() {
            let claim_seconds = (missed_claims < MAX_MISSED_CLAIMS).then(|| self.mssql().sessions.claim_seconds());
            let reply = self.client.rows_until(&wait_batch(resource, mode, claim_seconds), stop).await;
            let granted = within(&clock, limit, Box::pin(self.finish_wait(resource, reply, stop))).await;
            if self.fail_if_timed_out(granted)? {
                return Ok(true);
            }
            missed_claims += 1;
        }
        Ok(false)
    }

    /// Returns whether the wait got the lock. If not, releases whatever the server granted.
    async fn finish_wait(
        &mut self,
        resource: &str,
        reply: Result<Option<Vec<Row>>, Failure>,
        stop: &Stop,
    ) -> Result<bool> {
        let granted = match self.mark_lost_if_fatal(reply) {
            Ok(Some(rows)) => parse_status(&rows),
            Ok(None) => {
                self.cancel().await;
                Ok(!stop.is_requested() && self.mode_of(resource).await.is_some())
            }
            Err(failure) => Err(failure::statement_error(failure)),
        };
        if !matches!(granted, Ok(true)) {
            self.undo_grant(resource).await;
        }
        match granted {
            Ok(_) if self.is_lost => {
                Err(Error::unavailable("the session failed at the end of a wait").with_effect(Effect::Unknown))
            }
            granted => granted,
        }
    }
}

/// Reads the result of a [`wait_batch`] that ran to its end. `sp_getapplock` returns 0 for an immediate grant, 1 for a
/// grant after a wait, and -1 for a timeout.
fn parse_status(rows: &[Row]) -> Result<bool> {
    match rows.first().and_then(|row| i32::try_from(row.first()?.number()?).ok()) {
        Some(0 | 1) => Ok(true),
        Some(UNCLAIMED) => Ok(false),
        Some(-1) | None => Err(Error::rejected("the server ended a wait that has no time limit")),
        Some(status) => Err(failure::status_error(status)),
    }
}
