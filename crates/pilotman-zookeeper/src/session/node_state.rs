//! The state of an attempt's node, shared between the attempt and its session. No I/O.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use pilotman_core::LossReason;
use pilotman_core::backend::AttemptId;
use pilotman_core::clock::Time;
use pilotman_core::unstable::lock;
use tokio::sync::Notify;
use zookeeper_client::Stat;

use crate::naming::zk_lock::ZkLock;

/// Tracks a node from creation to deletion, including its lease while it is held.
#[derive(Debug)]
pub(crate) struct NodeState {
    pub(crate) id: AttemptId,
    pub(crate) lock: Arc<ZkLock>,
    state: Mutex<State>,
    creation_ended: Notify,
    /// Lets one caller at a time delete the node. Otherwise a release could take the sweep's deletion for a loss.
    pub(crate) removal: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct State {
    path: Option<String>,
    /// The id of the transaction that created the node.
    zxid: i64,
    /// When the node was last known to exist.
    seen_at: Option<Time>,
    is_creating: bool,
    /// The node must be deleted.
    is_abandoned: bool,
    /// The hold's lease duration and expiry time.
    held: Option<(Duration, Time)>,
    /// The lease has ended without a renewal.
    has_expired: bool,
    /// The server has reported that the node doesn't exist.
    is_gone: bool,
    /// A deletion was sent, and its outcome is unknown.
    is_deleting: bool,
    /// A watch is set, which will report the deletion of the node.
    is_watched: bool,
    /// The attempt has created the node's parent.
    has_own_parent: bool,
    /// The mutex's record, as the holder last read or wrote it.
    record: Option<SeenRecord>,
}

/// The state of a record's node.
#[derive(Debug)]
pub(crate) struct SeenRecord {
    pub(crate) path: String,
    /// `None` if the node doesn't exist.
    pub(crate) node: Option<(Vec<u8>, Stat)>,
}

impl NodeState {
    /// Returns the state of a node that is about to be created.
    pub(crate) fn new(id: AttemptId, lock: Arc<ZkLock>) -> Self {
        let state = Mutex::new(State { is_creating: true, ..State::default() });
        Self { id, lock, state, creation_ended: Notify::new(), removal: tokio::sync::Mutex::default() }
    }

    /// Records the result of the creation: the node's path and zxid, or `None` if it failed. Returns whether the node
    /// was abandoned meanwhile.
    pub(crate) fn end_creation(&self, created: Option<(String, i64)>) -> bool {
        let mut state = lock(&self.state);
        state.is_creating = false;
        if let Some((path, zxid)) = created {
            state.path = Some(path);
            state.zxid = zxid;
        }
        let is_abandoned = state.is_abandoned;
        drop(state);
        self.creation_ended.notify_waiters();
        is_abandoned
    }

    /// Marks the node for deletion, waits for a pending creation, and returns the path.
    pub(crate) async fn abandon(&self) -> Option<String> {
        loop {
            let creation_ended = self.creation_ended.notified();
            {
                let mut state = lock(&self.state);
                state.held = None;
                state.is_abandoned = true;
                if !state.is_creating {
                    return state.path.clone();
                }
            }
            creation_ended.await;
        }
    }

    pub(crate) fn set_own_parent(&self) {
        lock(&self.state).has_own_parent = true;
    }

    pub(crate) fn has_own_parent(&self) -> bool {
        lock(&self.state).has_own_parent
    }

    pub(crate) fn set_record(&self, record: SeenRecord) {
        lock(&self.state).record = Some(record);
    }

    /// Returns and forgets what [`Self::set_record`] has stored about the node at `path`.
    pub(crate) fn take_record(&self, path: &str) -> Option<SeenRecord> {
        lock(&self.state).record.take_if(|record| record.path == path)
    }

    /// Records whether a deletion was sent and its outcome is still unknown.
    pub(crate) fn set_deleting(&self, is_deleting: bool) {
        lock(&self.state).is_deleting = is_deleting;
    }

    /// Returns the path, once the node exists.
    pub(crate) fn path(&self) -> Option<String> {
        lock(&self.state).path.clone()
    }

    /// Returns whether `stat` describes this node. The path is no proof: sequence numbers restart when the parent is
    /// recreated, so a later holder can have the same path.
    pub(crate) fn is_same_node(&self, stat: &Stat) -> bool {
        lock(&self.state).zxid == stat.czxid
    }

    /// Records when the node was last known to exist. `sent` is when the request that finds or creates it was sent.
    pub(crate) fn set_seen(&self, sent: Time) {
        lock(&self.state).seen_at = Some(sent);
    }

    pub(crate) fn was_seen_since(&self, time: Time) -> bool {
        lock(&self.state).seen_at >= Some(time)
    }

    pub(crate) fn is_deleting(&self) -> bool {
        lock(&self.state).is_deleting
    }

    /// Marks the node as a hold whose lease starts at `from`.
    pub(crate) fn set_held(&self, lease: Duration, from: Time) {
        lock(&self.state).held = Some((lease, from.after(lease)));
    }

    /// Restarts the lease. Returns `false` if the hold has ended.
    pub(crate) fn extend(&self, from: Time) -> bool {
        let mut state = lock(&self.state);
        match &mut state.held {
            Some((lease, until)) => {
                *until = (*until).max(from.after(*lease));
                true
            }
            None => false,
        }
    }

    pub(crate) fn is_held(&self) -> bool {
        lock(&self.state).held.is_some()
    }

    /// Returns the lease duration and expiry time, if the node is a hold.
    pub(crate) fn lease_and_expiry(&self) -> Option<(Duration, Time)> {
        lock(&self.state).held
    }

    /// Returns the lease, if the node is a hold.
    pub(crate) fn held_lease(&self) -> Option<Duration> {
        lock(&self.state).held.map(|(lease, _)| lease)
    }

    /// Starts the periodic cleanup (the *sweep*) of this node. Ends the hold if its lease has expired. Returns whether
    /// the caller must delete the node: its lease has expired, or an earlier deletion failed or was cancelled.
    pub(crate) fn begin_sweep(&self, now: Time) -> bool {
        let mut state = lock(&self.state);
        if state.held.is_some_and(|(_, until)| until <= now) {
            state.held = None;
            state.has_expired = true;
            state.is_abandoned = true;
        }
        state.is_abandoned && !state.is_creating && self.removal.try_lock().is_ok()
    }

    /// Returns why the hold was lost, if the node is gone or its lease has expired.
    pub(crate) fn loss(&self) -> Option<LossReason> {
        let state = lock(&self.state);
        if state.is_gone { Some(LossReason::Gone) } else { state.has_expired.then_some(LossReason::Expired) }
    }

    /// Records that the node no longer exists.
    pub(crate) fn set_gone(&self) {
        lock(&self.state).is_gone = true;
    }

    /// Marks the node as watched. Returns `true` if the caller must set the watch, and `false` if one is already set.
    pub(crate) fn begin_watch(&self) -> bool {
        !std::mem::replace(&mut lock(&self.state).is_watched, true)
    }

    /// Records that the watch has failed.
    pub(crate) fn end_watch(&self) {
        lock(&self.state).is_watched = false;
    }

    pub(crate) fn is_watched(&self) -> bool {
        lock(&self.state).is_watched
    }
}
