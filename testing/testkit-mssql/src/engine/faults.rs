//! One-time faults that tests inject.

use std::sync::{Mutex, PoisonError};

/// A fault in one reply. Byte counts include packet headers and exclude TLS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fault {
    /// Closes the connection without executing the statement.
    CutBefore,
    /// Executes the statement, sends this many bytes of the reply, and closes the connection.
    CutAfter(usize),
    /// Executes the statement, sends this many bytes of the reply, and then stays silent. The connection stays open
    /// until the client closes it.
    StallAfter(usize),
    /// Sends this many bytes of the reply, then waits for an attention (a cancel request) and answers it as MS-TDS
    /// specifies.
    PauseAfter(usize),
    /// Sends this many bytes of the reply, then the given bytes instead of the rest. The connection stays open.
    Garbage(usize, Vec<u8>),
    /// Replies with this error without executing the statement.
    Error(crate::SqlError),
}

/// A fault and its trigger.
#[derive(Debug)]
struct PlannedFault {
    /// The fault applies to the next statement that contains this text.
    trigger: String,
    fault: Fault,
}

#[derive(Debug, Default)]
pub(crate) struct Faults {
    planned: Mutex<Vec<PlannedFault>>,
    /// Faults in the replies to attentions (cancel requests). They have no trigger, because an attention has no text.
    attention: Mutex<Vec<Fault>>,
}

impl Faults {
    pub(crate) fn plan(&self, trigger: String, fault: Fault) {
        self.planned.lock().unwrap_or_else(PoisonError::into_inner).push(PlannedFault { trigger, fault });
    }

    pub(crate) fn plan_attention(&self, fault: Fault) {
        self.attention.lock().unwrap_or_else(PoisonError::into_inner).push(fault);
    }

    /// Removes and returns the first fault that matches the text.
    pub(crate) fn take(&self, text: &str) -> Option<Fault> {
        let mut planned = self.planned.lock().unwrap_or_else(PoisonError::into_inner);
        let index = planned.iter().position(|planned| text.contains(&planned.trigger))?;
        Some(planned.remove(index).fault)
    }

    pub(crate) fn take_attention(&self) -> Option<Fault> {
        let mut attention = self.attention.lock().unwrap_or_else(PoisonError::into_inner);
        if attention.is_empty() { None } else { Some(attention.remove(0)) }
    }

    pub(crate) fn clear(&self) {
        self.planned.lock().unwrap_or_else(PoisonError::into_inner).clear();
        self.attention.lock().unwrap_or_else(PoisonError::into_inner).clear();
    }

    /// Returns how many faults have not been triggered yet.
    pub(crate) fn pending(&self) -> usize {
        let planned = self.planned.lock().unwrap_or_else(PoisonError::into_inner).len();
        planned + self.attention.lock().unwrap_or_else(PoisonError::into_inner).len()
    }
}
