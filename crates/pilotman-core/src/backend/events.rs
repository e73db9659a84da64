//! Notifications from a backend to the engine.

use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::{AttemptId, Holding};
use crate::clock::Time;
use crate::{LossReason, Name};

/// A handle through which a backend reports on its holds. Cheap to clone. No method blocks, but [`Self::lost`] calls a
/// [local](super::LocalBackend) backend's `release` synchronously, so don't call `lost` while holding a
/// `std::sync::Mutex` or a similar in-memory lock.
#[derive(Clone)]
pub struct Events {
    sink: Weak<dyn Sink>,
}

/// What has become of an attempt's request.
#[derive(Clone, Copy)]
pub(crate) enum Report {
    Asking,
    Refused,
    RivalShown,
    Failed,
    Crowded,
    /// The wait is alive, and expects its next sign of life within this time.
    StillWaiting(Duration),
}

pub(crate) trait Sink: Send + Sync {
    fn lost(&self, id: AttemptId, reason: LossReason);
    fn at_risk(&self, id: AttemptId);
    fn extended(&self, id: AttemptId, valid_from: Time);
    fn report(&self, id: AttemptId, report: Report);
    fn rival_shown(&self, name: &Name, id: AttemptId);
    fn wait_ends(&self, id: AttemptId) -> Option<Time>;
    fn unsettled(&self, name: &Name, at_most: Duration) -> AttemptId;
    fn settled(&self, name: &Name, id: AttemptId);
    fn exit_delay(self: Arc<Self>) -> Option<Box<dyn Send + Sync>>;
    fn holds(&self, at_most: usize) -> Vec<Arc<Holding>>;
    fn reconnected(&self);
    fn pruned(&self, leftovers: usize);
}

impl Events {
    pub(crate) fn new(sink: Weak<dyn Sink>) -> Self {
        Self { sink }
    }

    /// Reports that the hold is lost.
    pub fn lost(&self, id: AttemptId, reason: LossReason) {
        if let Some(sink) = self.sink.upgrade() {
            sink.lost(id, reason);
        }
    }

    /// Reports that the hold is still valid but can't be kept alive at the moment.
    pub fn at_risk(&self, id: AttemptId) {
        if let Some(sink) = self.sink.upgrade() {
            sink.at_risk(id);
        }
    }

    /// Reports that the backend has renewed the hold by itself. The new lease starts at `valid_from`.
    pub fn extended(&self, id: AttemptId, valid_from: Time) {
        if let Some(sink) = self.sink.upgrade() {
            sink.extended(id, valid_from);
        }
    }

    /// Reports that an attempt in [`Backend::enqueue`](super::Backend::enqueue) is about to send a request that may be
    /// granted. If the reply is lost, the engine then doesn't take that grant for another holder's. A backend that
    /// calls this must call [`contended`](Self::contended) whenever the server refuses such a request.
    pub fn asking(&self, id: AttemptId) {
        self.report(id, Report::Asking);
    }

    /// Reports that an attempt in [`Backend::enqueue`](super::Backend::enqueue) found the lock taken. The engine needs
    /// this report to tell contention from an outage. Without the report, a wait that times out fails with
    /// `Unavailable`, unless one of the engine's own attempts found the lock taken. The call is cheap, so make it
    /// whenever the server reports contention.
    pub fn contended(&self, id: AttemptId) {
        self.report(id, Report::Refused);
    }

    /// Like [`contended`](Self::contended), if the backend knows that no unfinished attempt of its own is the cause.
    /// The report then counts even while such attempts have no answer. It also applies to attempts that don't wait.
    pub fn contended_by_rival(&self, name: &Name, id: AttemptId) {
        if let Some(sink) = self.sink.upgrade() {
            sink.rival_shown(name, id);
        }
    }

    /// Reports more leftovers of a [prune](super::Prune::prune) that is under way, if that has only one long page.
    pub fn pruned(&self, leftovers: usize) {
        if let Some(sink) = self.sink.upgrade() {
            sink.pruned(leftovers);
        }
    }

    /// Reports that the request announced by [`asking`](Self::asking) has failed, and that the wait goes on.
    pub fn request_failed(&self, id: AttemptId) {
        self.report(id, Report::Failed);
    }

    /// Reports that a wait yields or has had a conflict, so that its timeout doesn't blame the server.
    pub fn crowded(&self, id: AttemptId) {
        self.report(id, Report::Crowded);
    }

    /// Reports a sign that the server still keeps an attempt waiting, and when the next one is due. While these signs
    /// come on time, the engine sends no extra attempt to tell a holder from a silent server.
    pub fn still_waiting(&self, id: AttemptId, next_within: Duration) {
        self.report(id, Report::StillWaiting(next_within));
    }

    /// Returns the earliest timeout of the callers for which an attempt waits, or [`Time::NEVER`].
    pub fn wait_ends(&self, id: AttemptId) -> Time {
        self.sink.upgrade().and_then(|sink| sink.wait_ends(id)).unwrap_or(Time::NEVER)
    }

    fn report(&self, id: AttemptId, report: Report) {
        if let Some(sink) = self.sink.upgrade() {
            sink.report(id, report);
        }
    }

    /// Reports that something of this client, such as a broken session, may keep a lock for up to `at_most`. Refusals
    /// prove no rival until then, or until the returned id is passed to [`settled`](Self::settled).
    pub fn unsettled(&self, name: &Name, at_most: Duration) -> Option<AttemptId> {
        self.sink.upgrade().map(|sink| sink.unsettled(name, at_most))
    }

    /// Reports that what was [`unsettled`](Self::unsettled) can no longer keep the lock.
    pub fn settled(&self, name: &Name, id: AttemptId) {
        if let Some(sink) = self.sink.upgrade() {
            sink.settled(name, id);
        }
    }

    /// Makes a normal exit of the process wait, for up to 2 s, until the returned value is dropped. The exit already
    /// waits for [`release`](super::Backend::release) and [`abandon`](super::Backend::abandon). Use this for work that
    /// continues after they have returned, such as a release on the slower nodes of a quorum.
    #[must_use]
    pub fn delay_exit(&self) -> impl Send + Sync + use<> {
        self.sink.upgrade().and_then(Sink::exit_delay)
    }

    /// Returns up to this many of the holds that are neither lost nor released, in no order.
    pub fn holds(&self, at_most: usize) -> Vec<Arc<Holding>> {
        self.sink.upgrade().map_or_else(Vec::new, |sink| sink.holds(at_most))
    }

    /// Reports a reconnect or a change of server. The server may have lost holds or shortened their leases. The engine
    /// renews all holds immediately, earliest deadline first.
    pub fn reconnected(&self) {
        if let Some(sink) = self.sink.upgrade() {
            sink.reconnected();
        }
    }
}

impl fmt::Debug for Events {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Events")
    }
}
