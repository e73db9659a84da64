//! Tells an owner that leaves a hold to others whether it was held until then.
//!
//! An awaited release reports a loss that only the server knows of. But a local hand-off sends no release, and neither
//! does a reader that leaves a [shared](super::sharing) hold. Such a *former owner* waits for the first request about
//! the hold that is sent after it has left: the next owner's token, the release, or else a *check*. The remaining
//! owners never wait for that.

use std::sync::{Arc, MutexGuard, Weak};
use std::task::{Wake, Waker};
use std::time::Duration;

use tokio::sync::oneshot;

use super::lease_state::Status;
use crate::backend::confirm_by_renewal;
use crate::clock::Alarm;
use crate::engine::Hold;
use crate::engine::release::ReleaseProgress;
use crate::{Error, LossReason, Release, Result, logs};

/// The shortest time for which a check after a hand-off is put off. A line of short holds ends in a release by then.
const MIN_CHECK_DELAY: Duration = Duration::from_millis(2);

/// Where a former owner awaits the result of its release.
type Reply = oneshot::Sender<Result<Release>>;

/// The former owners of a hold that await a result.
#[derive(Default)]
pub(crate) struct Checks {
    /// In the order in which they left.
    replies: Vec<Reply>,
    /// Whether a check is due or under way. A hold has at most one.
    is_checking: bool,
    /// Starts the check that is due.
    alarm: Option<Alarm>,
}

/// Former owners that get the result of another request than a check.
#[must_use]
pub(super) struct FormerOwners(Option<Box<Checks>>);

impl Status {
    /// Adds a former owner. Unless a token is on its way, call [`Hold::schedule_check`] afterwards.
    pub(super) fn add_former_owner(&mut self) -> ReleaseProgress {
        let (reply, answer) = oneshot::channel();
        self.checks.get_or_insert_default().replies.push(reply);
        ReleaseProgress::Shared(answer)
    }

    /// Takes over the former owners. A check that is under way then answers nobody.
    pub(super) fn take_former_owners(&mut self) -> FormerOwners {
        FormerOwners(self.checks.take())
    }
}

impl FormerOwners {
    fn into_replies(self, hold: &Hold) -> Vec<Reply> {
        let Some(checks) = self.0 else { return Vec::new() };
        if let Some(alarm) = checks.alarm {
            hold.engine().clock.disarm(alarm);
        }
        checks.replies
    }

    pub(super) fn tell_held(self, hold: &Hold) {
        send_to_all(self.into_replies(hold), &Ok(Release::Released));
    }

    pub(super) fn tell_lost(self, hold: &Hold, reason: &LossReason) {
        send_to_all(self.into_replies(hold), &Ok(result_of_loss(reason)));
    }

    /// Gives them the result of the hold's release, and returns that for its last owner.
    pub(super) fn share_release(self, hold: &Hold, release: ReleaseProgress) -> ReleaseProgress {
        let mut replies = self.into_replies(hold);
        if replies.is_empty() {
            return release;
        }
        let (reply, answer) = oneshot::channel();
        replies.push(reply);
        // They must not depend on the last owner, whose future may be dropped or left unpolled.
        hold.spawn_for_former_owners(async move { send_to_all(replies, &release.answer().await) });
        ReleaseProgress::Shared(answer)
    }
}

fn send_to_all(replies: Vec<Reply>, result: &Result<Release>) {
    for reply in replies {
        // The caller may have dropped the release future.
        let _ = reply.send(result.clone());
    }
}

/// Returns what a loss that was found after an owner had left means to that owner.
fn result_of_loss(reason: &LossReason) -> Release {
    match reason {
        // This process's own clock shows that these came later.
        LossReason::Expired | LossReason::HoldLimit => Release::Released,
        reason => Release::AlreadyLost(reason.clone()),
    }
}

impl Hold {
    /// Asks the server whether the hold still exists. A loss is then known to the hold's owners too.
    pub(crate) async fn confirm(self: &Arc<Self>) -> Result<()> {
        // Some backends check a hold by renewing it, which must not prolong one that is lost.
        if let Some(reason) = self.lease.status().loss.clone() {
            return Err(self.lock_queue.add_context(Error::lost(reason)));
        }
        let engine = self.engine();
        let request = match engine.backend.extensions().shared_reads {
            Some(shared_reads) => shared_reads.confirm(self.holding()),
            None if engine.capabilities.lease.is_some() => {
                Box::pin(confirm_by_renewal(&*engine.backend, self.holding()))
            }
            // This server has no way to say.
            None => return Ok(()),
        };
        let confirmed = engine.with_timeout(&self.lock_queue.spec, request).await;
        confirmed.map_err(|error| {
            self.report_failure(&error, "the check of a hold failed");
            self.lock_queue.add_context(error)
        })
    }

    /// Logs the error of a request about this hold, and tells its owners if it is a loss.
    pub(super) fn report_failure(self: &Arc<Self>, error: &Error, what: &str) {
        if let Some(reason) = error.loss() {
            self.lose(reason.clone(), None);
        }
        logs::debug!(error = %self.lock_queue.add_context(error.clone()), "{what}");
    }

    /// Completes once the former owners have their results.
    pub(super) async fn former_owners_answered(self: &Arc<Self>) {
        let last = {
            let mut status = self.lease.status();
            if status.checks.as_ref().is_none_or(|checks| checks.replies.is_empty()) {
                return;
            }
            status.add_former_owner()
        };
        self.schedule_check(self.lease.status());
        // The result is theirs.
        let _ = last.answer().await;
    }

    /// Arranges a check for the former owners, unless there are none, or one is arranged.
    pub(super) fn schedule_check(self: &Arc<Self>, mut status: MutexGuard<'_, Status>) {
        let is_shared = status.sharers.is_some();
        let Some(checks) = status.checks.as_mut().filter(|checks| !checks.replies.is_empty()) else { return };
        if std::mem::replace(&mut checks.is_checking, true) {
            return;
        }
        drop(status);
        if is_shared {
            return self.start_check();
        }

        // A session runs one request at a time, so a check would hold up the release that ends a line of short holds.
        let engine = self.engine();
        let due = engine.clock.now().after(engine.pace.round_trip().max(MIN_CHECK_DELAY));
        let alarm = engine.clock.arm(due, Waker::from(Arc::new(CheckAlarm(Arc::downgrade(self)))));
        if let Some(checks) = &mut self.lease.status().checks {
            checks.alarm = Some(alarm);
        }
    }

    fn start_check(self: &Arc<Self>) {
        self.spawn_for_former_owners(Check { hold: self.clone(), has_ended: false }.run());
    }

    /// If the task can't start, dropping it fails those who await it.
    fn spawn_for_former_owners(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Err(error) = self.engine().spawn(task) {
            logs::warn!(%error, "a former holder can't learn the result of its release");
        }
    }
}

struct CheckAlarm(Weak<Hold>);

impl Wake for CheckAlarm {
    fn wake(self: Arc<Self>) {
        if let Some(hold) = self.0.upgrade() {
            hold.start_check();
        }
    }
}

/// The task that checks a hold once.
struct Check {
    hold: Arc<Hold>,
    has_ended: bool,
}

impl Check {
    async fn run(mut self) {
        // An owner that leaves from now on may still be at work when the server answers, so it needs the next check.
        let count = self.hold.lease.status().checks.as_ref().map_or(0, |checks| checks.replies.len());
        let confirmed = if count > 0 { self.hold.confirm().await } else { Ok(()) };
        self.has_ended = true;

        let mut status = self.hold.lease.status();
        // At the limit of `hold_at_most`, this process itself has removed the hold that the check didn't find.
        let result = match (confirmed, &status.loss) {
            (Ok(()), _) => Ok(Release::Released),
            (Err(_), Some(reason)) => Ok(result_of_loss(reason)),
            (Err(error), None) => Err(error),
        };
        let Some(checks) = &mut status.checks else { return };
        let replies = checks.replies.drain(..count.min(checks.replies.len())).collect();
        checks.is_checking = false;
        self.hold.schedule_check(status);
        send_to_all(replies, &result);
    }
}

/// Fails the former owners if the backend panics, or the runtime shuts down.
impl Drop for Check {
    fn drop(&mut self) {
        if !self.has_ended {
            let unanswered = self.hold.lease.status().take_former_owners();
            drop(unanswered);
        }
    }
}
