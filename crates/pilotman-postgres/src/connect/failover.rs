//! Keeps a client from returning to the old primary after a switchover.
//!
//! In a switchover, the old primary is made read-only, and its sessions are ended. It still grants advisory locks, and
//! DNS may lead to it for a while. But a primary can also be read-only on purpose, or because its disk is full, and its
//! locks must then keep working. So only both signs together count as a failover, and only for a limited time.

use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use pilotman_connect::Host;
use pilotman_core::Result;
use pilotman_core::clock::Time;
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

use super::{Connector, Identity};
use crate::{failure, statements};

/// How long an old primary is refused.
const REFUSAL: Duration = Duration::from_secs(60);

/// Yields a row if the server or the database is read-only, and not just the role or this connection. The session has
/// overridden the setting, so the request restores it until its transaction ends.
pub(crate) const READ_ONLY_QUERY: &str = "set transaction isolation level read committed;\
    set local default_transaction_read_only to default;\
    select source from pg_catalog.pg_settings where name='default_transaction_read_only' and setting='on' \
    and source not in('user','database user','client')";

/// The servers that this client has seen writable, with the latest one last. Each address has its own state, because a
/// name can lead to the new primary and then to the old one again.
#[derive(Default)]
pub(crate) struct Primaries(Mutex<Vec<Primary>>);

struct Primary {
    host: Host,
    address: Option<SocketAddr>,
    state: State,
}

/// What has happened since a server was last seen writable.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Writable,
    SessionLost,
    RefusedUntil(Time),
}

impl Primaries {
    fn all(&self) -> MutexGuard<'_, Vec<Primary>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn note_writable(&self, host: &Host, address: Option<SocketAddr>) {
        let mut all = self.all();
        all.retain(|known| (&known.host, known.address) != (host, address));
        all.push(Primary { host: host.clone(), address, state: State::Writable });
    }

    pub(crate) fn note_lost_session(&self) {
        for known in self.all().iter_mut().filter(|known| known.state == State::Writable) {
            known.state = State::SessionLost;
        }
    }

    /// Returns whether this server must be refused if it is read-only.
    fn is_suspect(&self, host: &Host, address: Option<SocketAddr>, now: Time) -> bool {
        match find(&mut self.all(), host, address) {
            None | Some(State::Writable) => false,
            Some(State::SessionLost) => true,
            Some(State::RefusedUntil(end)) => now < *end,
        }
    }

    fn note_refusal(&self, host: &Host, address: Option<SocketAddr>, now: Time) {
        if let Some(state @ State::SessionLost) = find(&mut self.all(), host, address) {
            *state = State::RefusedUntil(now.after(REFUSAL));
        }
    }
}

/// Returns the state of a server. An unknown address counts as the host's latest one, because a server can have several.
fn find<'a>(all: &'a mut [Primary], host: &Host, address: Option<SocketAddr>) -> Option<&'a mut State> {
    let of_host = all.iter_mut().filter(|known| known.host == *host);
    of_host.max_by_key(|known| known.address == address).map(|known| &mut known.state)
}

impl Connector {
    /// Fails if a new session has reached an old primary. Only a suspicion costs a round trip.
    pub(super) async fn refuse_old_primary(&self, host: &Host, client: &Client, identity: &Identity) -> Result<()> {
        if !identity.began_read_only {
            self.primaries.note_writable(host, identity.address);
            return Ok(());
        }
        let now = self.environment.now();
        if !self.primaries.is_suspect(host, identity.address, now) {
            return Ok(());
        }

        let is_server_read_only = match client.simple_query(READ_ONLY_QUERY).await {
            Ok(messages) => statements::first_row(&messages).is_some(),
            // The role can't see whose setting it is, so take the safe side.
            Err(error) if error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) => true,
            Err(error) => return Err(failure::connect_error(&host.to_string(), "", error)),
        };
        if !is_server_read_only {
            return Ok(());
        }
        self.primaries.note_refusal(host, identity.address, now);
        Err(failure::not_primary(format!(
            "{host} has become read-only, and a session was lost, so it counts as an old primary for a minute"
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_address_stays_suspect_after_a_login_to_the_new_one() {
        let host = Host::Tcp("db".into(), 5432);
        let [old, new] = [1, 2].map(|last| Some(SocketAddr::from(([127, 0, 0, last], 5432))));
        let primaries = Primaries::default();
        primaries.note_writable(&host, old);
        primaries.note_lost_session();
        assert!(primaries.is_suspect(&host, new, Time::ZERO), "it may be another address of the same server");
        assert!(!primaries.is_suspect(&Host::Tcp("other".into(), 5432), new, Time::ZERO));

        primaries.note_writable(&host, new);
        assert!(primaries.is_suspect(&host, old, Time::ZERO));
        assert!(!primaries.is_suspect(&host, new, Time::ZERO));
    }
}
