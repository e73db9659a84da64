//! SQL Server's calls for [semaphores](pilotman_session::permits).
//!
//! An attempt that doesn't wait takes the gate in shared mode. The first waiter holds the gate exclusively until its
//! wait ends, so no other caller can overtake that waiter.
//!
//! Clients can configure different limits (numbers of permits) for the same semaphore. A caller gets a permit only
//! while the number of holders is below that caller's limit.
//!
//! Above the caller's limit, counting stops after 32 consecutive free permits.

use std::time::Duration;

use pilotman_core::Result;
use pilotman_core::backend::within;
use pilotman_session::permits::{Search, Semaphore};
use pilotman_session::{EnvironmentCell, Stop};

use crate::driver::Value;
use crate::failure::{self, Failure};
use crate::names::Resource;
use crate::request::Mode;
use crate::session::{Millis, MsSqlSession};
use crate::statements::{NO_PERMIT, TOO_MANY_HOLDERS, any_permit};

/// How long a waiter waits for one permit before it tries the others.
const PERMIT_TIMEOUT: Millis = Millis(50);

/// A semaphore on one session.
pub(crate) struct Permits<'a> {
    pub(crate) session: &'a mut MsSqlSession,
    pub(crate) resource: &'a Resource,
    pub(crate) limit: u32,
}

impl<'a> Permits<'a> {
    fn gate(&self) -> &'a str {
        // Every semaphore has a gate.
        self.resource.gate.as_deref().unwrap_or_default()
    }

    /// Acquires a permit without waiting, and returns its number.
    pub(crate) async fn attempt(&mut self) -> Result<Option<u32>> {
        Ok(self.acquire(false, None).await?.permit())
    }

    /// Runs [`any_permit`]. After an error or an invalid response, it is unknown which permit was granted, so the
    /// session must end.
    async fn acquire(&mut self, has_gate: bool, granted: Option<u32>) -> Result<Search> {
        let limit = i64::from(self.limit);
        let granted = granted.map_or(NO_PERMIT, i64::from);
        let parameters =
            [(&*self.resource.name).into(), Value::BigInt(limit), Value::BigInt(granted), self.gate().into()];
        let error = match self.session.query_value(&any_permit(has_gate), &parameters).await {
            Ok(Some(Value::BigInt(NO_PERMIT))) => return Ok(Search::AllHeld),
            Ok(Some(Value::BigInt(TOO_MANY_HOLDERS))) => return Ok(Search::TooManyHolders),
            Ok(Some(Value::BigInt(number))) if (0..limit).contains(&number) => {
                return Ok(Search::Acquired(number as u32));
            }
            Ok(_) => failure::lost(Failure::unexpected_reply("the server returned an invalid permit")),
            Err(failure) => failure::statement_error(failure),
        };
        self.session.mark_lost();
        Err(error)
    }
}

impl Semaphore for Permits<'_> {
    fn limit(&self) -> u32 {
        self.limit
    }

    fn environment(&self) -> &EnvironmentCell {
        &self.session.connector.environment
    }

    async fn enter_gate(&mut self, stop: &mut Stop) -> Result<bool> {
        let gate = self.gate();
        self.session.wait(gate, Mode::Exclusive, stop).await
    }

    async fn leave_gate(&mut self) -> Result<()> {
        let gate = self.gate();
        let (clock, timeout) = self.session.statement_timeout()?;
        let released = within(&clock, timeout, Box::pin(self.session.undo_grant(gate))).await;
        self.session.fail_if_timed_out(released.map(Ok))
    }

    async fn search(&mut self, granted: Option<u32>) -> Result<Search> {
        let (clock, timeout) = self.session.statement_timeout()?;
        let answer = within(&clock, timeout, Box::pin(self.acquire(true, granted))).await;
        self.session.fail_if_timed_out(answer)
    }

    async fn wait_for_permit(&mut self, number: u32, stop: &mut Stop) -> Result<bool> {
        let permit = self.resource.permit(number.into());
        // With a single permit, wait indefinitely. With several, each wait is short, so it can ignore `stop`.
        if self.limit == 1 {
            return self.session.wait(&permit, Mode::Exclusive, stop).await;
        }
        let (clock, timeout) = self.session.statement_timeout()?;
        let timeout = timeout.saturating_add(Duration::from_millis(PERMIT_TIMEOUT.0.unsigned_abs().into()));
        let request = self.session.request_lock(&permit, Mode::Exclusive.name(), PERMIT_TIMEOUT);
        let answer = within(&clock, timeout, Box::pin(request)).await;
        self.session.fail_if_timed_out(answer)
    }
}
