//! The per-case test fixture.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use pilotman_core::backend::{Backend, Purpose};
use pilotman_core::{Capabilities, LockOptions, Locks, Result};
use tokio::runtime::{Builder, Runtime};

use crate::api::{Api, Client, Form, Hold, Kind, Lock, Wait, truncated};
use crate::faults::{Faults, Faulty};
use crate::under_test::{LoseHold, UnderTest};

/// The time limit for steps that take milliseconds on an idle machine.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// The operation timeout of the clients. A server on a busy machine may need many times the default.
pub(crate) const OPERATION_TIMEOUT: Duration = Duration::from_secs(30);

/// The operation timeout of a client whose requests a case may leave unanswered.
pub(crate) const FAULTY_TIMEOUT: Duration = Duration::from_secs(5);

/// A lease that needs no renewal within a case, where the backend allows one so long.
const LONG_LEASE: Duration = Duration::from_secs(15 * 60);

/// Runtimes for the clients' background work that no case uses now. They never stop, because a dropped client closes in
/// the background.
static IDLE_RUNTIMES: Mutex<Vec<Runtime>> = Mutex::new(Vec::new());

/// The runtime for the background work of one case's clients, so that the load of other cases can't delay it.
struct IoRuntime(Option<Runtime>);

impl IoRuntime {
    /// Returns a runtime, except for the group `runtime`, which tests the library's own I/O thread.
    fn for_case(case: &str) -> Self {
        let new = || Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("can't build a runtime");
        Self((!case.contains("::runtime::")).then(|| IDLE_RUNTIMES.lock().unwrap().pop().unwrap_or_else(new)))
    }

    fn locks(&self, backend: Arc<dyn Backend>, options: LockOptions) -> Locks {
        let builder = Locks::builder_shared(backend).options(options);
        match &self.0 {
            Some(runtime) => builder.runtime(runtime.handle().clone()).build(),
            None => builder.build(),
        }
    }
}

impl Drop for IoRuntime {
    fn drop(&mut self) {
        IDLE_RUNTIMES.lock().unwrap_or_else(std::sync::PoisonError::into_inner).extend(self.0.take());
    }
}

/// Gives a case its clients and unique names, and checks for leftover holds when the case ends.
pub(crate) struct Ctx {
    pub(crate) under_test: Arc<UnderTest>,
    /// The namespace of this case's locks.
    pub(crate) place: String,
    pub(crate) capabilities: Capabilities,
    pub(crate) form: Form,
    runtime: Runtime,
    io_runtime: IoRuntime,
    /// The prefix of names, unique to this case in this process.
    prefix: String,
    name_counter: AtomicUsize,
    /// The locks to check after the case.
    tracked_locks: Mutex<BTreeSet<(Kind, String)>>,
    /// Holds that last until the end of the case.
    kept_holds: Mutex<Vec<Hold>>,
    /// The reason why the case was skipped, if it was.
    skipped: Mutex<Option<String>>,
}

impl Ctx {
    pub(crate) fn new(under_test: Arc<UnderTest>, place: String, form: Form, case: &str) -> Self {
        let capabilities = under_test.backend(&place).capabilities();
        let runtime =
            Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("can't build a runtime");
        // The prefix is short, because a server may limit the length of keys. It is random, because a server may keep
        // locks from earlier runs.
        let prefix = format!("{}-{:08x}", case.rsplit("::").next().unwrap_or(case), random() as u32);
        Self {
            under_test,
            place,
            capabilities,
            form,
            runtime,
            io_runtime: IoRuntime::for_case(case),
            prefix,
            name_counter: AtomicUsize::new(0),
            tracked_locks: Mutex::default(),
            kept_holds: Mutex::default(),
            skipped: Mutex::default(),
        }
    }

    pub(crate) fn handle(&self) -> &tokio::runtime::Handle {
        self.runtime.handle()
    }

    fn api(&self) -> Api {
        match self.form {
            Form::Async => Api::Async(self.runtime.handle().clone()),
            Form::Blocking => Api::Blocking,
        }
    }

    /// Returns an independent client in the same namespace, simulating another process.
    pub(crate) fn client(&self) -> Client {
        self.client_with(LockOptions::default())
    }

    /// Returns a client with the short lease, if the backend has leases, so that renewals detect a loss quickly.
    pub(crate) fn short_lease_client(&self) -> Client {
        let mut options = LockOptions::default();
        options.lease = self.capabilities.lease.map(|_| self.lease());
        self.client_with(options)
    }

    /// Returns a client for hundreds of holds, or for a crowd. On a busy machine, those can outlast the default lease.
    pub(crate) fn long_lease_client(&self) -> Client {
        self.client_with(self.long_lease_options())
    }

    fn long_lease_options(&self) -> LockOptions {
        let mut options = LockOptions::default();
        options.lease = self.capabilities.lease.map(|bounds| LONG_LEASE.clamp(bounds.min, bounds.max));
        options
    }

    /// Returns a client with a long lease that gets no notifications, so that only its own requests reveal a loss.
    pub(crate) fn uninformed_client(&self) -> (Client, Faults) {
        let options = self.long_lease_options().operation_timeout(OPERATION_TIMEOUT);
        let backend = Faulty::over(self.under_test.backend(&self.place)).without_reports();
        let faults = backend.faults();
        (self.client_over(Arc::new(backend), options), faults)
    }

    /// Returns a client, and its backend for [`Self::call_backend`].
    pub(crate) fn client_and_backend(&self) -> (Client, Arc<dyn Backend>) {
        let backend = self.under_test.backend(&self.place);
        (self.client_over(backend.clone(), self.long_lease_options()), backend)
    }

    /// Runs a call as the engine would: in the clients' runtime, and after the backend's setup. Panics if it fails.
    #[track_caller]
    pub(crate) fn call_backend<T>(&self, backend: &dyn Backend, call: impl Future<Output = Result<T>>) -> T {
        let runtime = self.io_runtime.0.as_ref().expect("the case should have its own I/O runtime");
        let result = runtime.block_on(async {
            if let Some(ready) = backend.ready(Purpose::Hold) {
                ready.await?;
            }
            call.await
        });
        result.expect("a call of the backend failed")
    }

    /// Returns how many clients compete for one lock. A backend that has asked for few waiters gets fewer clients too.
    ///
    /// A store's lock has room for its lease ÷ 8 ÷ the time of a write. On a busy machine, that can be under twenty.
    pub(crate) fn crowd_size(&self) -> usize {
        (self.under_test.waiters / 20).clamp(10, 20)
    }

    fn client_with(&self, options: LockOptions) -> Client {
        self.client_over(self.under_test.backend(&self.place), options)
    }

    fn client_over(&self, backend: Arc<dyn Backend>, mut options: LockOptions) -> Client {
        // Poll often: with the default interval, cases with many polling clients would take minutes and gain no
        // coverage.
        options.retry = Some(Duration::from_millis(50));
        let locks = self.io_runtime.locks(backend, options.operation_timeout(OPERATION_TIMEOUT));
        // Connect up front, so that a slow connection doesn't count against a case's timeouts. Any error will recur in
        // the case itself.
        drop(pilotman_core::blocking::Locks::from(locks.clone()).check());
        Client { locks, api: self.api() }
    }

    /// Returns a client whose backend is wrapped in [`Faulty`], and the handle that injects faults.
    pub(crate) fn faulty(&self) -> (Client, Faults) {
        let backend = Faulty::over(self.under_test.backend(&self.place));
        let faults = backend.faults();
        let locks = self.io_runtime.locks(Arc::new(backend), LockOptions::default().operation_timeout(FAULTY_TIMEOUT));
        (Client { locks, api: self.api() }, faults)
    }

    /// Returns a new, unique lock name.
    pub(crate) fn name(&self) -> String {
        format!("{}-{}", self.prefix, self.name_counter.fetch_add(1, Ordering::Relaxed))
    }

    /// Registers a lock for the leak check, which verifies after the case that the lock is free.
    pub(crate) fn track(&self, kind: Kind, name: &str) {
        if let Kind::MultiMutex(others) = &kind {
            for other in others.iter().map(String::as_str).chain([name]) {
                self.track(Kind::Mutex, other);
            }
            return;
        }
        self.tracked_locks.lock().unwrap().insert((kind, name.to_owned()));
    }

    /// Returns a new name for a mutex, and registers it for the leak check.
    pub(crate) fn mutex_name(&self) -> String {
        self.name_for(Kind::Mutex)
    }

    /// Returns a new name for a lock of this kind, and registers it for the leak check.
    pub(crate) fn name_for(&self, kind: Kind) -> String {
        let name = self.name();
        self.track(kind, &name);
        name
    }

    /// Keeps a hold until the end of the case.
    pub(crate) fn keep(&self, hold: Hold) {
        self.kept_holds.lock().unwrap().push(hold);
    }

    /// Marks the case as skipped, for a reason that is not a defect of the backend.
    pub(crate) fn skip(&self, reason: impl Into<String>) {
        *self.skipped.lock().unwrap() = Some(reason.into());
    }

    pub(crate) fn skipped(&self) -> Option<String> {
        self.skipped.lock().unwrap().clone()
    }

    /// Returns whether the backend declares the `loss` capability, and the suite has a way to force a loss.
    pub(crate) fn can_lose(under_test: &UnderTest, capabilities: &Capabilities) -> bool {
        capabilities.loss && (under_test.has_lose_hook() || capabilities.force_release)
    }

    /// Forces a hold to be lost. Returns `false` if that is impossible for this kind of lock.
    pub(crate) fn lose(&self, lock: &Lock, hold: &Hold) -> bool {
        let kind = match lock.kind() {
            Kind::MultiMutex(_) => &Kind::Mutex,
            kind => kind,
        };
        let name = hold.guard().name().to_owned();
        let other = self.client();
        if self.under_test.has_lose_hook() {
            let physical = other.locks.physical_name(&name, kind.primitive()).expect("a physical name");
            let is_lost = self.under_test.lose_hold(&LoseHold {
                place: &self.place,
                name: &name,
                physical: &physical,
                primitive: kind.primitive(),
                guard: hold.guard(),
            });
            if is_lost {
                return true;
            }
            assert!(*kind != Kind::Mutex, "`loss` is claimed, so the `lose` hook must work for a mutex");
            if !self.capabilities.force_release {
                self.skip(format!("the `lose` hook doesn't support a {} lock", kind.primitive()));
                return false;
            }
        }
        let released_holders = other.force_release(kind, &name).expect("force_release");
        assert!(!released_holders.is_empty(), "force_release found no holder of {name:?}");
        true
    }

    /// Returns the short lease used by cases that wait for renewal or expiry.
    pub(crate) fn lease(&self) -> Duration {
        let min = self.capabilities.lease.map_or(Duration::ZERO, |bounds| bounds.min);
        self.under_test.short_lease.max(min)
    }

    /// Drops the kept holds, and checks that the case leaked no locks.
    pub(crate) fn finish(self) {
        for hold in self.kept_holds.into_inner().unwrap_or_else(|poisoned| poisoned.into_inner()) {
            // Drop the hold, because `Hold::release` panics if it was lost.
            drop(hold);
        }
        // The case's runtime is still running, so a lock that one of its tasks holds is reported as a leak.
        let api = Api::Blocking;
        let options = LockOptions::default().operation_timeout(OPERATION_TIMEOUT);
        let locks = self.io_runtime.locks(self.under_test.backend(&self.place), options);
        let client = Client { locks, api };
        let tracked_locks = self.tracked_locks.into_inner().unwrap_or_else(|poisoned| poisoned.into_inner());
        // If there are thousands of names, check only a sample.
        let step = (tracked_locks.len() / 50).max(1);
        for (kind, name) in tracked_locks.iter().step_by(step) {
            check_free(&client, &self.capabilities, kind, name);
        }
        client.close();
        self.runtime.shutdown_background();
    }
}

/// Checks that a lock has no holder and no waiter: it can be acquired exclusively (for a semaphore, up to 16 of its
/// permits), and `inspect` then shows no holders or waiters.
fn check_free(client: &Client, capabilities: &Capabilities, kind: &Kind, name: &str) {
    let (exclusive, hold_count) = match kind {
        Kind::Reader | Kind::Writer | Kind::Upgradeable => (Kind::Writer, 1),
        Kind::Permit(permits) => (kind.clone(), (*permits).min(16)),
        other => (other.clone(), 1),
    };
    let holds: Vec<_> = (0..hold_count)
        .map(|taken| match client.lock(exclusive.clone(), name).get(Wait::For(STEP_TIMEOUT)) {
            Ok(Some(hold)) => hold,
            Ok(None) => panic!(
                "left behind: {exclusive:?} of {:?} is still held after {STEP_TIMEOUT:?} ({taken} permits free): {:?}",
                truncated(name),
                client.inspect(&exclusive, name)
            ),
            Err(error) => panic!("left behind: {exclusive:?} can't be acquired after the case: {error}"),
        })
        .collect();
    holds.into_iter().for_each(Hold::release);
    if !capabilities.inspect {
        return;
    }
    eventually(STEP_TIMEOUT, "no holder and no waiter is left", || {
        let found = client.inspect(&exclusive, name).unwrap_or_else(|error| panic!("inspect: {error}"));
        if found.holders.is_empty() && found.waiters.is_none_or(|waiters| waiters == 0) {
            Ok(())
        } else {
            Err(format!("{found:?}"))
        }
    });
}

/// Waits until a check succeeds, and panics if that takes longer than `limit`.
#[track_caller]
pub(crate) fn eventually(limit: Duration, what: &str, mut check: impl FnMut() -> std::result::Result<(), String>) {
    let start = Instant::now();
    loop {
        match check() {
            Ok(()) => return,
            Err(found) if start.elapsed() > limit => {
                panic!("timed out after {limit:?} waiting until {what}; found {found}")
            }
            Err(_) => std::thread::sleep(Duration::from_millis(5)),
        }
    }
}

pub(crate) fn random() -> u64 {
    getrandom::u64().expect("no random numbers from the operating system")
}
