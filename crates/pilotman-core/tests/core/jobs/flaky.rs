//! A server whose requests fail as a test has planned, on simulated time.

use std::future::pending;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pilotman_core::backend::{
    Attempt, Backend, BackendError, BoxFuture, Environment, Extensions, Failover, ForceRelease, Holding, Leftover,
    NewRecord, Outcome, Page, Prepared, Prune, Record, RecordKey, RecordKind, RecordStore, Released, Renewal,
};
use pilotman_core::memory::MemoryBackend;
use pilotman_core::{Capabilities, Error, LockOptions, Locks, LossReason, Name, Primitive, Result, Target, Waiting};
use tokio::time::{Instant, sleep};

use crate::budget::PausedClock;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Fault {
    /// The answer of a server that is no longer the primary.
    ReadOnly,
    Rejected,
    RequestLost,
    ReplyLost,
    Reset,
    /// A reset that also ends the hold. The server then refuses attempts, and can't undo them, for this long.
    SessionEnded(Duration),
    /// Like `Rejected`, and the only fault that renewals meet.
    Down,
    Delayed(Duration),
    /// The [`RELEASE`] takes a second, and reports this loss.
    Finds(&'static LossReason),
    /// The server has lost its records, and rejects this request. Only this client sees that.
    RecordsLost,
}

/// Releases and renewals aren't counted. A plan gets these numbers for them.
pub(super) const RELEASE: usize = usize::MAX;
const RENEWAL: usize = usize::MAX - 1;

pub(super) const FAULTS: [Fault; 4] = [Fault::Rejected, Fault::RequestLost, Fault::ReplyLost, Fault::Reset];

/// Chooses the fault of a request, by its number and its time.
type Plan = Box<dyn Fn(usize, Duration) -> Option<Fault> + Send + Sync>;

/// The failover time of a [`cluster`].
pub(super) const FAILOVER: Duration = Duration::from_secs(20);

/// What the members of a [`cluster`] do while its requests fail.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Members {
    Answer,
    Refuse,
}

struct Flaky {
    /// `None` for a single server.
    members: Option<Members>,
    inner: MemoryBackend,
    plan: Plan,
    requests: AtomicUsize,
    began: Instant,
    refuses_until: Mutex<Instant>,
    has_lost_records: AtomicBool,
    /// Has the records from then on.
    restarted: MemoryBackend,
}

impl std::fmt::Debug for Flaky {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.inner.fmt(f)
    }
}

impl Flaky {
    fn fault(&self, number: usize) -> Option<Fault> {
        (self.plan)(number, self.began.elapsed())
    }

    fn store(&self) -> &MemoryBackend {
        if self.has_lost_records.load(Ordering::SeqCst) { &self.restarted } else { &self.inner }
    }

    async fn exchange<T: Send>(&self, name: &Name, request: impl Future<Output = Result<T>> + Send) -> Result<T> {
        let fault = self.fault(self.requests.fetch_add(1, Ordering::SeqCst));
        match fault {
            None => return request.await,
            Some(Fault::Delayed(delay)) => {
                sleep(delay).await;
                return request.await;
            }
            Some(Fault::Rejected | Fault::Down) => return Err(Error::rejected("rejected")),
            Some(Fault::RecordsLost) => {
                self.has_lost_records.store(true, Ordering::SeqCst);
                return Err(Error::unavailable("restarting"));
            }
            Some(Fault::ReadOnly) => return Err(Error::misconfigured("read-only")),
            Some(Fault::RequestLost) => return pending().await,
            Some(_) => drop(request.await),
        }
        if let Some(Fault::SessionEnded(taken)) = fault {
            *self.refuses_until.lock().unwrap() = Instant::now() + taken;
            self.inner.force_release(&Target { name: name.clone(), primitive: Primitive::Mutex }, None).await?;
        }
        if fault == Some(Fault::ReplyLost) { pending().await } else { Err(Error::unavailable("reset")) }
    }
}

impl Backend for Flaky {
    fn kind(&self) -> &'static str {
        "flaky"
    }

    fn capabilities(&self) -> Capabilities {
        let mut capabilities = self.inner.capabilities();
        capabilities.waiting = Waiting::Poll;
        capabilities
    }

    fn extensions(&self) -> Extensions<'_> {
        let mut extensions = Extensions::default();
        extensions.inspect = self.inner.extensions().inspect;
        extensions.force_release = self.inner.extensions().force_release;
        extensions.prune = Some(self);
        extensions.records = Some(self);
        extensions.failover = self.members.map(|_| self as _);
        extensions
    }

    fn start(&self, environment: Environment) {
        self.restarted.start(environment.clone());
        self.inner.start(environment);
    }

    fn prepare(&self, target: &Target, options: &LockOptions) -> Result<Prepared> {
        self.inner.prepare(target, options)
    }

    fn physical_name(&self, target: &Target) -> Result<String> {
        self.inner.physical_name(target)
    }

    fn check(&self) -> BoxFuture<'_, Result<()>> {
        self.inner.check()
    }

    fn try_acquire<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Outcome>> {
        if Instant::now() < *self.refuses_until.lock().unwrap() {
            return Box::pin(async { Ok(Outcome::Contended { retry_after: None }) });
        }
        Box::pin(self.exchange(&attempt.spec.target.name, async { self.inner.try_acquire(attempt).await }))
    }

    fn abandon<'a>(&'a self, attempts: &'a [Attempt]) -> BoxFuture<'a, Vec<Result<()>>> {
        if Instant::now() < *self.refuses_until.lock().unwrap() {
            return Box::pin(pending());
        }
        self.inner.abandon(attempts)
    }

    fn renew<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Renewal>>> {
        if self.fault(RENEWAL) == Some(Fault::Down) {
            return Box::pin(async { holds.iter().map(|_| Err(Error::unavailable("down"))).collect() });
        }
        self.inner.renew(holds)
    }

    fn release<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Released>>> {
        Box::pin(async {
            let answers = self.inner.release(holds).await;
            let Some(Fault::Finds(reason)) = self.fault(RELEASE) else { return answers };
            sleep(Duration::from_secs(1)).await;
            holds.iter().map(|_| Ok(Released::Gone(reason.clone()))).collect()
        })
    }

    fn observe(&self, hold: &Arc<Holding>) {
        self.inner.observe(hold);
    }
}

impl Prune for Flaky {
    /// Loses the record of the job `a`, for all clients. A real prune would spare it.
    fn prune(&self, _: Duration, _: bool, _: Option<String>) -> BoxFuture<'_, Result<Page<Leftover>>> {
        Box::pin(Page::whole(async {
            let key = RecordKey { name: Name::new("a")?, kind: RecordKind::Job };
            let Record { version, value, age, .. } = self.inner.read(&key).await?.expect("the job has a record");
            self.inner.write(&key, &NewRecord { version, value, keep: Some(Duration::ZERO) }).await?;
            Ok(vec![Leftover::new(None, key.name.to_string(), age)])
        }))
    }
}

impl Failover for Flaky {
    fn longest_failover(&self) -> Duration {
        FAILOVER
    }

    fn any_member_answers(&self) -> BoxFuture<'_, bool> {
        Box::pin(async { self.members == Some(Members::Answer) })
    }
}

impl RecordStore for Flaky {
    fn read<'a>(&'a self, key: &'a RecordKey) -> BoxFuture<'a, Result<Option<Record>>> {
        Box::pin(self.exchange(&key.name, async { self.store().read(key).await }))
    }

    fn write<'a>(&'a self, key: &'a RecordKey, record: &'a NewRecord) -> BoxFuture<'a, Result<bool>> {
        Box::pin(self.exchange(&key.name, async { self.store().write(key, record).await }))
    }
}

/// Returns a client whose requests fail as planned, and a healthy client of the same server.
pub(super) fn machines(plan: impl Fn(usize, Duration) -> Option<Fault> + Send + Sync + 'static) -> [Locks; 2] {
    clients(None, Box::new(plan))
}

/// Like [`machines`], for a backend that has a failover time.
pub(super) fn cluster(
    members: Members,
    plan: impl Fn(usize, Duration) -> Option<Fault> + Send + Sync + 'static,
) -> [Locks; 2] {
    clients(Some(members), Box::new(plan))
}

fn clients(members: Option<Members>, plan: Plan) -> [Locks; 2] {
    static SERVERS: AtomicUsize = AtomicUsize::new(0);
    let (server, began) = (format!("flaky {}", SERVERS.fetch_add(1, Ordering::SeqCst)), Instant::now());
    let plans: [Plan; 2] = [plan, Box::new(|_, _| None)];
    plans.map(|plan| {
        let inner = MemoryBackend::shared(&server);
        let backend = Flaky {
            members,
            inner,
            plan,
            requests: 0.into(),
            began,
            refuses_until: began.into(),
            has_lost_records: false.into(),
            restarted: MemoryBackend::new(),
        };
        Locks::builder(backend).clock(Arc::new(PausedClock(began))).runtime(tokio::runtime::Handle::current()).build()
    })
}
