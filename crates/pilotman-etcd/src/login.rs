//! The token that a client's connections share.
//!
//! A login costs the member a bcrypt hash. If all clients log in together, as they would after an election, the
//! members are too busy to renew leases.

use std::sync::Mutex;

use pilotman_core::Result;
use tonic::metadata::AsciiMetadataValue;

use crate::locked;

/// `None` before the first login, and on a cluster that requires none.
pub(crate) type Token = Option<AsciiMetadataValue>;

#[derive(Default)]
pub(crate) struct SharedToken {
    current: Mutex<Token>,
    /// Connections that race each other log in one at a time, so that a slow login doesn't cause more of them.
    turn: tokio::sync::Mutex<()>,
}

impl SharedToken {
    pub(crate) fn get(&self) -> Token {
        locked(&self.current).clone()
    }

    pub(crate) fn forget(&self) {
        *locked(&self.current) = None;
    }

    /// Returns the successor of `old`. Runs `log_in` unless another connection already has.
    pub(crate) async fn replace(&self, old: Token, log_in: impl Future<Output = Result<Token>>) -> Result<Token> {
        let _turn = self.turn.lock().await;
        if self.get() == old {
            let new = log_in.await?;
            *locked(&self.current) = new;
        }
        Ok(self.get())
    }
}
