//! Decides when a session prepares a statement.

use pilotman_core::unstable::logs;

/// How many times a statement is sent as text before it is prepared. A program that locks only once should not pay for
/// the extra round trip.
const USES_BEFORE_PREPARE: u8 = 2;

/// One statement of a session, which is prepared when it is used repeatedly.
#[derive(Debug)]
pub struct CachedStatement<T> {
    uses: u8,
    prepared: Option<T>,
}

impl<T> Default for CachedStatement<T> {
    fn default() -> Self {
        Self { uses: 0, prepared: None }
    }
}

impl<T> CachedStatement<T> {
    /// Counts a use. Returns `true` once, when the caller should prepare the statement and call [`Self::set`].
    pub fn is_due(&mut self) -> bool {
        self.uses = self.uses.saturating_add(1);
        self.uses == USES_BEFORE_PREPARE + 1
    }

    /// Stores the result of preparing. Preparing can fail because servers limit the number of prepared statements. The
    /// session then keeps sending text.
    pub fn set(&mut self, prepared: Result<T, impl std::fmt::Display>) {
        self.prepared = prepared.inspect_err(|error| logs::debug!(%error, "can't prepare a statement")).ok();
    }

    /// Returns the prepared statement, or `None` if the caller must send text.
    pub fn get(&self) -> Option<&T> {
        self.prepared.as_ref()
    }
}
