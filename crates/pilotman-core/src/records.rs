//! Access to a mutex's records: the small values that its holder stores at the backend for elections and jobs.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use crate::backend::{
    BackendError, Effect, Holder, NewRecord, Purpose, Record, RecordKey, RecordKind, RecordStore, RecordVersion,
};
use crate::calls::budget::{Call, CallKind, Queueing};
use crate::clock::{Sleep, Time};
use crate::engine::Engine;
use crate::select::within;
use crate::{Error, Lock, Name, Primitive, Result, logs};

/// Reads and writes one record, with a timeout on each request.
#[derive(Clone)]
pub(crate) struct Records {
    pub(crate) engine: Arc<Engine>,
    pub(crate) key: Arc<RecordKey>,
    pub(crate) timeout: Duration,
    pub(crate) queueing: Queueing,
}

impl Records {
    pub(crate) fn new(mutex: &Lock, kind: RecordKind) -> Result<Self> {
        let engine = mutex.engine().clone();
        let name = mutex.target()?.name.clone();
        let timeout = mutex.record_timeout();
        let queueing = Queueing::in_order(mutex.patience());
        let records = Self { engine, key: Arc::new(RecordKey { name, kind }), timeout, queueing };
        record_store(&records.engine).map_err(|error| records.add_context(error))?;
        Ok(records)
    }

    /// Makes the requests go before new attempts, because their caller holds the lock.
    pub(crate) fn of_holder(self) -> Self {
        Self { queueing: Queueing::urgent(self.queueing.patience), ..self }
    }

    /// Returns the record of another name, with the same limits for its requests.
    pub(crate) fn with_name(&self, name: Name) -> Self {
        Self { key: Arc::new(RecordKey { name, kind: self.key.kind }), ..self.clone() }
    }

    /// Logs in, if that is necessary for a read.
    pub(crate) async fn connect(&self) -> Result<()> {
        self.engine.check_open().map_err(|error| self.add_context(error))?;
        let backend = self.engine.backend.clone();
        let login = async move { if let Some(ready) = backend.ready(Purpose::Read) { ready.await } else { Ok(()) } };
        self.engine.call_backend(login).await.map_err(|error| self.add_context(error).with_effect(Effect::None))
    }

    pub(crate) async fn read(&self) -> Result<Option<Record>> {
        let engine = self.engine.clone();
        let key = self.key.clone();
        let record = self.call_backend(async move { record_store(&engine)?.read(&key).await }).await?;
        Ok(record.filter(|record| !record.is_placeholder()))
    }

    /// Writes the record. Returns `false` if a later holder has already written it.
    pub(crate) async fn write(&self, record: NewRecord) -> Result<bool> {
        self.engine.check_not_forked().map_err(|error| self.add_context(error))?;
        let engine = self.engine.clone();
        let key = self.key.clone();
        self.call_backend(async move { record_store(&engine)?.write(&key, &record).await }).await
    }

    /// Waits until the backend reports a later record than `seen`, or until `deadline`.
    pub(crate) async fn changed(&self, seen: Option<RecordVersion>, deadline: Time) {
        let engine = self.engine.clone();
        let key = self.key.clone();
        let limit = deadline.since(engine.clock.now());
        if limit.is_zero() {
            return;
        }
        let change =
            async move { within(&engine.clock, limit, record_store(&engine)?.changed(&key, seen)).await.transpose() };
        if let Err(error) = self.engine.call_backend(change).await {
            logs::debug!(%error, "a record can't be watched; polling instead");
            Sleep::until(self.engine.clock.clone(), deadline).await;
        }
    }

    async fn call_backend<T: Send + 'static>(
        &self,
        request: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        call_with_timeout(&self.engine, self.timeout, self.queueing, request)
            .await
            .map_err(|error| self.add_context(error))
    }

    pub(crate) fn add_context(&self, error: Error) -> Error {
        error.with_lock(self.key.name.as_str()).with_backend(self.engine.kind)
    }
}

impl std::fmt::Debug for Records {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.key.fmt(f)
    }
}

pub(crate) fn record_store(engine: &Engine) -> Result<&dyn RecordStore> {
    engine.backend.extensions().records.ok_or_else(|| {
        Error::unsupported("this backend can't store records, which elections, ticks and 'at least' intervals need")
            .with_advice("use a backend with the 'records' capability, such as file, redis or postgres")
    })
}

/// Tells the backend that a job or an election is about to take `mutex`.
pub(crate) fn announce(mutex: &Lock) {
    let engine = mutex.engine();
    // In a forked child, a thread of the parent may have held one of the backend's mutexes.
    if engine.check_open().is_ok()
        && let (Some(records), Ok(target)) = (engine.backend.extensions().records, mutex.target())
    {
        records.expect_job_or_election(&target.name);
    }
}

/// Returns the holders of a mutex, without those of other primitives that have the same name.
pub(crate) async fn mutex_holders(mutex: &Lock, kind: RecordKind) -> Result<Vec<Holder>> {
    let engine = mutex.engine().clone();
    let target = mutex.target()?.clone();
    let inspect = async move {
        let extensions = engine.backend.extensions();
        match extensions.records.and_then(|records| records.inspect_mutex(&target, kind)) {
            Some(cheaper) => cheaper.await,
            None => extensions.require_inspect()?.inspect(&target).await,
        }
    };
    let queueing = Queueing::in_order(mutex.patience());
    let mut holders = call_with_timeout(mutex.engine(), mutex.record_timeout(), queueing, inspect).await?.holders;
    holders.retain(|holder| holder.primitive.is_none_or(|primitive| primitive == Primitive::Mutex.as_str()));
    Ok(holders)
}

/// Connects if necessary, then runs `request` with the operation timeout.
pub(crate) async fn call_with_timeout<T: Send + 'static>(
    engine: &Arc<Engine>,
    timeout: Duration,
    queueing: Queueing,
    request: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    let backend = engine.backend.clone();
    let pace = engine.pace.clone();
    let timed_request = async move {
        if let Some(ready) = backend.ready(Purpose::Read) {
            ready.await?;
        }
        let call = Call::queueing(&pace, CallKind::Limited, timeout, queueing);
        let answer = call.answer(request).await?;
        call.measure();
        Ok(answer)
    };
    engine.call_backend(timed_request).await
}

/// Returns the error for a stored record whose token is later than `token`, although this process holds the lock.
pub(crate) fn newer_record_error(token: u64) -> Error {
    Error::unavailable(format!(
        "this process holds the lock with token {token}, but the stored record has a later fencing token"
    ))
    .with_advice(
        "if this persists, the lock's token counter went backwards: delete the record (see the docs on stored formats)",
    )
}
