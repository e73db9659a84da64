//! A server whose holds are leases, and its backend. Its requests can be lost, late, repeated and reordered.
//!
//! The seed chooses how waiters wait: in the server's queue as on Redis, by watching, or by polling as on Azure.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use pilotman_core::backend::{
    Attempt, AttemptId, Backend, BoxFuture, DirectBackend, Environment, Events, Extensions, Grant, Holding, Inspect,
    Inspection, NewRecord, Outcome, Prepared, Record, RecordKey, RecordStore, Released, Renewal, SharedReads, Tuning,
    Watch, operation_limit, within,
};
use pilotman_core::{
    Capabilities, Error, Fencing, LeaseBounds, LockOptions, LossReason, Name, Result, Target, Waiting,
};

use super::table::{Claim, Table};
use super::{Service, repair_time};
use crate::history::{Event, Fault, Guarantees};
use crate::network::Link;
use crate::plan::{LEASE, Plan};
use crate::world::{Mailbox, World, lock, ms};

/// The first lease of a hold that is handed off to a waiter, which may be dead. A place in the queue lasts as long.
const SHORT_LEASE: Duration = ms(1500);
/// How often a waiter confirms its place in the queue: after a third of its time, as on Redis.
const CONFIRM_INTERVAL: Duration = ms(500);

#[derive(Debug, Clone, Copy)]
struct Settings {
    longest_lease: Duration,
    waiting: Waiting,
    fencing: Fencing,
    /// Whether requests run in the caller's own task.
    is_direct: bool,
}

struct Server {
    world: Arc<World>,
    table: Table,
    /// The attempts that are over, so that a late or repeated request can't acquire anything.
    ended: BTreeSet<u128>,
    watchers: Vec<(Name, Arc<Link>, Weak<Mailbox<()>>)>,
}

/// The server's answer to an attempt.
#[derive(Debug)]
enum Reply {
    Granted(u64),
    /// Contains the time until the first lease ends.
    Contended(Duration),
    Ended,
}

impl Server {
    fn remove(&mut self, matches: impl Fn(&Claim) -> bool) -> Vec<Claim> {
        let mut removed = self.table.remove(matches, self.world.now() + SHORT_LEASE);
        removed.retain(Claim::is_hold);
        for hold in &removed {
            self.ended.insert(hold.id);
            for (_, link, changed) in self.watchers.iter().filter(|(name, ..)| *name == hold.target.name) {
                if let Some(changed) = changed.upgrade() {
                    link.push(move || changed.put(()));
                }
            }
        }
        removed
    }

    /// Ends an attempt. Returns whether it had a hold.
    fn end(&mut self, id: AttemptId) -> bool {
        self.ended.insert(id.0);
        !self.remove(|claim| claim.id == id.0).is_empty()
    }

    fn acquire(&mut self, attempt: &Attempt, link: &Arc<Link>, pushed: Option<Arc<Mailbox<u64>>>) -> Reply {
        let (id, target, now) = (attempt.id.0, &attempt.spec.target, self.world.now());
        if self.ended.contains(&id) {
            return Reply::Ended;
        }
        let on_grant = pushed.map(|pushed| {
            let link = link.clone();
            Box::new(move |token| link.push(move || pushed.put(token))) as Box<dyn FnOnce(u64) + Send>
        });
        let expires = now + attempt.spec.lease.unwrap_or(LEASE);
        let claim = Claim { id, process: link.process, target: target.clone(), expires, on_grant };
        if self.table.acquire(claim, now + SHORT_LEASE) {
            return Reply::Granted(self.table.next_token());
        }
        if !attempt.waits {
            // The engine doesn't abandon such an attempt.
            self.ended.insert(id);
        }
        Reply::Contended(self.table.holds(target).map(|hold| hold.expires - now).min().unwrap_or(SHORT_LEASE))
    }

    fn renew(&mut self, attempt: &Attempt) -> Renewal {
        match self.table.hold(attempt.id.0) {
            Some(hold) => hold.expires = self.world.now() + attempt.spec.lease.unwrap_or(LEASE),
            None => return Renewal::Gone(LossReason::Gone),
        }
        Renewal::Renewed { valid_from: None }
    }
}

pub(super) struct LeaseService {
    world: Arc<World>,
    server: Arc<Mutex<Server>>,
    settings: Settings,
    cleanup: Duration,
    backends: Mutex<Vec<Weak<LeaseBackend>>>,
}

impl LeaseService {
    pub(super) fn new(world: &Arc<World>, plan: &Plan) -> Self {
        let settings = Settings {
            longest_lease: plan.lease,
            waiting: world.pick(&[Waiting::Queue, Waiting::Watch, Waiting::Poll]),
            fencing: world.pick(&[Fencing::Always, Fencing::OnRequest]),
            is_direct: world.chance(50),
        };
        world.note(None, format_args!("leases: {settings:?}"));
        let (ended, watchers) = Default::default();
        let server = Arc::new(Mutex::new(Server { world: world.clone(), table: Table::new(world), ended, watchers }));
        Self { world: world.clone(), server, settings, cleanup: plan.cleanup(), backends: Mutex::default() }
    }

    fn revoke_all(&self, matches: impl Fn(&Claim) -> bool) {
        for hold in lock(&self.server).remove(matches) {
            self.world.fault(Some(hold.process), Fault::Revoked, Duration::ZERO);
        }
    }
}

impl Service for LeaseService {
    fn guarantees(&self) -> Guarantees {
        let lease = self.settings.longest_lease;
        let linger = lease + SHORT_LEASE;
        Guarantees {
            lease: Some(lease),
            heartbeat: Duration::ZERO,
            loss_notice: lease / 3 + ms(20) + self.cleanup / 4,
            linger,
            cleanup: self.cleanup,
            recovery: linger + self.cleanup,
            reaction: ms(2),
            repair: repair_time(lease),
            overtaking: None,
            requests_at_once: super::FEWEST_SLOTS,
            is_overloaded: false,
        }
    }

    fn backend(&self, link: Arc<Link>) -> Arc<dyn Backend> {
        link.record_round_trip(Duration::ZERO);
        let (server, settings) = (self.server.clone(), self.settings);
        let backend = Arc::new(LeaseBackend { server, link, settings, events: OnceLock::new() });
        lock(&self.backends).push(Arc::downgrade(&backend));
        backend
    }

    fn holders(&self) -> Vec<(String, usize)> {
        lock(&self.server).table.holders(self.world.now())
    }

    fn revoke(&self, process: usize) {
        self.revoke_all(|claim| claim.process == process && claim.is_hold());
    }

    fn restart(&self) {
        if self.world.chance(50) {
            self.revoke_all(|_| true);
            lock(&self.server).table.lose_records();
            self.world.fault(None, Fault::RecordsLost, Duration::ZERO);
        }
        for backend in lock(&self.backends).iter().filter_map(Weak::upgrade) {
            if let Some(events) = backend.events.get().cloned() {
                backend.link.deliver(self.world.up_to(LEASE), move || events.reconnected());
            }
        }
    }

    fn disconnect(&self, _: usize, _: bool) {}
}

struct LeaseBackend {
    server: Arc<Mutex<Server>>,
    link: Arc<Link>,
    settings: Settings,
    events: OnceLock<Events>,
}

impl fmt::Debug for LeaseBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.settings.fmt(f)
    }
}

impl LeaseBackend {
    async fn call<T: fmt::Debug + Send + 'static>(
        &self,
        request: impl fmt::Debug + Clone + Send + 'static,
        run: impl Fn(&mut Server) -> T + Clone + Send + 'static,
    ) -> Result<T> {
        let server = self.server.clone();
        let answer = move || {
            let mut server = lock(&server);
            let now = server.world.now();
            server.remove(|claim| claim.expires <= now);
            run(&mut server)
        };
        self.link.call(request, Duration::ZERO, answer).await
    }

    /// Sends one request for several attempts, and returns one result for each.
    async fn call_each<T: fmt::Debug + Send + 'static>(
        &self,
        what: &'static str,
        attempts: Vec<Attempt>,
        run: impl Fn(&mut Server, &Attempt) -> T + Clone + Send + 'static,
    ) -> Vec<Result<T>> {
        let ids: Vec<_> = attempts.iter().map(|attempt| attempt.id).collect();
        let count = ids.len();
        let run_all = move |server: &mut Server| attempts.iter().map(|one| run(server, one)).collect::<Vec<_>>();
        match self.call((what, ids), run_all).await {
            Ok(answers) => answers.into_iter().map(Ok).collect(),
            Err(error) => (0..count).map(|_| Err(error.clone())).collect(),
        }
    }

    /// Makes an attempt. With `pushed`, it joins the queue, and a later grant arrives there.
    async fn attempt(&self, attempt: &Attempt, pushed: Option<Arc<Mailbox<u64>>>) -> Result<Outcome> {
        let (sent, link) = (attempt.clone(), self.link.clone());
        let request = ("acquire", attempt.id, attempt.spec.target.name.clone());
        match self.call(request, move |server| server.acquire(&sent, &link, pushed.clone())).await? {
            Reply::Granted(token) => Ok(Outcome::Granted(self.grant(attempt, token))),
            Reply::Contended(remaining) => Ok(Outcome::Contended { retry_after: Some(remaining + ms(1)) }),
            Reply::Ended => Err(Error::unavailable("the attempt has ended")),
        }
    }

    fn grant(&self, attempt: &Attempt, token: u64) -> Grant {
        let has_token = self.settings.fencing == Fencing::Always || attempt.spec.options.token;
        Grant { token: has_token.then_some(token), ..Grant::default() }
    }

    async fn wait(&self, attempt: &Attempt) -> Result<Grant> {
        let (clock, pushed) = (&self.link.clock, Mailbox::new());
        let events = self.events.get().expect("the engine has started the backend");
        loop {
            let valid_from = Some(clock.now());
            events.asking(attempt.id);
            let place = (!self.link.rejects_waits()).then(|| pushed.clone());
            let reply = within(clock, operation_limit(attempt.spec.lease), self.attempt(attempt, place));
            let pause = match reply.await.ok_or_else(|| Error::unavailable("the server gave no answer"))?? {
                Outcome::Granted(grant) => return Ok(Grant { valid_from, ..grant }),
                Outcome::Contended { retry_after } => retry_after.unwrap_or(LEASE).min(CONFIRM_INTERVAL),
            };
            events.contended(attempt.id);
            if self.link.rejects_waits() {
                return Err(self.link.rejection());
            }
            if let Some(token) = within(clock, pause, pushed.take()).await {
                let name = attempt.spec.target.name.as_str().to_owned();
                self.link.world.record(Some(self.link.process), Event::HandedOff(name, SHORT_LEASE));
                return Ok(Grant { valid_from, lease: Some(SHORT_LEASE), ..self.grant(attempt, token) });
            }
        }
    }
}

fn attempts_of(holds: &[Arc<Holding>]) -> Vec<Attempt> {
    holds.iter().map(|hold| hold.attempt.clone()).collect()
}

impl Backend for LeaseBackend {
    fn kind(&self) -> &'static str {
        "leases"
    }

    fn capabilities(&self) -> Capabilities {
        let mut capabilities = self.extensions().capabilities();
        (capabilities.mutex, capabilities.rw_lock, capabilities.semaphore) = (true, true, true);
        capabilities.loss = true;
        (capabilities.fencing, capabilities.waiting) = (self.settings.fencing, self.settings.waiting);
        capabilities.lease = Some(LeaseBounds::new(ms(2000), self.settings.longest_lease, Some(LEASE)));
        capabilities
    }

    fn extensions(&self) -> Extensions<'_> {
        let mut extensions = Extensions::default();
        extensions.inspect = Some(self);
        extensions.records = Some(self);
        extensions.shared_reads = Some(self);
        extensions
    }

    fn tuning(&self) -> Tuning {
        let mut tuning = Tuning::default();
        tuning.bounds_attempts = true;
        tuning
    }

    fn start(&self, environment: Environment) {
        self.events.get_or_init(|| environment.events);
    }

    fn prepare(&self, _: &Target, _: &LockOptions) -> Result<Prepared> {
        Ok(Arc::new(()))
    }

    fn physical_name(&self, target: &Target) -> Result<String> {
        Ok(target.name.as_str().to_owned())
    }

    fn try_acquire<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(self.attempt(attempt, None))
    }

    fn enqueue<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Grant>> {
        Box::pin(self.wait(attempt))
    }

    fn watch<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Box<dyn Watch>>> {
        Box::pin(async move {
            let changed = Mailbox::new();
            let watcher = (attempt.spec.target.name.clone(), self.link.clone(), Arc::downgrade(&changed));
            let watch = move |server: &mut Server| {
                server.watchers.retain(|(.., changed)| changed.strong_count() > 0 && !changed.ptr_eq(&watcher.2));
                server.watchers.push(watcher.clone());
            };
            self.call(("watch", attempt.id), watch).await?;
            if self.link.rejects_waits() {
                return Err(self.link.rejection());
            }
            Ok(Box::new(Changes(changed)) as Box<dyn Watch>)
        })
    }

    fn abandon<'a>(&'a self, attempts: &'a [Attempt]) -> BoxFuture<'a, Vec<Result<()>>> {
        Box::pin(self.call_each("abandon", attempts.to_vec(), |server, attempt| {
            server.end(attempt.id);
        }))
    }

    fn renew<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Renewal>>> {
        Box::pin(self.call_each("renew", attempts_of(holds), Server::renew))
    }

    fn release<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Released>>> {
        let others_wait = self.settings.waiting != Waiting::Queue;
        Box::pin(self.call_each("release", attempts_of(holds), move |server, attempt| {
            if server.end(attempt.id) { Released::Free { others_wait } } else { Released::Gone(LossReason::Gone) }
        }))
    }

    fn mint<'a>(&'a self, hold: &'a Holding) -> BoxFuture<'a, Result<u64>> {
        let id = hold.attempt.id;
        let mint = move |server: &mut Server| server.table.hold(id.0).is_some().then(|| server.table.next_token());
        Box::pin(async move { self.call(("mint", id), mint).await?.ok_or_else(|| Error::lost(LossReason::Gone)) })
    }

    fn check(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(self.call("check", |_| ()))
    }

    fn direct(&self) -> Option<&dyn DirectBackend> {
        self.settings.is_direct.then_some(self)
    }
}

impl Inspect for LeaseBackend {
    fn inspect<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<Inspection>> {
        let target = target.clone();
        Box::pin(self.call("inspect", move |server| server.table.inspect(&target)))
    }
}

impl SharedReads for LeaseBackend {
    fn confirm<'a>(&'a self, hold: &'a Arc<Holding>) -> BoxFuture<'a, Result<()>> {
        let id = hold.attempt.id;
        let confirm = move |server: &mut Server| server.table.hold(id.0).map(drop);
        Box::pin(async move { self.call(("confirm", id), confirm).await?.ok_or_else(|| Error::lost(LossReason::Gone)) })
    }

    fn can_mint_several(&self) -> bool {
        true
    }

    fn mint_several<'a>(&'a self, hold: &'a Holding, count: usize) -> BoxFuture<'a, Result<Vec<u64>>> {
        let id = hold.attempt.id;
        let mint =
            move |server: &mut Server| server.table.hold(id.0).is_some().then(|| server.table.next_tokens(count));
        Box::pin(async move { self.call(("mint", id), mint).await?.ok_or_else(|| Error::lost(LossReason::Gone)) })
    }
}

impl DirectBackend for LeaseBackend {
    fn try_acquire<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Option<Outcome>>> {
        Box::pin(async move { self.attempt(attempt, None).await.map(Some) })
    }

    fn release<'a>(&'a self, hold: &'a Arc<Holding>) -> BoxFuture<'a, Result<Released>> {
        Box::pin(async move { Backend::release(self, std::slice::from_ref(hold)).await.remove(0) })
    }
}

impl RecordStore for LeaseBackend {
    fn read<'a>(&'a self, key: &'a RecordKey) -> BoxFuture<'a, Result<Option<Record>>> {
        let (request, key) = (("read", key.name.clone()), key.clone());
        Box::pin(self.call(request, move |server| server.table.read(&key, server.world.now())))
    }

    fn write<'a>(&'a self, key: &'a RecordKey, record: &'a NewRecord) -> BoxFuture<'a, Result<bool>> {
        let (request, key, record) = (("write", key.name.clone(), record.version), key.clone(), record.clone());
        Box::pin(self.call(request, move |server| server.table.write(&key, &record, server.world.now())))
    }
}

struct Changes(Arc<Mailbox<()>>);

impl Watch for Changes {
    fn changed(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(self.0.take())
    }
}
