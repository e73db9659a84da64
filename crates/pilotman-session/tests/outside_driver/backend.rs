//! The backend on top of the driver.

use std::sync::Arc;
use std::time::Duration;

use pilotman_core::backend::{
    Attempt, Backend, BoxFuture, Environment, Grant, Holding, Outcome, Prepared, Purpose, Released,
};
use pilotman_core::{Capabilities, Fencing, LockOptions, LossReason, Result, Target, Waiting};
use pilotman_session::{SessionOptions, Sessions};

use crate::database::Database;
use crate::driver::{TableDriver, TableRequest};

#[derive(Debug)]
pub(crate) struct TableBackend(Sessions<TableDriver>);

impl TableBackend {
    pub(crate) fn new(database: Arc<Database>) -> Self {
        let mut options = SessionOptions::default();
        options.max_sessions = 32;
        Self(Sessions::new(TableDriver(database), options).expect("options that allow sessions"))
    }
}

fn request(attempt: &Attempt) -> &TableRequest {
    attempt.spec.prepared::<TableRequest>()
}

impl Backend for TableBackend {
    fn kind(&self) -> &'static str {
        "table"
    }

    fn capabilities(&self) -> Capabilities {
        let mut capabilities = self.extensions().capabilities();
        capabilities.mutex = true;
        capabilities.fencing = Fencing::OnRequest;
        capabilities.fencing_scope = "as long as the process lives";
        capabilities.waiting = Waiting::Queue;
        capabilities.loss = true;
        capabilities.frees_dead_holder_within = Duration::ZERO;
        capabilities
    }

    fn start(&self, environment: Environment) {
        self.0.start(environment);
    }

    fn prepare(&self, target: &Target, options: &LockOptions) -> Result<Prepared> {
        Ok(Arc::new(TableRequest { name: target.name.as_str().to_owned(), token: options.token }))
    }

    fn physical_name(&self, target: &Target) -> Result<String> {
        Ok(target.name.as_str().to_owned())
    }

    fn check(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(self.0.visit(|session| Box::pin(async move { pilotman_session::Session::ping(session).await })))
    }

    fn ready(&self, _: Purpose) -> Option<BoxFuture<'_, Result<()>>> {
        self.0.ready()
    }

    fn try_acquire<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(self.0.try_acquire(attempt, request(attempt)))
    }

    fn enqueue<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Grant>> {
        Box::pin(self.0.enqueue(attempt, request(attempt)))
    }

    fn abandon<'a>(&'a self, attempts: &'a [Attempt]) -> BoxFuture<'a, Vec<Result<()>>> {
        Box::pin(self.0.abandon(attempts))
    }

    fn release<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Released>>> {
        Box::pin(self.0.release(holds))
    }

    fn mint<'a>(&'a self, hold: &'a Holding) -> BoxFuture<'a, Result<u64>> {
        Box::pin(self.0.mint(hold))
    }

    fn verify(&self, hold: &Holding) -> Option<LossReason> {
        self.0.verify(hold)
    }

    fn observe(&self, hold: &Arc<Holding>) {
        self.0.observe(hold);
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.0.close())
    }
}
