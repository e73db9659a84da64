//! Lets a caller stand in line before its lock is prepared. In a burst, most callers stand in line, and their prepared
//! locks would be much of the process's memory.

use std::sync::Arc;

use super::Wait;
use super::admit::LockAdmission;
use crate::calls::admission::AttemptSlot;
use crate::clock::Time;
use crate::engine::{Engine, LockQueue};
use crate::metrics::LockMetrics;
use crate::{LockOptions, Result, Target};

/// The result of a wait in line that came before the lock was prepared.
pub(crate) struct EarlyAdmission {
    /// When the call began.
    pub(super) since: Time,
    pub(super) admitted: Result<Option<AttemptSlot>>,
    /// The lock's queue, if another caller had it then. It must not forget the rivals that it sees during this wait.
    _lock_queue: Option<Arc<LockQueue>>,
}

impl Engine {
    /// Returns whether callers are waiting for a slot.
    pub(crate) fn has_line(&self) -> bool {
        !self.is_forked() && self.admission.as_ref().is_some_and(|admission| admission.slots.has_line())
    }

    /// Waits in line for a lock that is not prepared. Fails at once if the backend's capabilities rule it out.
    pub(crate) async fn admit_early(
        self: &Arc<Self>,
        target: &Target,
        options: &LockOptions,
        wait: Wait,
    ) -> Result<Box<EarlyAdmission>> {
        let options = self.with_defaults(target.primitive, options.clone());
        self.check_support(target, &options)?;
        let admission = LockAdmission::unprepared(self, &target.name, &options);
        let _lock_queue = self.registry.get(self, &(target.clone(), options));
        let call = LockMetrics::new(self.kind, target).call();
        let since = self.clock.now();
        let admitted = admission.admit(since, wait, false).await;
        call.goes_on();
        Ok(Box::new(EarlyAdmission { since, admitted, _lock_queue }))
    }
}
