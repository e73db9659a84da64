//! Describes the backend under test, and configures the suite for it.

use std::any::Any;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pilotman_core::backend::Backend;
use pilotman_core::{Guard, Primitive};

type Connect = dyn Fn(&str) -> Arc<dyn Backend> + Send + Sync;
type Lose = dyn Fn(&LoseHold<'_>) -> bool + Send + Sync;
type PlaceHook = dyn Fn(&str) + Send + Sync;
type SetUp = dyn FnOnce() -> (String, Box<dyn Any>) + Send;
type EachCase = dyn Fn() -> (String, Box<dyn Any>) + Send + Sync;

/// A hold whose loss the suite wants to trigger; see [`UnderTest::lose`].
#[derive(Debug)]
#[non_exhaustive]
pub struct LoseHold<'a> {
    /// The backend's namespace; see [`UnderTest::new`].
    pub place: &'a str,
    /// The name of the lock, as the case passed it to `Locks`.
    pub name: &'a str,
    /// The physical name of the lock.
    pub physical: &'a str,
    /// The primitive of the hold.
    pub primitive: Primitive,
    /// The guard of the holder.
    pub guard: &'a Guard,
}

/// Which APIs to test in cases that wait for lease renewal or expiry; see [`UnderTest::lease_cases`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum LeaseCases {
    /// Both APIs.
    #[default]
    All,
    /// Only the async API.
    Async,
    /// Neither API, so these cases don't run.
    None,
}

/// The backend under test and its suite options. Only [`new`](Self::new) is required. Capabilities are read from the
/// backend itself.
#[must_use]
pub struct UnderTest {
    pub(crate) name: String,
    connect: Box<Connect>,
    place: Option<String>,
    lose: Option<Box<Lose>>,
    leak_check: Option<Box<PlaceHook>>,
    clean_up: Option<Box<PlaceHook>>,
    set_up: Mutex<Option<Box<SetUp>>>,
    each_case: Option<Box<EachCase>>,
    pub(crate) short_lease: Duration,
    pub(crate) waiters: usize,
    pub(crate) names: usize,
    pub(crate) async_only: bool,
    pub(crate) lease_cases: LeaseCases,
    pub(crate) settle: Option<Duration>,
    pub(crate) full_tier_only: bool,
}

impl UnderTest {
    /// Describes a backend called `name`. `connect` creates an instance in a given *place*, or namespace. Instances in
    /// the same place must see each other's holds, including instances in the suite's child processes.
    ///
    /// A place is a short string of letters, digits and dashes. By default, each case gets a new one. It can be the
    /// name of a directory, a key prefix or a database schema. With [`set_up`](Self::set_up), it can also contain the
    /// address of the server, such as the port 40001 in `p40001-3fa2`.
    pub fn new<B: Backend>(name: impl Into<String>, connect: impl Fn(&str) -> B + Send + Sync + 'static) -> Self {
        Self::new_shared(name, move |place| Arc::new(connect(place)))
    }

    /// Describes a backend whose type is chosen at run time, such as by a URL. The rules of [`new`](Self::new) apply.
    pub fn new_shared(
        name: impl Into<String>,
        connect: impl Fn(&str) -> Arc<dyn Backend> + Send + Sync + 'static,
    ) -> Self {
        Self {
            name: name.into(),
            connect: Box::new(connect),
            place: None,
            lose: None,
            leak_check: None,
            clean_up: None,
            set_up: Mutex::new(None),
            each_case: None,
            short_lease: Duration::from_secs(3),
            waiters: 1000,
            names: 10_000,
            async_only: false,
            lease_cases: LeaseCases::All,
            settle: None,
            full_tier_only: false,
        }
    }

    /// Uses this place for all cases, instead of a new one for each. Lock names are still unique to each
    /// case and process.
    pub fn place(mut self, place: impl Into<String>) -> Self {
        self.place = Some(place.into());
        self
    }

    /// Sets a function that prepares the run, such as by starting a server. It returns the place, and a value that is
    /// dropped at the end of the run. The function is called once before the first case. It is not called for `--list`,
    /// nor in child processes, which get the place from their parent.
    ///
    /// All cases share the returned place, so [`leak_check`](Self::leak_check) runs once, after the last case. A fixed
    /// [`place`](Self::place) is ignored. Use [`each_case`](Self::each_case) to give each case its own place.
    ///
    /// For `--list`, the suite creates a backend in the place `listing`, only to read its capabilities. So the
    /// `connect` function passed to [`new`](Self::new) must accept any place, and must not contact the server yet.
    pub fn set_up(mut self, set_up: impl FnOnce() -> (String, Box<dyn Any>) + Send + 'static) -> Self {
        self.set_up = Mutex::new(Some(Box::new(set_up)));
        self
    }

    /// Sets a function that prepares a place for each case. It returns the place, and a value that is dropped after the
    /// case, on the same thread. The function is not called for `--list`, nor in child processes. Use this method
    /// instead of [`set_up`](Self::set_up).
    pub fn each_case(mut self, prepare: impl Fn() -> (String, Box<dyn Any>) + Send + Sync + 'static) -> Self {
        self.each_case = Some(Box::new(prepare));
        self
    }

    /// Sets a hook that forces a hold to be lost, for example by deleting a key, removing a file or killing a session.
    /// The hook returns `false` if it doesn't support the primitive, but must support mutexes if the backend has the
    /// `loss` capability. If there is no hook or it returns `false`, the suite falls back to `force_release` where
    /// available.
    pub fn lose(mut self, lose: impl Fn(&LoseHold<'_>) -> bool + Send + Sync + 'static) -> Self {
        self.lose = Some(Box::new(lose));
        self
    }

    /// Sets a function that checks a place after each case, when all locks are released. The function must panic if
    /// anything was left behind. The suite itself always checks that each name can be acquired again. It also checks
    /// that no holders or waiters remain, if the backend can report them.
    pub fn leak_check(mut self, check: impl Fn(&str) + Send + Sync + 'static) -> Self {
        self.leak_check = Some(Box::new(check));
        self
    }

    /// Sets a function that removes a place: after its case, or at the end of the run if all cases share it.
    pub fn clean_up(mut self, clean_up: impl Fn(&str) + Send + Sync + 'static) -> Self {
        self.clean_up = Some(Box::new(clean_up));
        self
    }

    /// Sets the lease for cases that wait for the renewal or end of a lease. Default: 3 s. A shorter lease makes the
    /// suite faster, but less than a second makes it flaky on a busy machine.
    pub fn short_lease(mut self, lease: Duration) -> Self {
        self.short_lease = lease;
        self
    }

    /// Sets how many waiters queue for one lock in the load test. Default: 1 000.
    ///
    /// Below 400, the cases named `parallelism` use fewer clients too.
    pub fn waiters(mut self, waiters: usize) -> Self {
        self.waiters = waiters;
        self
    }

    /// Sets how many different locks the load test holds at once. Default: 10 000.
    pub fn names(mut self, names: usize) -> Self {
        self.names = names;
        self
    }

    /// Sets how long the suite gives a new waiter to join the queue. The time must suffice even on a busy
    /// machine. Default: 120 ms. A backend that opens a connection for a wait needs more.
    pub fn settle(mut self, time: Duration) -> Self {
        self.settle = Some(time);
        self
    }

    /// Tests only the async API. Little coverage is lost, because the blocking API uses the same engine. Use this for
    /// additional configurations of a backend, if its main configuration runs all cases.
    pub fn async_only(mut self) -> Self {
        self.async_only = true;
        self
    }

    /// Sets which APIs to test in cases that wait for lease renewal or expiry. Default: both. Use this if the backend's
    /// minimum lease makes those cases take minutes. A backend's main configuration should test at least one API.
    pub fn lease_cases(mut self, cases: LeaseCases) -> Self {
        self.lease_cases = cases;
        self
    }

    /// Tests this backend only in the full test tier (`cargo test -- --include-ignored`), and skips it in a default
    /// run. Use this for additional configurations of a backend, if its main configuration runs by default.
    /// [`main_all`](crate::main_all) describes the tiers.
    pub fn full_tier_only(mut self) -> Self {
        self.full_tier_only = true;
        self
    }

    pub(crate) fn backend(&self, place: &str) -> Arc<dyn Backend> {
        (self.connect)(place)
    }

    pub(crate) fn fixed_place(&self) -> Option<&str> {
        self.place.as_deref()
    }

    /// Removes and returns the function passed to [`Self::set_up`], so that it runs only once.
    pub(crate) fn take_set_up(&self) -> Option<Box<SetUp>> {
        self.set_up.lock().unwrap_or_else(std::sync::PoisonError::into_inner).take()
    }

    pub(crate) fn prepare_case(&self) -> Option<(String, Box<dyn Any>)> {
        self.each_case.as_ref().map(|prepare| prepare())
    }

    pub(crate) fn has_each_case(&self) -> bool {
        self.each_case.is_some()
    }

    /// Returns whether a [`lose`](Self::lose) hook is set.
    pub(crate) fn has_lose_hook(&self) -> bool {
        self.lose.is_some()
    }

    pub(crate) fn lose_hold(&self, hold: &LoseHold<'_>) -> bool {
        self.lose.as_ref().is_some_and(|lose| lose(hold))
    }

    pub(crate) fn check_leaks(&self, place: &str) {
        if let Some(check) = &self.leak_check {
            check(place);
        }
    }

    pub(crate) fn clean(&self, place: &str) {
        if let Some(clean_up) = &self.clean_up {
            clean_up(place);
        }
    }
}

impl fmt::Debug for UnderTest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UnderTest").field("name", &self.name).finish_non_exhaustive()
    }
}
