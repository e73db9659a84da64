//! Implements the session pool's traits: acquiring, waiting for and releasing locks on one session.
//!
//! The pool keeps a *cookie* with each hold. Here, that is the index of the semaphore permit, or 0 for other locks.

use std::fmt;
use std::sync::Arc;

use pilotman_core::backend::BoxFuture;
use pilotman_core::{Error, LossReason, Result};
use pilotman_session::{Attempted, Driver, Granted, QueueTimer, Session, Stop, permits};

use crate::connect::Connector;
use crate::driver::Client;
use crate::failure;
use crate::options::Login;
use crate::permits::Permits;
use crate::request::{Cookie, Mode, MsSqlRequest};
use crate::session::{Millis, MsSqlSession};
use crate::statements::PING;
use crate::tokens;

/// The maximum number of locks that one statement releases.
const MAX_RELEASES_PER_STATEMENT: usize = 32;

/// Opens sessions for [`Sessions`](pilotman_session::Sessions). Cheap to clone.
#[derive(Clone)]
pub(crate) struct MsSqlDriver(pub(crate) Arc<Connector>);

impl fmt::Debug for MsSqlDriver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.mssql.fmt(f)
    }
}

impl Driver for MsSqlDriver {
    type Session = MsSqlSession;

    fn connect(&self, _: QueueTimer) -> BoxFuture<'_, Result<MsSqlSession>> {
        Box::pin(async {
            let (client, identity) = self.0.open_session().await?;
            Ok(MsSqlSession::new(self.0.clone(), client, identity))
        })
    }

    fn current_password(&self) -> BoxFuture<'static, Option<Vec<u8>>> {
        let login = self.0.mssql.login.clone();
        Box::pin(async move {
            let password = match login {
                Login::Missing => return None,
                Login::Password(_, password) => password.read(),
                Login::From(source) => source().await.map(|(_, password)| password),
                Login::Token(source) => source().await,
            };
            password.ok().map(String::into_bytes)
        })
    }
}

impl MsSqlSession {
    /// Records a grant, and fetches its fencing token if the request needs one. Releases the lock if the fetch fails.
    async fn complete_grant(&mut self, request: &MsSqlRequest, cookie: Cookie) -> Result<Granted<Cookie>> {
        let resource = request.held_resource(cookie);
        let token = if request.needs_token {
            match tokens::next(self).await {
                Ok(token) => Some(token),
                Err(error) => {
                    self.undo_grant(&resource).await;
                    return Err(error);
                }
            }
        } else {
            None
        };
        self.held.insert(resource);
        Ok(Granted { cookie, token })
    }
}

impl Session for MsSqlSession {
    type Request = MsSqlRequest;
    type Cookie = Cookie;

    async fn try_lock(&mut self, request: &MsSqlRequest, _: &[Cookie]) -> Result<Attempted<Cookie>> {
        self.check_database()?;
        let name = &request.resource.name;
        let permit = match request.mode {
            Mode::Permit(limit) => Permits { session: self, resource: &request.resource, limit }.attempt().await?,
            // This session holds the lock for another request, and the server would grant it again.
            // `Elsewhere` makes the pool retry on another session.
            _ if self.held.contains(&**name) => return Ok(Attempted::Elsewhere),
            mode => self.request_lock(name, mode.name(), Millis::ZERO).await?.then_some(0),
        };
        match permit {
            Some(cookie) => self.complete_grant(request, cookie.into()).await.map(Attempted::Granted),
            None => Ok(Attempted::Contended),
        }
    }

    async fn lock(&mut self, request: &MsSqlRequest, mut stop: Stop) -> Result<Option<Granted<Cookie>>> {
        self.check_database()?;
        let permit = match request.mode {
            Mode::Permit(limit) => {
                permits::wait(&mut Permits { session: self, resource: &request.resource, limit }, &mut stop).await?
            }
            mode => self.wait(&request.resource.name, mode, &mut stop).await?.then_some(0),
        };
        Ok(permit.map(|cookie| Granted { cookie: cookie.into(), token: None }))
    }

    async fn complete_wait(&mut self, request: &MsSqlRequest, granted: Granted<Cookie>) -> Result<Granted<Cookie>> {
        Box::pin(self.complete_grant(request, granted.cookie)).await
    }

    async fn upgrade(&mut self, request: &MsSqlRequest, _: &Cookie, stop: Option<Stop>) -> Result<bool> {
        let name = &request.resource.name;
        let is_upgraded = match stop {
            None => self.request_lock(name, Mode::Exclusive.name(), Millis::ZERO).await?,
            Some(stop) => self.upgrade_in_rounds(name, &stop).await?,
        };
        if is_upgraded {
            self.upgrades += 1;
        }
        Ok(is_upgraded)
    }

    async fn unlock(&mut self, holds: &[(MsSqlRequest, Cookie)]) -> Result<Vec<bool>> {
        let resources: Vec<_> = holds.iter().map(|(request, cookie)| request.held_resource(*cookie)).collect();
        for resource in &resources {
            self.held.remove(resource);
        }
        let [resource] = &resources[..] else { return self.release_each(&resources).await };
        let mut was_held = self.release_once(resource).await?;
        // Each upgrade needs its own release. An upgradeable read is the only hold in its session, so all upgrades
        // belong to this hold.
        for _ in 0..std::mem::take(&mut self.upgrades) {
            was_held &= self.release_once(resource).await?;
        }
        Ok(vec![was_held])
    }

    /// Returns the maximum number of holds to release in one batch.
    fn releases_at_once(&self) -> usize {
        MAX_RELEASES_PER_STATEMENT
    }

    async fn mint(&mut self, _: &MsSqlRequest) -> Result<u64> {
        if self.is_usable() { tokens::next(self).await } else { Err(Error::lost(LossReason::SessionEnded)) }
    }

    async fn ping(&mut self) -> Result<()> {
        self.rows(PING, &[]).await.map(drop).map_err(failure::lost)
    }

    fn is_usable(&self) -> bool {
        !self.is_lost
    }

    fn closed(&self) -> BoxFuture<'static, ()> {
        self.client.closed()
    }

    fn end_remotely(&self) -> BoxFuture<'static, ()> {
        // Do nothing: the server ends the session when its connection closes. A `KILL` could hit a new session that
        // reuses the id.
        Box::pin(async {})
    }

    async fn end(self) {
        if self.is_usable() {
            self.client.end().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use pilotman_testkit_mssql::{Fault, StandIn};

    use crate::testing::locks;

    const TIMEOUT: Duration = Duration::from_secs(30);

    #[tokio::test(flavor = "multi_thread")]
    async fn waiter_reconnects_if_the_token_query_hangs() {
        let server = StandIn::start().unwrap();
        let holder = locks(&server);
        let waiter = locks(&server);
        let guard = holder.mutex("m").acquire().await.unwrap();
        let lock = waiter.mutex("m").fenced().unwrap();
        let wait = tokio::spawn(async move { lock.acquire().await });
        assert!(server.wait_until(TIMEOUT, |server| server.locks().iter().any(|row| !row.granted)));
        server.fault("NEXT VALUE FOR", Fault::StallAfter(0));
        guard.release().await.unwrap();
        tokio::time::timeout(TIMEOUT, wait).await.unwrap().unwrap().unwrap().release().await.unwrap();
        assert_eq!(server.pending_faults(), 0);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn wait_for_a_permit_replaces_its_silent_connection() {
        let server = StandIn::start().unwrap();
        let holder = locks(&server);
        let waiter = locks(&server);
        let guard = holder.semaphore("s", 1).acquire().await.unwrap();
        let lock = waiter.semaphore("s", 1);
        let wait = tokio::spawn(async move { lock.acquire().await });
        assert!(server.wait_until(TIMEOUT, |server| server.locks().iter().any(|row| !row.granted)));
        server.fault("APPLOCK_TEST", Fault::StallAfter(0));
        guard.release().await.unwrap();
        tokio::time::timeout(TIMEOUT, wait).await.unwrap().unwrap().unwrap().release().await.unwrap();
        assert_eq!(server.pending_faults(), 0);
    }
}
