//! Fault injection for replies, connections and the whole server.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

/// The kind of reply into which a fault is injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Reply {
    /// The reply to the first packet of a connection.
    Accept,
    /// The reply to the negotiation of the protocol.
    Protocol,
    /// The reply to the negotiation of data types.
    DataTypes,
    /// The reply to the first message of a login.
    Challenge,
    /// The reply to the second message of a login.
    Login,
    /// The reply to a statement.
    Execute,
    /// The reply to a ping.
    Ping,
    /// The reply to COMMIT and ROLLBACK.
    Transaction,
    /// The reply to a logoff.
    Logoff,
    /// The reply to a reset marker, the packet with which the client resynchronizes the connection. The client then
    /// expects an error.
    Reset,
}

/// A fault in a reply. The call itself still executes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Sends this many bytes, then closes the connection and ends the session.
    Cut(usize),
    /// Sends this many bytes, then stalls the connection until the stand-in is [thawed](crate::StandIn::thaw). The
    /// session stays open.
    Stall(usize),
}

/// When an [injected error](crate::StandIn::fail) occurs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Moment {
    /// Instead of the next statement that contains the text.
    Before,
    /// Inside a block, instead of the next `EXECUTE IMMEDIATE` whose statement ends with the text.
    Inside,
    /// After the next statement that contains the text has run.
    After,
}

/// Stores the pending faults. Blocks stalled connections, or all connections while the server is frozen.
#[derive(Default)]
pub(crate) struct FaultInjector {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    is_stopped: bool,
    is_frozen: bool,
    stalled: BTreeSet<u64>,
    faults: VecDeque<(Reply, Fault)>,
    /// The connection that next runs a statement with this text is stalled.
    stall_trigger: Option<String>,
}

impl FaultInjector {
    pub(crate) fn inject(&self, reply: Reply, fault: Fault) {
        self.lock().faults.push_back((reply, fault));
    }

    /// Removes and returns the pending fault for a reply that is about to be sent.
    pub(crate) fn take(&self, reply: Reply) -> Option<Fault> {
        let mut state = self.lock();
        let index = state.faults.iter().position(|(kind, _)| *kind == reply)?;
        state.faults.remove(index).map(|(_, fault)| fault)
    }

    pub(crate) fn freeze(&self) {
        self.lock().is_frozen = true;
    }

    pub(crate) fn thaw(&self) {
        let mut state = self.lock();
        state.is_frozen = false;
        state.stalled.clear();
        self.changed.notify_all();
    }

    pub(crate) fn stall(&self, connection: u64) {
        self.lock().stalled.insert(connection);
    }

    pub(crate) fn stall_after(&self, text: &str) {
        self.lock().stall_trigger = Some(text.into());
    }

    pub(crate) fn stall_if_triggered(&self, connection: u64, sql: &str) {
        let mut state = self.lock();
        if state.stall_trigger.take_if(|text| sql.contains(text.as_str())).is_some() {
            state.stalled.insert(connection);
        }
    }

    /// Returns the number of stalled connections.
    pub(crate) fn stalled(&self) -> usize {
        self.lock().stalled.len()
    }

    /// Unblocks a connection that was closed.
    pub(crate) fn unblock(&self, connection: u64) {
        self.lock().stalled.remove(&connection);
        self.changed.notify_all();
    }

    pub(crate) fn stop(&self) {
        self.lock().is_stopped = true;
        self.changed.notify_all();
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.lock().is_stopped
    }

    /// Waits while the server is frozen or this connection is stalled.
    pub(crate) fn wait_while_blocked(&self, connection: u64) {
        let mut state = self.lock();
        while !state.is_stopped && (state.is_frozen || state.stalled.contains(&connection)) {
            state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
