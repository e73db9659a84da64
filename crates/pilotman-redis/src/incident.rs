//! Server events that can cause locks to be lost.

use std::fmt;
use std::time::Duration;

/// A server event that may have caused locks to be lost. Incidents are logged and passed to
/// [`RedisNode::on_incident`](crate::RedisNode::on_incident).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Incident {
    /// The server.
    pub server: String,
    /// The kind of event.
    pub kind: IncidentKind,
}

/// The kind of an [`Incident`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum IncidentKind {
    /// The server restarted: its run id changed. Data that wasn't on disk is lost.
    Restarted,
    /// A replica became the primary: the replication id changed. Writes that it hadn't received are lost.
    Promoted,
    /// The server's data was flushed: our marker key is gone.
    Flushed,
    /// The server's clock was stepped. A forward step ends leases early.
    ClockStepped {
        /// The size of the step.
        by: Duration,
        /// Whether the clock moved forward.
        forward: bool,
    },
    /// The connection to the server ended.
    Disconnected,
}

impl IncidentKind {
    /// Returns the stable lower-case name that logs use.
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Restarted => "restarted",
            Self::Promoted => "promoted",
            Self::Flushed => "flushed",
            Self::ClockStepped { .. } => "clock_stepped",
            Self::Disconnected => "disconnected",
        }
    }
}

impl fmt::Display for Incident {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let server = &self.server;
        match &self.kind {
            IncidentKind::Restarted => write!(f, "{server} has restarted"),
            IncidentKind::Promoted => write!(f, "{server} became the primary"),
            IncidentKind::Flushed => write!(f, "the data of {server} was removed"),
            IncidentKind::ClockStepped { by, forward } => {
                let direction = if *forward { "forward" } else { "back" };
                write!(f, "the clock of {server} was set {direction} by {by:?}")
            }
            IncidentKind::Disconnected => write!(f, "the connection to {server} ended"),
        }
    }
}
