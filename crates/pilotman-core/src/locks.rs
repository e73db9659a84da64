//! `Locks`, the entry point for creating locks on a backend.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;

use crate::backend::{Backend, Finding, Holder, Inspection, Leftover, ListFilter, Page};
use crate::clock::{Clock, SystemClock};
use crate::election::Election;
use crate::engine::Engine;
use crate::job::is_page_name;
use crate::memory::MemoryBackend;
use crate::neighbours::check_force_release;
use crate::primitives::{Lock, Mutex, RwLock, Semaphore};
use crate::random::{Random, SystemRandom};
use crate::{Capabilities, Error, Labels, LockOptions, Name, Primitive, Result, Target};

pub(crate) mod extension;
mod groups;

/// Creates locks on one backend. Clones are cheap, and share lock queues, connections and renewals.
///
/// In each process, create one `Locks` per backend, and clone it. Separate instances don't share their in-process
/// queues.
///
/// Applications name `pilotman::Locks`, which opens URLs and dereferences to this type.
///
/// ```
/// # use pilotman_core as pilotman;
/// # async fn example() -> pilotman::Result<()> {
/// # let locks = pilotman::Locks::memory();
/// let invoice = locks.mutex("invoice:42");         // one holder
/// let catalogue = locks.rw_lock("catalogue");      // many readers or one writer
/// let connections = locks.semaphore("smtp", 5);    // up to five holders
///
/// let guard = invoice.acquire().await?;
/// guard.finish().await?;
/// # Ok(())
/// # }
/// # pollster::block_on(example()).unwrap();
/// ```
#[derive(Clone)]
pub struct Locks {
    engine: Arc<Engine>,
    options: LockOptions,
    pub(crate) are_names_physical: bool,
}

/// Creates [`Locks`] with a custom clock, random source, runtime or options.
#[must_use]
pub struct LocksBuilder {
    backend: Arc<dyn Backend>,
    clock: Arc<dyn Clock>,
    random: Arc<dyn Random>,
    options: LockOptions,
    runtime: Option<Handle>,
    labels: Labels,
}

impl LocksBuilder {
    /// Sets the clock. The default is [`SystemClock`].
    pub fn clock(mut self, clock: Arc<dyn Clock>) -> Self {
        self.clock = clock;
        self
    }

    /// Sets the source of attempt ids and jitter. The default is [`SystemRandom`].
    pub fn random(mut self, random: Arc<dyn Random>) -> Self {
        self.random = random;
        self
    }

    /// Sets the default options of the locks.
    pub fn options(mut self, options: LockOptions) -> Self {
        self.options = options;
        self
    }

    /// Runs connections, waits and renewals on this runtime instead of on a thread of the library. The runtime needs
    /// I/O and time enabled, and must outlive the locks. If other work starves the runtime, leases are not renewed and
    /// locks are lost. The process's exit doesn't wait for releases on this runtime, so call [`Locks::close`] before
    /// the runtime stops.
    ///
    /// This is faster if the callers are tasks of the same runtime, because a request wakes no other thread.
    pub fn runtime(mut self, runtime: Handle) -> Self {
        self.runtime = Some(runtime);
        self
    }

    /// Sets the labels, such as `deploy=blue`, that are shown next to this program's holds. There are none by default.
    pub fn labels(mut self, labels: Labels) -> Self {
        self.labels = labels;
        self
    }

    /// Creates the locks. The backend doesn't connect until it is first used.
    pub fn build(self) -> Locks {
        let engine = Engine::new(self.backend, self.clock, self.random, self.runtime, self.labels, &self.options);
        Locks { engine, options: self.options, are_names_physical: false }
    }
}

impl fmt::Debug for LocksBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocksBuilder")
            .field("backend", &self.backend)
            .field("options", &self.options)
            .finish_non_exhaustive()
    }
}

impl Locks {
    /// Creates locks on a backend.
    pub fn new(backend: impl Backend) -> Self {
        Self::builder(backend).build()
    }

    /// Returns a builder for setting a custom clock, random source, runtime or options.
    pub fn builder(backend: impl Backend) -> LocksBuilder {
        Self::builder_shared(Arc::new(backend))
    }

    /// Returns a builder for a backend that is chosen at run time.
    pub fn builder_shared(backend: Arc<dyn Backend>) -> LocksBuilder {
        LocksBuilder {
            backend,
            clock: Arc::new(SystemClock::new()),
            random: Arc::new(SystemRandom::new()),
            options: LockOptions::default(),
            runtime: None,
            labels: Labels::new(),
        }
    }

    /// Creates in-process locks, shared by the clones of the returned value. Useful in tests and single-process
    /// programs.
    pub fn memory() -> Self {
        Self::new(MemoryBackend::new())
    }

    /// Returns a mutex. An invalid name is reported on acquire.
    pub fn mutex(&self, name: impl AsRef<str>) -> Mutex {
        Mutex::new(&self.engine, &self.options, self.name(name.as_ref()))
    }

    /// Returns a reader-writer lock. An invalid name is reported on acquire.
    pub fn rw_lock(&self, name: impl AsRef<str>) -> RwLock {
        RwLock::new(&self.engine, &self.options, &self.name(name.as_ref()))
    }

    /// Returns a semaphore with this many permits. An invalid name or zero permits is reported on acquire.
    pub fn semaphore(&self, name: impl AsRef<str>, permits: u32) -> Semaphore {
        Semaphore::new(&self.engine, &self.options, self.name(name.as_ref()), permits)
    }

    /// Returns a leader election among the processes that use this name. An invalid name is reported when campaigning.
    pub fn election(&self, name: impl AsRef<str>) -> Election {
        Election::new(&self.mutex(name))
    }

    /// Returns a lock whose primitive is chosen at run time.
    pub fn lock(&self, name: impl AsRef<str>, primitive: Primitive) -> Lock {
        Lock::new(&self.engine, &self.options, self.name(name.as_ref()), Ok(primitive))
    }

    /// Returns a clone with different default options.
    #[must_use]
    pub fn with_options(&self, options: LockOptions) -> Self {
        Self { options, ..self.clone() }
    }

    /// Returns a clone that addresses locks by physical name: the file, key or row, as returned by
    /// [`Self::physical_name`] and [`Self::list`]. The backend uses such names verbatim, without a prefix or mapping.
    ///
    /// Use it for the locks of other programs, such as a migration tool that holds the PostgreSQL key `143310882`:
    /// `locks.with_physical_names().mutex("143310882")`. Each backend's page describes the form of its physical names.
    ///
    /// If the backend lacks this [capability](Capabilities::physical_names), every acquire fails with `Unsupported`.
    #[must_use]
    pub fn with_physical_names(&self) -> Self {
        Self { are_names_physical: true, ..self.clone() }
    }

    fn name(&self, name: &str) -> Result<Name> {
        let checked = if self.are_names_physical { Name::physical(name) } else { Name::new(name) };
        checked.map_err(|error| self.add_context(error, name))
    }

    /// Returns the kind of backend, such as `"redis"`.
    pub fn backend_kind(&self) -> &'static str {
        self.engine.kind
    }

    /// Returns what the backend can do with its configuration.
    pub fn capabilities(&self) -> Capabilities {
        self.engine.capabilities.clone()
    }

    /// Returns the default options of the locks.
    pub fn default_options(&self) -> LockOptions {
        self.options.clone()
    }

    pub(crate) fn engine(&self) -> &Arc<Engine> {
        &self.engine
    }

    fn target(&self, name: &str, primitive: Primitive) -> Result<Target> {
        let target = Target { name: self.name(name)?, primitive };
        self.engine.capabilities.check_name(&target.name).map_err(|error| self.add_context(error, name))?;
        Ok(target)
    }

    /// Returns the file, key or row that the backend uses for this lock.
    ///
    /// # Errors
    ///
    /// `InvalidName`, or another error of the backend.
    pub fn physical_name(&self, name: &str, primitive: Primitive) -> Result<String> {
        let target = self.target(name, primitive)?;
        self.engine.backend.physical_name(&target).map_err(|error| self.add_context(error, name))
    }

    fn add_context(&self, error: Error, name: &str) -> Error {
        error.with_lock(name).with_backend(self.engine.kind)
    }

    /// Checks that the backend is reachable and usable. Without this call, the backend connects on first use.
    ///
    /// # Errors
    ///
    /// `Unavailable`, `NoQuorum` or `Misconfigured`.
    ///
    /// # Cost
    ///
    /// One round trip, and a new connection if there is none.
    pub async fn check(&self) -> Result<()> {
        self.engine.check_open()?;
        let backend = self.engine.backend.clone();
        self.engine.call_backend(async move { backend.check().await }).await
    }

    /// Returns the holders of a lock, as far as the backend knows them.
    ///
    /// # Errors
    ///
    /// `Unsupported`, or another error of the backend.
    ///
    /// # Cost
    ///
    /// One round trip. If many calls ask about the same lock at once, they share their requests.
    pub async fn inspect(&self, name: &str, primitive: Primitive) -> Result<Inspection> {
        let target = self.target(name, primitive)?;
        let (engine, key) = (self.engine.clone(), target.clone());
        let query = async move {
            let backend = engine.backend.clone();
            engine.call_backend(async move { backend.extensions().require_inspect()?.inspect(&target).await }).await
        };
        let inspection = self.engine.merge_query(&self.engine.inspections, key, query).await;
        let mut inspection = inspection.map_err(|error| self.add_context(error, name))?;
        if self.are_names_physical {
            // Backends copy the requested name into this field, but the field must not contain a physical name.
            inspection.name = None;
        }
        Ok(inspection)
    }

    /// Lists the locks that the backend knows, held or not.
    ///
    /// # Errors
    ///
    /// `Unsupported`, or another error of the backend.
    ///
    /// # Cost
    ///
    /// It depends on the backend, which may have to read everything.
    pub async fn list(&self) -> Result<Vec<Inspection>> {
        let backend = self.engine.backend.clone();
        let listing = async move {
            let list = backend.extensions().require_list()?;
            Page::collect(|cursor| list.list(ListFilter::All, cursor)).await
        };
        let mut locks = self.engine.call_backend(listing).await?;
        locks.retain(is_lock);
        Ok(locks)
    }

    /// Returns one page of [`Self::list`], so that a long listing needs little memory. Pass `None` for the first page,
    /// and then each page's [`next`](Page::next). Only some backends, such as S3, have more than one.
    ///
    /// A lock that is created or removed between two calls may be missing.
    ///
    /// # Errors
    ///
    /// `Unsupported`, or another error of the backend.
    pub async fn list_page(&self, cursor: Option<String>) -> Result<Page<Inspection>> {
        let mut page = self.read_page(ListFilter::All, cursor).await?;
        page.items.retain(is_lock);
        Ok(page)
    }

    async fn read_page(&self, filter: ListFilter, cursor: Option<String>) -> Result<Page<Inspection>> {
        let backend = self.engine.backend.clone();
        self.engine.call_backend(async move { backend.extensions().require_list()?.list(filter, cursor).await }).await
    }

    /// Breaks the lock and returns its former holders. They don't notice until their guards report the loss; each
    /// backend's page says when that happens. Fencing tokens keep increasing.
    ///
    /// # Errors
    ///
    /// `Unsupported`, or another error of the backend. `Misconfigured` on MySQL if another database holds the lock.
    ///
    /// # Cancel safety
    ///
    /// The request continues in the background if the future is dropped.
    ///
    /// # Cost
    ///
    /// A few round trips. PostgreSQL and MySQL also wait up to 5 s for the holders' sessions to end.
    pub async fn force_release(&self, name: &str, primitive: Primitive) -> Result<Vec<Holder>> {
        self.break_holds(name, primitive, None).await
    }

    /// Force-releases only the holds of `holders`, which come from [`Self::inspect`]. Returns the former holders.
    ///
    /// A client that acquired the lock after the inspection normally keeps it. That client loses the lock in two cases:
    ///
    /// - The backend can't distinguish the client from the given holders.
    /// - The backend checks and releases in separate steps, and the client acquires the lock between them.
    ///
    /// # Cancel safety
    ///
    /// The request continues in the background if the future is dropped.
    ///
    /// # Cost
    ///
    /// That of [`Self::force_release`], and on some backends another inspection.
    pub async fn force_release_of(&self, name: &str, primitive: Primitive, holders: &[Holder]) -> Result<Vec<Holder>> {
        self.break_holds(name, primitive, Some(holders.to_vec())).await
    }

    async fn break_holds(&self, name: &str, primitive: Primitive, only: Option<Vec<Holder>>) -> Result<Vec<Holder>> {
        let target = self.target(name, primitive)?;
        check_force_release(&self.lock(name, primitive)).await?;
        let backend = self.engine.backend.clone();
        let release =
            async move { backend.extensions().require_force_release()?.force_release(&target, only.as_deref()).await };
        self.engine.call_backend(release).await.map_err(|error| self.add_context(error, name))
    }

    /// Removes the records and files of locks that were last used at least `older_than` ago, and returns them. Held and
    /// awaited locks, fences, and token counters that could go back are never removed.
    ///
    /// A job keeps its record for its [`at_least`](crate::Job::at_least) interval, for 100 days after its last tick,
    /// and for two more periods if it has a schedule. A retired job keeps it only for the ticks that you have named.
    ///
    /// # Errors
    ///
    /// `Unsupported` without the [capability](Capabilities::prune), or another error of the backend. Some leftovers may
    /// be gone after an error; repeating the call is safe.
    ///
    /// # Cost
    ///
    /// A listing, and a few round trips for each old leftover.
    pub async fn prune(&self, older_than: Duration) -> Result<Vec<Leftover>> {
        self.leftovers(older_than, false).await
    }

    /// Returns what [`Self::prune`] would remove, and removes nothing.
    pub async fn prunable(&self, older_than: Duration) -> Result<Vec<Leftover>> {
        self.leftovers(older_than, true).await
    }

    async fn leftovers(&self, older_than: Duration, is_dry_run: bool) -> Result<Vec<Leftover>> {
        self.engine.check_open()?;
        let backend = self.engine.backend.clone();
        let pruning = async move {
            let prune = backend.extensions().require_prune()?;
            Page::collect(|cursor| prune.prune(older_than, is_dry_run, cursor)).await
        };
        let mut found = self.engine.call_backend(pruning).await?;
        found.sort_by(|a, b| (&a.name, &a.physical).cmp(&(&b.name, &b.physical)));
        Ok(found)
    }

    /// Checks that the backend is configured safely, and returns the findings, most severe first. If the client
    /// lacks permission for a check, that check yields a finding of severity `Note`.
    ///
    /// # Errors
    ///
    /// `Unavailable`, `NoQuorum` or `Misconfigured` if the backend can't be checked at all.
    ///
    /// # Cost
    ///
    /// A connection to each server, and dozens of small requests. Don't call it often.
    pub async fn diagnose(&self) -> Result<Vec<Finding>> {
        self.engine.check_open()?;
        let backend = self.engine.backend.clone();
        let diagnosis = async move {
            match backend.extensions().diagnose {
                Some(diagnose) => diagnose.diagnose().await,
                None => backend.check().await.map(|()| vec![Finding::fine("use", "it can be reached and used")]),
            }
        };
        let mut findings = self.engine.call_backend(diagnosis).await?;
        findings.extend(Box::pin(self.diagnose_neighbours()).await);
        findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
        Ok(findings)
    }

    /// Closes the locks: refuses new acquires, ends waits with `Closed`, and waits for releases that are still running.
    /// Existing guards stay valid, and their upgrades keep waiting. The connections close when the last guard is
    /// released. Observers and unhealthy candidates of elections fail with `Closed` after about a second.
    ///
    /// A program doesn't need this call in order to end: a normal exit waits for the releases that have started, until
    /// one takes 2 s. Only locks that run on the program's own [runtime](LocksBuilder::runtime) or connections need it.
    ///
    /// # Errors
    ///
    /// None. A hold that could not be released is logged, and ends with its lease or session.
    ///
    /// # Cancel safety
    ///
    /// Once the future has been polled, the locks are closed even if it is dropped. Releases continue in the
    /// background.
    ///
    /// # Cost
    ///
    /// Continues while the backend answers. If it hangs, at most two operation timeouts: 4 s by default. Database
    /// sessions can add a heartbeat.
    pub async fn close(&self) {
        self.engine.close().await;
    }

    /// Like [`Self::close`], and returns the sorted names of the locks that may still be held, because the backend has
    /// not confirmed a release or the end of a cancelled attempt. Locks whose guards still exist are not listed.
    ///
    /// # Cost
    ///
    /// Continues while the backend answers. Gives up after a silence of `patience`, or of four
    /// [round trips](Self::round_trip) if that is longer.
    pub async fn close_and_report(&self, patience: Duration) -> Vec<String> {
        self.engine.close_and_report(patience).await
    }

    /// Returns how long the server has recently taken to answer a request. Zero before the first acquire, and on a
    /// backend without a server.
    pub fn round_trip(&self) -> Duration {
        self.engine.pace.round_trip()
    }
}

/// A store keeps each record in the entry of a lock, so it also lists the pages of ticks.
fn is_lock(entry: &Inspection) -> bool {
    !entry.holders.is_empty() || !is_page_name(entry.name.as_deref().unwrap_or(&entry.physical))
}

impl fmt::Debug for Locks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Locks").field("backend", &self.engine.backend).finish_non_exhaustive()
    }
}
