//! A lock table with batches and slow commits, on simulated time.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{ok, pending};
use pilotman_core::backend::{BoxFuture, Budget};
use pilotman_core::clock::{Clock, ManualClock, Sleep, Time};
use pilotman_core::{Error, LockOptions, Locks, Name, Result};
use pilotman_store::{
    BatchOutcome, BatchPut, BatchReads, BatchWrites, Batches, Family, KeyPage, Put, PutOutcome, RowWait, Settings,
    Snapshot, Store, StoreBackend, TextFilter,
};

use crate::memory::Memory;
use crate::simulated::{Simulation, ms};

pub(crate) const COMMIT: Duration = ms(100);
pub(crate) const LEASE: Duration = ms(9000);

#[derive(Debug, Default)]
pub(crate) struct Faults {
    /// The keys whose rows another session has locked, or is inserting.
    pub(crate) locked: BTreeSet<String>,
    /// Whether the next batch of writes is committed, but its connection breaks.
    pub(crate) breaks_after_commit: bool,
    /// How many of the next writes fail before their commit.
    pub(crate) failing_writes: usize,
    /// How many of the next batches of reads fail.
    pub(crate) failing_reads: usize,
    pub(crate) sends_commit_separately: bool,
    /// Whether a write takes a millisecond instead of [`COMMIT`].
    pub(crate) commits_quickly: bool,
    /// Whether the next write stays in the network, until [`Table::deliver_late_write`].
    pub(crate) delays_next_write: bool,
    late_write: Option<(String, String, Option<u64>)>,
    /// Whether only reads share a statement, as on MySQL.
    pub(crate) writes_alone: bool,
    /// How long a read takes, beyond a millisecond.
    pub(crate) read_delay: Duration,
    /// How long the next write waits for the program's pool, which has taken back the connection of its slot.
    pub(crate) pool_wait: Option<Duration>,
    /// Whether a slot waits for the program's pool. Another slot will take the connection that it was to get.
    pub(crate) misses_connection: bool,
}

/// Whether a statement writes, and its keys.
pub(crate) type Statement = (bool, Vec<String>);

/// A lock table with slow commits.
#[derive(Debug, Clone)]
pub(crate) struct Table {
    pub(crate) memory: Memory,
    pub(crate) clock: Arc<ManualClock>,
    connections: usize,
    faults: Arc<Mutex<Faults>>,
    pub(crate) statements: Arc<Mutex<Vec<Statement>>>,
}

impl Table {
    pub(crate) fn start(simulation: &Simulation, connections: usize) -> (Self, Locks) {
        let (memory, clock) = (simulation.memory.clone(), simulation.clock.clone());
        let table = Self { memory, clock, connections, faults: Arc::default(), statements: Arc::default() };
        let locks = Locks::builder(StoreBackend::new(table.clone())).clock(simulation.clock.clone());
        let locks = locks.random(Arc::new(simulation.random())).runtime(simulation.runtime.handle().clone());
        let mut options = LockOptions::default();
        options.lease = Some(LEASE);
        (table, locks.options(options).build())
    }

    pub(crate) fn faults(&self) -> MutexGuard<'_, Faults> {
        self.faults.lock().unwrap()
    }

    pub(crate) async fn sleep(&self, time: Duration) {
        Sleep::new(self.clock.clone(), time).await;
        self.memory.server().time = self.clock.now().since(Time::ZERO);
    }

    /// Returns the number of keys in each write since the last call.
    pub(crate) fn writes(&self) -> Vec<usize> {
        let statements = std::mem::take(&mut *self.statements.lock().unwrap());
        statements.into_iter().filter(|(is_write, _)| *is_write).map(|(_, keys)| keys.len()).collect()
    }

    /// Lets the delayed write arrive, and returns its text.
    pub(crate) fn deliver_late_write(&self) -> String {
        let (key, body, expected) = self.faults().late_write.take().expect("a write was delayed");
        let mut server = self.memory.server();
        if server.objects.get(&key).map(|object| object.version) == expected {
            server.write(&key, &body, None);
        }
        body
    }

    async fn read(&self, keys: &[String]) -> Vec<Snapshot<u64>> {
        self.statements.lock().unwrap().push((false, keys.to_vec()));
        let delay = self.faults().read_delay;
        self.sleep(ms(1) + delay).await;
        let server = self.memory.server();
        keys.iter().map(|key| Snapshot { object: server.objects.get(key).cloned(), now: server.now() }).collect()
    }

    async fn write(&self, puts: &[BatchPut<u64>], waits: bool) -> Result<Vec<BatchOutcome<u64>>> {
        let pool_wait = self.faults().pool_wait.take();
        if let Some(time) = pool_wait {
            Budget::current().wait_for_pool(self.sleep(time).map(Ok)).await?;
        }
        self.statements.lock().unwrap().push((true, puts.iter().map(|put| put.key.clone()).collect()));
        if std::mem::take(&mut self.faults().delays_next_write) {
            self.faults().late_write = Some((puts[0].key.clone(), puts[0].body.clone(), puts[0].expected));
            return pending().await;
        }
        let is_locked = |put: &BatchPut<u64>| self.faults().locked.contains(&put.key);
        while waits && puts.iter().any(is_locked) {
            self.sleep(ms(10)).await;
        }
        let is_quick = puts.iter().all(is_locked) || self.faults().commits_quickly;
        self.sleep(if is_quick { ms(1) } else { COMMIT }).await;
        if self.faults().failing_writes > 0 {
            self.faults().failing_writes -= 1;
            return Err(Error::unavailable("the connection was reset"));
        }
        let mut server = self.memory.server();
        let outcome = |put: &BatchPut<u64>| {
            if server.objects.get(&put.key).map(|object| object.version) != put.expected {
                return BatchOutcome::Answered(PutOutcome::Conflict);
            }
            if is_locked(put) {
                return BatchOutcome::Locked;
            }
            let version = server.write(&put.key, &put.body, None);
            BatchOutcome::Answered(PutOutcome::Written { version, time: Some(server.now()) })
        };
        let outcomes = puts.iter().map(outcome).collect();
        if puts.len() > 1 && std::mem::take(&mut self.faults().breaks_after_commit) {
            // Other processes write too, so no nonce shows what has become of these writes.
            for BatchPut { key, body, .. } in puts {
                server.write(key, &body.replace(r#""nonce":""#, r#""nonce":"after-"#), None);
            }
            return Err(Error::unavailable("the connection was reset"));
        }
        Ok(outcomes)
    }
}

impl BatchReads<u64> for Table {
    fn get_batch<'a>(&'a self, keys: &'a [String]) -> BoxFuture<'a, Result<Vec<Result<Snapshot<u64>>>>> {
        Box::pin(async {
            let snapshots = self.read(keys).await;
            if self.faults().failing_reads > 0 {
                self.faults().failing_reads -= 1;
                return Err(Error::unavailable("the connection was reset"));
            }
            Ok(snapshots.into_iter().map(Ok).collect())
        })
    }
}

impl BatchWrites<u64> for Table {
    fn commits_by_itself(&self) -> bool {
        !self.faults().sends_commit_separately
    }

    fn put_batch<'a>(
        &'a self,
        puts: &'a [BatchPut<u64>],
        row_wait: Option<RowWait>,
    ) -> BoxFuture<'a, Result<Vec<BatchOutcome<u64>>>> {
        let is_insert = puts[0].expected.is_none();
        assert!(puts.iter().all(|put| put.expected.is_none() == is_insert), "a batch has inserts and updates");
        assert_eq!(row_wait.is_some(), is_insert);
        Box::pin(async move { (self.write(puts, is_insert).await, row_wait).0 })
    }

    fn put_alone<'a>(
        &'a self,
        key: &'a str,
        put: Put<'a, u64>,
        row_wait: RowWait,
    ) -> BoxFuture<'a, Result<PutOutcome<u64>>> {
        Box::pin(async move { (self.put(key, put).await, row_wait).0 })
    }
}

impl Store for Table {
    type Version = u64;

    fn settings(&self) -> Settings {
        let mut settings = Settings::new("test");
        settings.clock_resolution = ms(1);
        settings.has_one_clock = true;
        settings.max_requests = self.connections;
        settings
    }

    async fn has_connection(&self) -> Result<()> {
        let connection = if self.faults().misses_connection { pending().left_future() } else { ok(()).right_future() };
        Budget::current().wait_for_pool(connection).await
    }

    fn batches(&self) -> Batches<'_, u64> {
        let mut batches = Batches::default();
        batches.reads = Some(self);
        batches.writes = (!self.faults().writes_alone).then_some(self as _);
        batches
    }

    fn key(&self, name: &Name, _: Family) -> Result<String> {
        Ok(name.as_str().to_owned())
    }

    async fn get(&self, key: &str) -> Result<Snapshot<u64>> {
        Ok(self.read(&[key.to_owned()]).await.remove(0))
    }

    async fn put(&self, key: &str, put: Put<'_, u64>) -> Result<PutOutcome<u64>> {
        let put = BatchPut { key: key.to_owned(), body: put.body.to_owned(), expected: put.expected.copied() };
        match self.write(&[put], true).await?.remove(0) {
            BatchOutcome::Answered(outcome) => Ok(outcome),
            _ => Err(Error::unavailable("the row was locked during the commit")),
        }
    }

    async fn list(&self, cursor: Option<String>, filter: Option<TextFilter>) -> Result<KeyPage<u64>> {
        self.memory.list(cursor, filter).await
    }
}

/// Runs a test with a process that has this many connections.
pub(crate) fn with_table<F>(connections: usize, test: impl FnOnce(Table, Locks) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    let simulation = Simulation::new(1);
    let (table, locks) = Table::start(&simulation, connections);
    simulation.run(test(table, locks));
}
