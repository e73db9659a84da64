//! A store in memory, whose clock and faults a test controls.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use pilotman_core::clock::ManualClock;
use pilotman_core::{Error, Locks, Name, Result};
use pilotman_store::{
    Family, ForeignHold, KeyPage, Object, Put, PutOutcome, Settings, Snapshot, Store, StoreBackend, TextFilter,
};

#[derive(Debug, Default)]
pub(crate) struct Server {
    pub(crate) objects: BTreeMap<String, Object<u64>>,
    /// Every version of every key, in order.
    history: Vec<(String, Object<u64>)>,
    /// The clock moves only when a test moves it.
    pub(crate) time: Duration,
    /// Makes the clock run by itself, from this moment.
    pub(crate) started: Option<Instant>,
    /// The requests so far, such as `get` and `put`.
    pub(crate) requests: Vec<&'static str>,
    /// The errors with which the next puts fail.
    pub(crate) put_errors: Vec<Error>,
    pub(crate) loses_next_put: bool,
    /// The key, text and condition of the last put that was lost.
    lost_put: Option<(String, String, Option<u64>)>,
    pub(crate) loses_next_reply: bool,
    /// What another process writes right after a write whose reply is lost.
    pub(crate) next_text: Option<&'static str>,
    /// What another process writes right before each put. `{n}` is a number that rises.
    pub(crate) rival_text: Option<&'static str>,
    /// What another process writes right before the next put.
    pub(crate) overtaking_text: Option<String>,
    /// Whether another process writes right after a write whose reply is lost, and keeps all entries.
    pub(crate) rewrites_after_lost_reply: bool,
    /// A client's clock, on which each request takes a second.
    pub(crate) client_clock: Option<Arc<ManualClock>>,
    pub(crate) ignores_conditions: bool,
    pub(crate) fails_conditions: bool,
    pub(crate) has_no_stamps: bool,
    last_version: u64,
}

impl Server {
    pub(crate) fn now(&self) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(1_800_000_000) + self.started.map_or(self.time, |at| at.elapsed())
    }

    /// Writes a key as another program would.
    pub(crate) fn write(&mut self, key: &str, body: &str, foreign: Option<ForeignHold>) -> u64 {
        self.last_version += 1;
        let mut object = Object::new(body.to_owned(), self.last_version, (!self.has_no_stamps).then(|| self.now()));
        object.foreign = foreign;
        self.history.push((key.to_owned(), object.clone()));
        self.objects.insert(key.to_owned(), object);
        self.last_version
    }

    /// Lets the lost put arrive after all.
    pub(crate) fn deliver_lost_put(&mut self) {
        let (key, body, expected) = self.lost_put.take().expect("a put was lost");
        if self.objects.get(&key).map(|object| object.version) == expected {
            self.write(&key, &body, None);
        }
    }
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Memory {
    server: Arc<Mutex<Server>>,
    /// How long a request and a reply each take.
    latency: Duration,
    has_many_requests: bool,
    /// By how many seconds the time of an answer is ahead of the store's.
    proxy_offset: i64,
}

impl Memory {
    pub(crate) fn with_many_requests() -> Self {
        Self { has_many_requests: true, ..Self::default() }
    }

    pub(crate) fn behind_proxy(&self, proxy_offset: i64) -> Self {
        Self { proxy_offset, ..self.clone() }
    }

    fn date(&self, time: SystemTime) -> SystemTime {
        let offset = Duration::from_secs(self.proxy_offset.unsigned_abs());
        if self.proxy_offset < 0 { time - offset } else { time + offset }
    }

    fn snapshot(&self, server: &Server, key: &str) -> Snapshot<u64> {
        Snapshot { object: server.objects.get(key).cloned(), now: self.date(server.now()) }
    }

    pub(crate) fn server(&self) -> MutexGuard<'_, Server> {
        self.server.lock().unwrap()
    }

    /// Returns the locks of a new process.
    pub(crate) fn locks(&self) -> Locks {
        self.locks_at(Duration::ZERO)
    }

    pub(crate) fn locks_at(&self, latency: Duration) -> Locks {
        Locks::builder(StoreBackend::new(Self { latency, ..self.clone() })).build()
    }

    async fn request<T>(&self, what: &'static str, run: impl FnOnce(&mut Server) -> T) -> T {
        tokio::time::sleep(self.latency).await;
        self.server().requests.push(what);
        let reply = run(&mut self.server());
        self.server().client_clock.iter().for_each(|clock| clock.advance(Duration::from_secs(1)));
        tokio::time::sleep(self.latency).await;
        reply
    }
}

impl Store for Memory {
    type Version = u64;

    fn settings(&self) -> Settings {
        let mut settings = Settings::new("test");
        settings.can_delete = true;
        settings.max_requests = if self.has_many_requests { 64 } else { 1 };
        settings
    }

    fn key(&self, name: &Name, family: Family) -> Result<String> {
        Ok(format!("{}/{}", family.as_str(), name.as_str()))
    }

    async fn get(&self, key: &str) -> Result<Snapshot<u64>> {
        Ok(self.request("get", |server| self.snapshot(server, key)).await)
    }

    async fn put(&self, key: &str, put: Put<'_, u64>) -> Result<PutOutcome<u64>> {
        if std::mem::take(&mut self.server().loses_next_put) {
            self.server().lost_put = Some((key.to_owned(), put.body.to_owned(), put.expected.copied()));
            return std::future::pending().await;
        }
        let write = |server: &mut Server| {
            if let Some(text) = server.overtaking_text.take() {
                server.write(key, &text, None);
            }
            if let Some(error) = server.put_errors.pop() {
                return Err(error);
            }
            if let Some(text) = server.rival_text {
                server.write(key, &text.replace("{n}", &(server.last_version + 1).to_string()), None);
            }
            let stored = server.objects.get(key);
            let is_unchanged = stored.map(|object| &object.version) == put.expected;
            if server.fails_conditions || !is_unchanged && !server.ignores_conditions {
                return Ok(PutOutcome::Conflict);
            }
            let foreign = stored.and_then(|object| object.foreign.clone()).filter(|_| put.keeps_foreign);
            let version = server.write(key, put.body, foreign);
            if std::mem::take(&mut server.loses_next_reply) {
                if let Some(text) = server.next_text.take() {
                    server.write(key, text, None);
                }
                if server.rewrites_after_lost_reply {
                    server.write(key, &put.body.replace(r#""nonce":""#, r#""nonce":"after-"#), None);
                }
                Err(Error::unavailable("the connection was reset"))
            } else {
                Ok(PutOutcome::Written { version, time: server.objects[key].written.map(|at| self.date(at)) })
            }
        };
        self.request("put", write).await
    }

    async fn list(&self, _: Option<String>, _: Option<TextFilter>) -> Result<KeyPage<u64>> {
        let list =
            |server: &mut Server| server.objects.keys().map(|key| (key.clone(), self.snapshot(server, key))).collect();
        Ok(KeyPage::new(self.request("list", list).await, None))
    }

    async fn delete(&self, key: &str, expected: &u64) -> Result<bool> {
        let delete = |server: &mut Server| {
            server.objects.get(key).is_some_and(|object| object.version == *expected)
                && server.objects.remove(key).is_some()
        };
        Ok(self.request("delete", delete).await)
    }
}

/// Has watches like those of a busy API server: they start slowly, and deliver one change at a time.
#[derive(Debug)]
pub(crate) struct Watched(pub(crate) Memory);

impl Store for Watched {
    type Version = u64;

    fn settings(&self) -> Settings {
        let mut settings = Settings::new("test");
        settings.poll = None;
        settings
    }

    fn key(&self, name: &Name, family: Family) -> Result<String> {
        self.0.key(name, family)
    }

    async fn get(&self, key: &str) -> Result<Snapshot<u64>> {
        self.0.get(key).await
    }

    async fn put(&self, key: &str, put: Put<'_, u64>) -> Result<PutOutcome<u64>> {
        self.0.put(key, put).await
    }

    async fn list(&self, cursor: Option<String>, filter: Option<TextFilter>) -> Result<KeyPage<u64>> {
        self.0.list(cursor, filter).await
    }

    async fn changed(&self, key: &str, seen: &u64) -> Result<Option<Object<u64>>> {
        self.0.server().requests.push("watch");
        loop {
            tokio::time::sleep(Duration::from_millis(50)).await;
            let server = self.0.server();
            if let Some((_, next)) = server.history.iter().find(|(of, next)| of == key && next.version > *seen) {
                return Ok(Some(next.clone()));
            }
        }
    }
}
