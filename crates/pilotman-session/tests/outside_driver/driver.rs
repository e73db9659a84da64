//! How sessions of the database are opened and asked.

use std::sync::Arc;

use pilotman_core::backend::BoxFuture;
use pilotman_core::{Error, Result};
use pilotman_session::{Attempted, Driver, Granted, QueueTimer, Request, Session, Stop};

use crate::database::Database;

#[derive(Debug)]
pub(crate) struct TableDriver(pub(crate) Arc<Database>);

/// A lock, and whether its holder wants a token.
#[derive(Debug, Clone)]
pub(crate) struct TableRequest {
    pub(crate) name: String,
    pub(crate) token: bool,
}

pub(crate) struct TableSession {
    database: Arc<Database>,
    id: u64,
}

impl Driver for TableDriver {
    type Session = TableSession;

    fn connect(&self, _: QueueTimer) -> BoxFuture<'_, Result<TableSession>> {
        Box::pin(async { Ok(TableSession { database: self.0.clone(), id: self.0.begin() }) })
    }
}

impl Request for TableRequest {
    type Key = String;

    fn key(&self) -> &String {
        &self.name
    }

    fn can_join(&self, _: &Self) -> bool {
        false
    }
}

impl TableSession {
    fn check(&self) -> Result<()> {
        if self.is_usable() { Ok(()) } else { Err(Error::unavailable("the session has ended")) }
    }

    fn take(&self, request: &TableRequest) -> Result<Option<Granted<u64>>> {
        self.check()?;
        let is_ours = self.database.lock(self.id, &request.name);
        let token = request.token.then(|| self.database.next_token());
        Ok(is_ours.then_some(Granted { cookie: self.id, token }))
    }
}

impl Session for TableSession {
    type Request = TableRequest;
    type Cookie = u64;

    async fn try_lock(&mut self, request: &TableRequest, held: &[u64]) -> Result<Attempted<u64>> {
        assert!(held.is_empty(), "a request that can't join meets no hold of its own session");
        Ok(self.take(request)?.map_or(Attempted::Contended, Attempted::Granted))
    }

    async fn lock(&mut self, request: &TableRequest, mut stop: Stop) -> Result<Option<Granted<u64>>> {
        let mut changes = self.database.changes();
        loop {
            if stop.is_requested() {
                return Ok(None);
            }
            if let Some(granted) = self.take(request)? {
                return Ok(Some(granted));
            }
            tokio::select! {
                () = stop.requested() => return Ok(None),
                _ = changes.changed() => {}
            }
        }
    }

    async fn unlock(&mut self, holds: &[(TableRequest, u64)]) -> Result<Vec<bool>> {
        self.check()?;
        Ok(holds.iter().map(|(request, session)| self.database.unlock(*session, &request.name)).collect())
    }

    async fn mint(&mut self, _: &TableRequest) -> Result<u64> {
        self.check()?;
        Ok(self.database.next_token())
    }

    async fn ping(&mut self) -> Result<()> {
        self.check()
    }

    fn is_usable(&self) -> bool {
        self.database.is_open(self.id)
    }

    fn closed(&self) -> BoxFuture<'static, ()> {
        let (database, id) = (self.database.clone(), self.id);
        Box::pin(async move {
            let mut changes = database.changes();
            while database.is_open(id) && changes.changed().await.is_ok() {}
        })
    }

    fn end_remotely(&self) -> BoxFuture<'static, ()> {
        let (database, id) = (self.database.clone(), self.id);
        Box::pin(async move { database.end(id) })
    }

    async fn end(self) {}
}

impl Drop for TableSession {
    fn drop(&mut self) {
        self.database.end(self.id);
    }
}
