//! A store with conditional writes, under the protocol of `pilotman-store`. Its requests can be lost, late, repeated and
//! reordered.
//!
//! The seed chooses between a store with watches and a clock of whole seconds, as on Kubernetes, and one that is polled
//! and has an exact clock, as a table. A version is the text itself, as with an ETag that is a hash. On the polled
//! store, every second process also peeks, as on MongoDB. In most seeds, the others have a few connections and send
//! batches, as on PostgreSQL's table.

mod batches;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, SystemTime};

use pilotman_core::backend::Backend;
use pilotman_core::{Error, Name, Result};
use serde::Deserialize;
use serde_json::Value;

use self::protocol::{
    Batches, Family, KeyPage, Object, Put, PutOutcome, Settings, Snapshot, Store, StoreBackend, TextFilter,
};
use super::{Service, repair_time};
use crate::Defect;
use crate::crowd::{LONGEST_ROUND_TRIP, ROUND_TRIPS_PER_PROCESS};
use crate::history::{Claim, Event, Fault, Guarantees};
use crate::network::Link;
use crate::plan::{LEASE, Plan};
use crate::world::{Mailbox, World, lock, ms, wall_time_at_start};

/// The source of `pilotman-store`, with the switches of `build.rs`.
#[allow(dead_code, unreachable_pub, unused_imports, unused_parens, clippy::all, clippy::future_not_send)]
mod protocol {
    include!(concat!(env!("OUT_DIR"), "/protocol.rs"));
}

/// The connections of a process with batches, by seed. A batch forms only if its members lack connections of their own.
const CONNECTIONS: [Option<u32>; 7] = [None, Some(1), Some(1), Some(2), Some(2), Some(4), Some(4)];
const LONGEST_POLL: Duration = ms(400);
/// Tokens rise over lost data only if the store's clock has ticked, and no late message has an older time.
const RESTORE_TIME: Duration = ms(3500);

thread_local! {
    static DEFECT: Cell<Option<Defect>> = const { Cell::new(None) };
}

fn has_defect(defect: Defect) -> bool {
    DEFECT.get() == Some(defect)
}

type Version = Arc<str>;
type Watcher = (String, Arc<Link>, Weak<Mailbox<Object<Version>>>);

struct Server {
    world: Arc<World>,
    resolution: Duration,
    objects: BTreeMap<String, Object<Version>>,
    /// An earlier version of each key, in which the lock was free.
    backup: BTreeMap<String, Object<Version>>,
    /// What replaced each version. A watch delivers that, as on Kubernetes, however old it is.
    successors: BTreeMap<Version, Object<Version>>,
    /// The process and the time of each write, by nonce.
    writes: BTreeMap<String, (usize, Duration)>,
    /// The process of each attempt, by id.
    attempts: BTreeMap<String, usize>,
    watchers: Vec<Watcher>,
    /// Until when a write of each process keeps a key's row locked.
    row_locks: BTreeMap<(String, usize), Duration>,
    down_until: Duration,
}

impl Server {
    fn time(&self) -> SystemTime {
        let now = self.world.now();
        wall_time_at_start() + now - Duration::from_nanos((now.as_nanos() % self.resolution.as_nanos()) as u64)
    }

    fn write(&mut self, key: &str, body: Version) {
        let object = Object::new(body.to_string(), body, Some(self.time()));
        if object.body.contains(r#""holds":[]}"#) && self.world.chance(30) {
            self.backup.insert(key.to_owned(), object.clone());
        }
        for (_, link, changed) in self.watchers.extract_if(.., |(watched, ..)| watched == key) {
            if let Some(changed) = changed.upgrade() {
                let object = object.clone();
                link.push(move || changed.put(object));
            }
        }
        if let Some(replaced) = self.objects.insert(key.to_owned(), object.clone()) {
            self.successors.insert(replaced.version, object);
        }
        self.record_claims(key);
    }

    fn record_claims(&self, key: &str) {
        #[derive(Default, Deserialize)]
        struct Record {
            holds: Vec<Entry>,
            next: Option<Entry>,
            #[serde(default)]
            queue: Vec<Entry>,
        }
        #[derive(Deserialize)]
        struct Entry {
            id: String,
        }
        let parse = |object: &Object<Version>| serde_json::from_str(&object.body).expect("a record is JSON");
        let Record { holds, next, queue } = self.objects.get(key).map(parse).unwrap_or_default();
        let entries =
            holds.iter().map(|hold| (hold, true)).chain(next.iter().chain(&queue).map(|claim| (claim, false)));
        let claims = entries.map(|(entry, is_hold)| Claim { process: self.attempts[&entry.id], is_hold });
        self.world.record_claims(key, claims.collect());
    }

    fn put(&mut self, process: usize, key: &str, body: Version, expected: Option<&Version>) -> PutOutcome<Version> {
        if self.objects.get(key).map(|object| &object.version) != expected {
            self.world.record(Some(process), Event::LostRace(key.to_owned()));
            return PutOutcome::Conflict;
        }
        let nonce = body.split(r#""nonce":""#).nth(1).and_then(|rest| rest.split('"').next());
        self.writes.insert(nonce.expect("a record has a nonce").to_owned(), (process, self.world.now()));
        for id in body.split(r#""id":""#).skip(1).filter_map(|rest| rest.split('"').next()) {
            self.attempts.entry(id.to_owned()).or_insert(process);
        }
        self.write(key, body.clone());
        PutOutcome::Written { version: body, time: Some(self.time()) }
    }

    fn records(&self) -> Vec<(String, Value)> {
        let parse = |object: &Object<Version>| serde_json::from_str(&object.body).expect("a record is JSON");
        self.objects.iter().map(|(key, object)| (key.clone(), parse(object))).collect()
    }

    /// Returns the process of a hold, and when its lease ends.
    fn holder(&self, hold: &Value) -> (usize, Duration) {
        let (process, renewed) = self.writes[hold["renewal"].as_str().expect("a hold has a renewal")];
        (process, renewed + ms(hold["lease_ms"].as_u64().expect("a hold has a lease")))
    }
}

fn holds(record: &Value) -> &[Value] {
    record["holds"].as_array().expect("a record has holds")
}

pub(super) struct StoreService {
    world: Arc<World>,
    server: Arc<Mutex<Server>>,
    watches: bool,
    /// How many requests a process with batches has in flight. `None` if no process has batches.
    connections: Option<u32>,
    commit: Duration,
    cleanup: Duration,
    lease: Duration,
    repair: Duration,
    is_overloaded: bool,
}

impl StoreService {
    pub(super) fn new(world: &Arc<World>, plan: &Plan, seed: u64, defect: Option<Defect>) -> Self {
        DEFECT.set(defect);
        let watches = world.chance(50);
        let connections = CONNECTIONS[(seed % CONNECTIONS.len() as u64) as usize].filter(|_| !watches);
        world.note(None, format_args!("store: watches = {watches}, connections for batches = {connections:?}"));
        let resolution = clock_resolution(watches);
        let (objects, backup, successors, writes, attempts, watchers, row_locks, down_until) = Default::default();
        let server = Server {
            world: world.clone(),
            resolution,
            objects,
            backup,
            successors,
            writes,
            attempts,
            watchers,
            row_locks,
            down_until,
        };
        let commit = if plan.is_quiet || plan.crowd.is_some() {
            Duration::ZERO
        } else {
            world.pick(&[Duration::ZERO, ms(120), ms(120)])
        };
        let (lease, round_trip) =
            (plan.crowd.as_ref().map_or(plan.lease, |crowd| crowd.lease), plan.latency * 2 + commit);
        let is_overloaded = plan.crowd.is_some() && round_trip > LONGEST_ROUND_TRIP
            || round_trip * ROUND_TRIPS_PER_PROCESS * plan.processes as u32 > lease;
        // A change can lose a few races. In a crowd, a release has as much time as a renewal.
        let cleanup = if plan.crowd.is_some() { lease * 2 / 3 } else { plan.cleanup() * 2 + commit * 8 };
        let server = Arc::new(Mutex::new(server));
        Self {
            world: world.clone(),
            server,
            watches,
            connections,
            commit,
            cleanup,
            lease,
            repair: repair_time(plan.lease),
            is_overloaded,
        }
    }
}

impl Service for StoreService {
    fn guarantees(&self) -> Guarantees {
        // A newcomer needs the margin to see that a lease is over. A dead waiter's claim can last 2 s longer.
        let linger = self.lease + self.lease / 8 + lock(&self.server).resolution * 2 + ms(2000);
        Guarantees {
            lease: Some(self.lease),
            heartbeat: Duration::ZERO,
            loss_notice: self.lease / 3 + ms(20) + self.cleanup / 2,
            linger,
            cleanup: self.cleanup,
            recovery: linger + self.cleanup + ms(3000),
            reaction: ms(2),
            repair: self.repair,
            overtaking: None,
            requests_at_once: self.connections.unwrap_or(super::FEWEST_SLOTS),
            is_overloaded: self.is_overloaded,
        }
    }

    fn backend(&self, link: Arc<Link>) -> Arc<dyn Backend> {
        link.record_round_trip(self.commit);
        let server = self.server.clone();
        let Self { commit, connections, .. } = *self;
        if self.watches {
            Arc::new(StoreBackend::new(Client::<true> { server, link, commit, connections }))
        } else {
            Arc::new(StoreBackend::new(Client::<false> { server, link, commit, connections }))
        }
    }

    fn holders(&self) -> Vec<(String, usize)> {
        let (server, mut holders) = (lock(&self.server), Vec::new());
        for (key, record) in server.records() {
            let live = holds(&record).iter().map(|hold| server.holder(hold)).filter(|(_, end)| self.world.now() < *end);
            holders.extend(live.map(|(process, _)| (key.clone(), process)));
        }
        holders
    }

    fn revoke(&self, process: usize) {
        let mut server = lock(&self.server);
        for (key, mut record) in server.records() {
            let kept: Vec<_> = holds(&record).iter().filter(|hold| server.holder(hold).0 != process).cloned().collect();
            if kept.len() < holds(&record).len() {
                (record["holds"], record["nonce"]) = (kept.into(), self.world.new_id().to_string().into());
                // Otherwise a feature of serde_json decides the order of the keys, and with it the rest of the run.
                record.sort_all_objects();
                server.write(&key, record.to_string().into());
                self.world.fault(Some(process), Fault::Revoked, Duration::ZERO);
            }
        }
    }

    /// Some restarts lose all keys, or bring back a backup.
    fn restart(&self) {
        let mut server = lock(&self.server);
        if self.world.chance(70) {
            let restored = if self.world.chance(50) { server.backup.clone() } else { BTreeMap::new() };
            let lost = std::mem::replace(&mut server.objects, restored);
            lost.keys().chain(server.objects.keys()).for_each(|key| server.record_claims(key));
            server.successors.clear();
            server.down_until = self.world.now() + RESTORE_TIME;
            self.world.fault(None, Fault::Unreachable, RESTORE_TIME);
            self.world.fault(None, Fault::Revoked, Duration::ZERO);
            self.world.fault(None, Fault::RecordsLost, Duration::ZERO);
        }
    }

    fn disconnect(&self, _: usize, _: bool) {}
}

fn clock_resolution(watches: bool) -> Duration {
    if watches { ms(1000) } else { Duration::from_micros(1) }
}

struct Client<const WATCHES: bool> {
    server: Arc<Mutex<Server>>,
    link: Arc<Link>,
    /// The longest time that the server needs for a write. Reads overtake it.
    commit: Duration,
    connections: Option<u32>,
}

impl<const WATCHES: bool> fmt::Debug for Client<WATCHES> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Client")
    }
}

impl<const WATCHES: bool> Client<WATCHES> {
    async fn call<T: fmt::Debug + Send + 'static>(
        &self,
        request: impl fmt::Debug + Clone + Send + 'static,
        work: Duration,
        run: impl Fn(&mut Server) -> T + Clone + Send + 'static,
    ) -> Result<T> {
        let server = self.server.clone();
        let answer = move || {
            let mut server = lock(&server);
            (server.world.now() >= server.down_until).then(|| run(&mut server))
        };
        self.link.call(request, work, answer).await?.ok_or_else(|| Error::unavailable("the store is being restored"))
    }

    fn can_peek(&self) -> bool {
        !WATCHES && self.link.process % 2 == 1
    }

    /// Returns the number of connections, if this client sends batches.
    fn batch_connections(&self) -> Option<u32> {
        self.connections.filter(|_| !self.can_peek())
    }
}

impl<const WATCHES: bool> Store for Client<WATCHES> {
    type Version = Version;

    fn settings(&self) -> Settings {
        let mut settings = Settings::new("store");
        settings.clock_resolution = clock_resolution(WATCHES);
        settings.has_one_clock = !WATCHES;
        settings.poll = if WATCHES { None } else { Some((ms(40), LONGEST_POLL)) };
        settings.default_lease = LEASE;
        settings.can_peek = self.can_peek();
        settings.max_requests = self.batch_connections().map_or(64, |connections| connections as usize);
        settings
    }

    /// The workloads give different kinds of lock different names.
    fn key(&self, name: &Name, _: Family) -> Result<String> {
        Ok(name.as_str().to_owned())
    }

    async fn get(&self, key: &str) -> Result<Snapshot<Version>> {
        let key = key.to_owned();
        let request = ("get", key.clone());
        self.call(request, Duration::ZERO, move |server| Snapshot {
            object: server.objects.get(&key).cloned(),
            now: server.time(),
        })
        .await
    }

    fn batches(&self) -> Batches<'_, Version> {
        match self.batch_connections() {
            Some(_) => Batches { reads: Some(self), writes: Some(self), deletes: None },
            None => Batches::default(),
        }
    }

    /// Often shows a held lock as free or missing.
    async fn peek(&self, key: &str) -> Result<Snapshot<Version>> {
        let key = key.to_owned();
        let request = ("peek", key.clone());
        self.call(request, Duration::ZERO, move |server| {
            let objects = if server.world.chance(30) { &server.backup } else { &server.objects };
            Snapshot { object: objects.get(&key).cloned(), now: server.time() }
        })
        .await
    }

    async fn put(&self, key: &str, put: Put<'_, Version>) -> Result<PutOutcome<Version>> {
        let (key, body, expected) = (key.to_owned(), Version::from(put.body), put.expected.cloned());
        let (request, process) = (("put", key.clone(), body.clone()), self.link.process);
        self.call(request, self.begin_commit([&key]), move |server| {
            server.put(process, &key, body.clone(), expected.as_ref())
        })
        .await
    }

    async fn list(&self, _: Option<String>, _: Option<TextFilter>) -> Result<KeyPage<Version>> {
        Err(Error::unsupported("no workload lists locks"))
    }

    async fn changed(&self, key: &str, seen: &Version) -> Result<Option<Object<Version>>> {
        let changed = Mailbox::new();
        let (watcher, seen) = ((key.to_owned(), self.link.clone(), Arc::downgrade(&changed)), seen.clone());
        let watch = move |server: &mut Server| match server.objects.get(&watcher.0) {
            Some(object) if object.version == seen => {
                server.watchers.push(watcher.clone());
                None
            }
            current => Some(server.successors.get(&seen).or(current).cloned()),
        };
        match self.call(("watch", key.to_owned()), Duration::ZERO, watch).await? {
            _ if self.link.rejects_waits() => Err(self.link.rejection()),
            Some(next) => Ok(next),
            None => Ok(Some(changed.take().await)),
        }
    }
}
