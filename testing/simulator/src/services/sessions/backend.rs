//! The backend on the simulated database's sessions.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use pilotman_core::backend::{
    Backend, BoxFuture, Environment, Extensions, Inspect, Inspection, NewRecord, Prepared, Record, RecordKey,
    RecordKind, RecordStore, Tuning,
};
use pilotman_core::{Capabilities, Fencing, LockOptions, Result, Target, Waiting};
use pilotman_session::{Lookups, Sessions, VisitKind};

use super::{LockRequest, SimulatedDriver};
use crate::services::table::Table;

#[derive(Debug)]
pub(super) struct SessionBackend {
    sessions: Sessions<SimulatedDriver>,
    inspections: Lookups<Target, Inspection>,
    election_reads: Lookups<RecordKey, Option<Record>>,
}

impl SessionBackend {
    pub(super) fn new(sessions: Sessions<SimulatedDriver>) -> Self {
        Self { sessions, inspections: Lookups::default(), election_reads: Lookups::default() }
    }

    /// Runs a statement on any session, and passes it the server's time.
    fn query<T: fmt::Debug + Send + 'static>(
        &self,
        statement: &'static str,
        run: impl FnOnce(&mut Table, Duration) -> T + Send + 'static,
    ) -> BoxFuture<'_, Result<T>> {
        Box::pin(self.sessions.visit(move |session| {
            let world = session.connection.link.world.clone();
            Box::pin(session.connection.query(statement, move |table| run(table, world.now())))
        }))
    }
}

impl Backend for SessionBackend {
    pilotman_session::delegate_to_sessions!(LockRequest);

    fn kind(&self) -> &'static str {
        "sessions"
    }

    fn capabilities(&self) -> Capabilities {
        let mut capabilities = self.extensions().capabilities();
        (capabilities.mutex, capabilities.rw_lock, capabilities.semaphore) = (true, true, true);
        capabilities.loss = true;
        (capabilities.fencing, capabilities.waiting) = (Fencing::OnRequest, Waiting::Queue);
        capabilities
    }

    fn tuning(&self) -> Tuning {
        let mut tuning = Tuning::default();
        tuning.bounds_attempts = true;
        tuning
    }

    fn extensions(&self) -> Extensions<'_> {
        let mut extensions = Extensions::default();
        extensions.inspect = Some(self);
        extensions.records = Some(self);
        extensions.upgrade = Some(&self.sessions);
        extensions.shared_reads = Some(&self.sessions);
        extensions
    }

    fn start(&self, environment: Environment) {
        self.sessions.start(environment);
    }

    fn prepare(&self, target: &Target, options: &LockOptions) -> Result<Prepared> {
        Ok(Arc::new(LockRequest { target: target.clone(), needs_token: options.token }))
    }

    fn physical_name(&self, target: &Target) -> Result<String> {
        Ok(target.name.as_str().to_owned())
    }

    fn check(&self) -> BoxFuture<'_, Result<()>> {
        self.query("check", |_, _| ())
    }
}

impl Inspect for SessionBackend {
    fn inspect<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<Inspection>> {
        let limit = self.sessions.driver().settings.batch_size;
        Box::pin(self.sessions.look_up(
            VisitKind::Lookup,
            &self.inspections,
            target.clone(),
            limit,
            |session, targets, _| {
                let targets = targets.to_vec();
                let inspect = move |table: &mut Table| targets.iter().map(|target| table.inspect(target)).collect();
                Box::pin(session.connection.query("inspect", inspect))
            },
        ))
    }
}

impl RecordStore for SessionBackend {
    fn read<'a>(&'a self, key: &'a RecordKey) -> BoxFuture<'a, Result<Option<Record>>> {
        let key = key.clone();
        if key.kind != RecordKind::Election {
            return self.query("read", move |table, now| table.read(&key, now));
        }
        let limit = self.sessions.driver().settings.batch_size;
        Box::pin(self.sessions.look_up(VisitKind::Lookup, &self.election_reads, key, limit, |session, keys, _| {
            let (keys, world) = (keys.to_vec(), session.connection.link.world.clone());
            let read = move |table: &mut Table| keys.iter().map(|key| table.read(key, world.now())).collect();
            Box::pin(session.connection.query("read", read))
        }))
    }

    fn write<'a>(&'a self, key: &'a RecordKey, record: &'a NewRecord) -> BoxFuture<'a, Result<bool>> {
        let (key, record) = (key.clone(), record.clone());
        self.query("write", move |table, now| table.write(&key, &record, now))
    }
}
