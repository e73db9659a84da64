//! Detached holds, through the async or the blocking API.

use pilotman_core::LeaseId;

use super::*;

impl Hold {
    pub(crate) fn detach(self, duration: Duration) -> Result<LeaseId> {
        match self.0 {
            Inner::Async(asynchronous::Hold::Plain(guard), handle) => handle.block_on(guard.detach(duration)),
            Inner::Blocking(blocking::Hold::Plain(guard)) => guard.detach(duration),
            _ => panic!("only for plain holds"),
        }
    }
}

impl Client {
    pub(crate) fn renew_lease(&self, name: &str, id: &LeaseId, duration: Duration) -> Result<()> {
        match &self.api {
            Api::Async(handle) => handle.block_on(self.locks.mutex(name).renew_lease(id, duration)),
            Api::Blocking => self.blocking().mutex(name).renew_lease(id, duration),
        }
    }

    pub(crate) fn release_lease(&self, name: &str, id: &LeaseId) -> Result<Release> {
        match &self.api {
            Api::Async(handle) => handle.block_on(self.locks.mutex(name).release_lease(id)),
            Api::Blocking => self.blocking().mutex(name).release_lease(id),
        }
    }
}
