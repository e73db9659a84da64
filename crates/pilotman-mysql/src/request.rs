//! The lock request that the backend passes to the session pool.

use pilotman_session::Request;

use crate::names::LockName;

/// A request for one lock.
#[derive(Debug, Clone)]
pub(crate) struct MySqlRequest {
    pub(crate) name: LockName,
    pub(crate) token: bool,
}

impl Request for MySqlRequest {
    type Key = LockName;

    fn key(&self) -> &LockName {
        &self.name
    }

    fn can_join(&self, _: &Self) -> bool {
        // The server counts the holds of a session, and would grant the lock twice.
        false
    }
}
