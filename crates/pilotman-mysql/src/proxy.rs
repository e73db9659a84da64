//! Verifies `proxy=session`: the proxy must keep each connection on its own server session.
//!
//! A proxy that shares sessions has two symptoms: the connection id changes, or the session holds a lock that this
//! client didn't acquire.

use pilotman_core::backend::{BackendError, Effect};
use pilotman_core::{Error, Result};

use crate::failure;
use crate::session::MySqlSession;

impl MySqlSession {
    /// Fails if a trusted proxy has moved this connection to another session. Sends no query unless `proxy=session` is
    /// set.
    pub(crate) async fn check_proxy(&mut self) -> Result<()> {
        if !self.mysql().trusts_proxy {
            return Ok(());
        }
        let id = self.query_value("SELECT CONNECTION_ID()").await.map_err(failure::statement_error)?;
        if id == Some(self.id().to_string()) { Ok(()) } else { Err(self.mark_shared()) }
    }

    /// Marks the session as lost because the proxy shares it with other clients, and returns the error to report. The
    /// error says that the operation may have taken effect.
    pub(crate) fn mark_shared(&mut self) -> Error {
        self.identity.is_shared = true;
        self.mark_lost();
        // No warning may advise ending a session that other clients use.
        self.holds.note_end();
        Error::misconfigured("the proxy doesn't keep each connection on its own session, as proxy=session requires")
            .with_advice(
                "turn off multiplexing and read-write splitting for this user, or connect to the server itself",
            )
            .with_effect(Effect::Unknown)
    }
}
