//! URL parsing shared by all SQL backends.

use pilotman_core::address::{Address, Query};
use pilotman_core::{Error, Result};

use crate::SessionOptions;

pilotman_core::url_options! {
    /// The options that [`take_sessions`] takes.
    pub const SESSION_OPTIONS;
    /// The most sessions that are open at the same time.
    MAX_SESSIONS = "max-sessions", default "64";
    /// The most sessions that wait for locks at the same time.
    MAX_WAITING = "max-waiting", default "6";
    /// How long the server may take to answer. A session with holds is checked after half this time at the latest.
    HEARTBEAT = "heartbeat", default "5 s";
}

/// Consumes the session limits and timeouts from a URL's query.
pub fn take_sessions(query: &mut Query) -> Result<SessionOptions> {
    let mut options = SessionOptions::default();
    if let Some(limit) = query.take_number(MAX_SESSIONS)? {
        options.max_sessions = limit as usize;
    }
    if let Some(limit) = query.take_number(MAX_WAITING)? {
        options.max_waiting = limit as usize;
    }
    if let Some(heartbeat) = query.take_duration(HEARTBEAT)? {
        options.heartbeat = heartbeat;
    }
    Ok(options)
}

/// Returns the database that the path names, or `Misconfigured` if the path has several segments.
pub fn database_in_path(address: &Address) -> Result<Option<String>> {
    let scheme = address.url.scheme();
    let mut segments = address.segments()?;
    if segments.len() > 1 {
        return Err(Error::misconfigured(format!("this {scheme}:// URL has too many path segments"))
            .with_advice(format!("end it with the name of the database, as in {scheme}://host/shop")));
    }
    Ok(segments.pop())
}
