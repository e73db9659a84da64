//! What only pilotman's own backends need. **Nothing here is part of the stable API**: any release can change it.

use std::time::Duration;

// For the macros of this crate.
pub use pilotman_core as core;

use crate::SessionOptions;
pub use crate::silence::SilenceTimes;
#[cfg(feature = "table")]
pub use crate::sql::advisory::{
    ON_PRIMARY, SERVER_KIND, cockroach_error, connection_refusal, lock_key_in, read_only_error, repeatable_read_error,
};
pub use crate::successor::{PrimarySearch, SuccessorWatch};

#[cfg(feature = "table")]
pub mod cluster {
    pub use crate::cluster::*;
}

pub mod mysql_fence {
    pub use crate::fence::mysql::*;
}

#[cfg(feature = "table")]
pub mod names {
    pub use crate::names::*;
}

pub mod postgres_fence {
    pub use crate::fence::postgres::*;
}

pub mod search_path {
    pub use crate::search_path::*;
}

#[cfg(feature = "table")]
pub mod server_state {
    pub use crate::sql::server_state::*;
}

#[cfg(feature = "table")]
pub mod table {
    pub use crate::table::*;
}

/// The times that follow from the heartbeat of [`SessionOptions`].
pub trait SessionOptionsExt {
    /// Returns how long a driver may try to connect in order to cancel a wait. It must give up within a heartbeat, or
    /// the pool closes the waiting session.
    fn cancel_connect_timeout(&self) -> Duration;

    /// Returns the times after which each end of a silent session gives it up.
    fn silence_times(&self) -> SilenceTimes;
}

impl SessionOptionsExt for SessionOptions {
    fn cancel_connect_timeout(&self) -> Duration {
        self.heartbeat - self.heartbeat / 4
    }

    fn silence_times(&self) -> SilenceTimes {
        SilenceTimes::new(self.heartbeat)
    }
}
