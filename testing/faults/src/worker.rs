//! The program of a worker: all workloads that the backend supports, at once. It uses only the public API.

use std::hash::{BuildHasher, RandomState};
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Result;
use pilotman::{Fence, Held, Lock, Locks, Primitive, Term, parse_duration};
use pilotman_simulator::history::{Answer, Mode};
use pilotman_sqlx::postgres::table_backend;
use serde::{Deserialize, Serialize};
use sqlx::postgres::PgPoolOptions;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::journal::{Report, now};

/// A mutex that its holder keeps until the end, so that each fault hits a holder and waiters.
pub(crate) const KEPT: &str = "kept";
pub(crate) const LEADER: &str = "leader";
/// The jobs take turns, so that each has an interval that is much longer than the time it takes to start.
///
/// A job's next tick comes 3 s after its interval. A server that tells the time in whole seconds can use up 2 s of that
/// margin, and the rest is for a late start.
const JOBS: [&str; 6] = ["job-0", "job-1", "job-2", "job-3", "job-4", "job-5"];
const AT_LEAST: Duration = Duration::from_secs(3);
const PERMITS: NonZeroU32 = NonZeroU32::new(2).unwrap();
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The files that tell the workers to finish their calls, and then to look for leftovers and exit.
pub(crate) const STOP_FILE: &str = "stop";
pub(crate) const INSPECT_FILE: &str = "inspect";
/// Marks a URL for a pool of sqlx. Its only option is `lease`.
pub(crate) const SQLX_PREFIX: &str = "sqlx+";

/// What a worker is started with.
#[derive(Serialize, Deserialize)]
pub(crate) struct Assignment {
    pub(crate) url: String,
    pub(crate) process: usize,
    pub(crate) has_tokens: bool,
    /// The timeout of the calls that have one.
    pub(crate) limit: Duration,
    /// How long to wait for leftovers to go.
    pub(crate) inspection_limit: Duration,
    pub(crate) directory: PathBuf,
}

struct Worker {
    assignment: Assignment,
    locks: Locks,
    next_call: AtomicU64,
}

/// One call. Dropping it reports that the call was cancelled, or that its hold has ended.
struct Call {
    id: u64,
    fence: Option<Fence>,
    on_drop: Option<Report>,
}

impl Call {
    fn acquired(&mut self, token: Option<u64>, fence: Option<Fence>) {
        self.answer(Answer::Acquired(token));
        (self.fence, self.on_drop) = (fence, Some(Report::Released(self.id)));
        self.write();
    }

    fn answer(&mut self, answer: Answer) {
        self.on_drop = None;
        Report::Answered(self.id, answer).print();
    }

    fn write(&self) {
        if let Some(fence) = &self.fence {
            Report::Wrote(self.id, fence.to_string()).print();
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        // A careless holder writes without checking its lock.
        self.write();
        self.on_drop.iter().for_each(Report::print);
    }
}

fn random(bound: u64) -> u64 {
    RandomState::new().hash_one(()) % bound
}

async fn sleep_up_to(milliseconds: u64) {
    sleep(Duration::from_millis(random(milliseconds))).await;
}

async fn connect(url: &str) -> Result<Locks> {
    let Some(url) = url.strip_prefix(SQLX_PREFIX) else { return Ok(Locks::open(url)?) };
    let (url, lease) = url.split_once("?lease=").map_or((url, None), |(url, lease)| (url, Some(lease)));
    // A running service has its connections open. In a debug build, a login can take longer than a request may.
    let pool = PgPoolOptions::new().min_connections(4).connect(url).await?;
    let builder = Locks::builder().use_backend(table_backend(pool));
    Ok(match lease {
        Some(lease) => builder.lease(parse_duration(lease)?).build()?,
        None => builder.build()?,
    })
}

pub(crate) fn run(assignment: Assignment) -> Result<()> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let locks = connect(&assignment.url).await?;
        // Otherwise the first timed wait would depend on how fast a new process connects.
        locks.check().await?;
        let mut options = locks.default_options();
        options.token = assignment.has_tokens;
        let next_call = AtomicU64::new((assignment.process as u64 + 1) * 1_000_000);
        Arc::new(Worker { assignment, locks: locks.with_options(options).into(), next_call }).work().await
    })
}

impl Worker {
    async fn work(self: Arc<Self>) -> Result<()> {
        let capabilities = self.locks.capabilities();
        let mut busy = vec![
            ("mutex", Primitive::Mutex, Mode::Exclusive),
            ("rw", Primitive::Write, Mode::Exclusive),
            ("rw", Primitive::Read, Mode::Read),
            ("permits", Primitive::Permit(PERMITS), Mode::Permit(PERMITS.get())),
        ];
        busy.retain(|(_, primitive, _)| capabilities.supports(*primitive));
        let mut used = vec![(KEPT, Primitive::Mutex)];
        let mut tasks = JoinSet::new();
        tasks.spawn(self.clone().keep());
        tasks.spawn(self.clone().use_new_names());
        for (name, primitive, mode) in busy {
            used.push((name, primitive));
            tasks.spawn(self.clone().contend(self.locks.lock(name, primitive), mode));
        }
        if capabilities.records {
            used.push((LEADER, Primitive::Mutex));
            tasks.spawn(self.clone().campaign());
        }
        Report::Started(used.iter().map(|(name, _)| (*name).to_owned()).collect()).print();
        if capabilities.records {
            used.extend(JOBS.map(|name| (name, Primitive::Mutex)));
            while !self.is_stopping() {
                let tick = now().as_secs() + 1;
                sleep(Duration::from_secs(tick).saturating_sub(now())).await;
                // Like cron, a worker that was paused doesn't catch up.
                if now().as_secs() == tick {
                    tasks.spawn(self.clone().run_job(tick));
                }
            }
        }
        tasks.join_all().await;
        Report::Idle.print();
        self.wait_for(INSPECT_FILE).await;
        self.inspect(&used).await?;
        let began = now();
        self.locks.close().await;
        Report::Closed(now() - began).print();
        Ok(())
    }

    fn is_stopping(&self) -> bool {
        self.assignment.directory.join(STOP_FILE).exists()
    }

    async fn wait_for(&self, file: &str) {
        while !self.assignment.directory.join(file).exists() {
            sleep(POLL_INTERVAL).await;
        }
    }

    fn call(&self, lock: &str, mode: Mode, limit: Option<Duration>) -> Call {
        let id = self.next_call.fetch_add(1, Ordering::Relaxed);
        Report::Called(id, lock.to_owned(), mode, limit).print();
        Call { id, fence: None, on_drop: Some(Report::Answered(id, Answer::Cancelled)) }
    }

    /// Acquires the lock, and holds it until `work` is done or the lock is lost.
    async fn use_lock(&self, lock: &Lock, mode: Mode, limit: Option<Duration>, work: impl Future<Output = ()> + Send) {
        let mut call = self.call(lock.name(), mode, limit);
        let guard = match lock.try_acquire_for(limit.unwrap_or(Duration::MAX)).await {
            Ok(Some(guard)) => guard,
            Ok(None) => return call.answer(Answer::Contended),
            Err(error) => return call.answer(Answer::Failed(error.to_string())),
        };
        call.acquired(guard.token(), guard.held().fence().filter(|_| mode == Mode::Exclusive));
        tokio::select! {
            biased;
            _ = guard.lost() => call.on_drop = Some(Report::Lost(call.id)),
            () = work => {}
        }
        drop(call);
        if random(2) == 0 {
            // A release that fails continues in the background, like that of a dropped guard. The inspection checks both.
            let _ = guard.release().await;
        }
    }

    async fn keep(self: Arc<Self>) {
        let lock = self.locks.lock(KEPT, Primitive::Mutex);
        while !self.is_stopping() {
            self.use_lock(&lock, Mode::Exclusive, None, self.wait_for(STOP_FILE)).await;
            sleep_up_to(200).await;
        }
    }

    async fn contend(self: Arc<Self>, lock: Lock, mode: Mode) {
        while !self.is_stopping() {
            let limit = [None, None, Some(Duration::ZERO), Some(self.assignment.limit)][random(4) as usize];
            self.use_lock(&lock, mode, limit, sleep_up_to(150)).await;
            sleep_up_to(600).await;
        }
    }

    /// Nobody else uses these names, so no attempt may report contention.
    async fn use_new_names(self: Arc<Self>) {
        for number in (0..).take_while(|_| !self.is_stopping()) {
            let lock = self.locks.lock(format!("new-{}-{number}", self.assignment.process), Primitive::Mutex);
            self.use_lock(&lock, Mode::Exclusive, Some(Duration::ZERO), sleep_up_to(100)).await;
            sleep_up_to(1200).await;
        }
    }

    async fn campaign(self: Arc<Self>) {
        let (worker, value) = (self.clone(), format!("p{}", self.assignment.process));
        let mut candidate =
            self.locks.election(LEADER).candidate(value, async move { worker.wait_for(STOP_FILE).await });
        loop {
            let mut call = self.call(LEADER, Mode::Leader, None);
            let leadership = match candidate.next_term().await {
                Ok(Some(leadership)) => leadership,
                Ok(None) => return,
                Err(error) => return call.answer(Answer::Failed(error.to_string())),
            };
            let stop = self.wait_for(STOP_FILE);
            let lead = move |term: Term| async move {
                call.acquired(Some(term.token()), Some(term.fence()));
                // A term that is lost drops this future.
                let released = call.on_drop.replace(Report::Lost(call.id));
                stop.await;
                call.on_drop = released;
                drop(call);
            };
            leadership.run(lead).await;
        }
    }

    async fn run_job(self: Arc<Self>, tick: u64) {
        let name = JOBS[tick as usize % JOBS.len()];
        // Some ticks find the winner still running, and others find its record.
        sleep_up_to(150).await;
        let mut unstarted = Some(self.call(name, Mode::Job { tick, at_least: AT_LEAST }, None));
        let started = &mut unstarted;
        let work = move |held: Held| async move {
            let mut call = started.take().expect("the work runs once");
            call.acquired(held.token(), None);
            sleep_up_to(100).await;
        };
        let outcome = self.locks.mutex(name).job().skip_if_held().at_least(AT_LEAST).run(work).await;
        if let Some(mut call) = unstarted {
            call.answer(outcome.map_or_else(|error| Answer::Failed(error.to_string()), |_| Answer::Contended));
        }
    }

    /// Reports each lock that is held, until it is free. The checkers decide how long that may take.
    async fn inspect(&self, locks: &[(&str, Primitive)]) -> Result<()> {
        let deadline = now() + self.assignment.inspection_limit;
        for &(name, primitive) in locks {
            while self.locks.inspect(name, primitive).await?.holders.iter().any(|holder| !holder.is_waiting) {
                Report::Found(name.to_owned()).print();
                if now() > deadline {
                    break;
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }
}
