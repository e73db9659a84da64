//! What 0.1.1 added to the rest of `pilotman-core`.

use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::ops::{ControlFlow, Deref};
use std::str::FromStr;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use compat_support::{future, implements, typed};
use pilotman_core::backend::{Holder, RecordStore};
use pilotman_core::clock::{Alarm, Clock, Time};
use pilotman_core::memory::MemoryBackend;
use pilotman_core::random::Random;
use pilotman_core::testing::TestLocks;
use pilotman_core::{
    Capabilities, Election, Error, ErrorKind, Fence, FenceGate, Fenced, FencedGuard, Fencing, Guard, Held, Job,
    JobOutcome, JobReturn, JobRun, JobStart, Labels, LastRun, Leader, Leadership, Lock, LockOptions, Locks,
    LocksBuilder, MultiGuard, Mutex, Name, Observer, Primitive, Release, Result, RwLock, Semaphore, Term,
    UpgradeableGuard,
};

pub fn capabilities() {
    let _: fn(&Capabilities) -> &bool = |value| &value.force_release_ends_session;
    let _: fn(&Capabilities) -> &bool = |value| &value.records;
    let _: fn(&Capabilities) -> &bool = |value| &value.physical_names;
    let _: fn(&Capabilities) -> &bool = |value| &value.may_ignore_case;
}

pub fn election() {
    implements!(Election: Clone + Debug);
    let _: fn(&str) -> Result<()> = Election::check_value;
    let _ = |this: &Election| future::<Result<Option<Leader>>>(Election::leader(this));
    let _: fn(Election, Duration) -> Election = Election::lease;
    let _: fn(&Election) -> &str = Election::name;
    let _: fn(&Election) -> Observer = Election::observe;
    let _: fn(Election, Duration) -> Election = Election::pause;
}

pub fn election_campaign(this: &Election, value: impl Into<String> + Send) {
    future::<Result<Leadership>>(Election::campaign(this, value));
}

pub fn election_health(this: Election, check: impl Fn() -> bool + Send + Sync + 'static) {
    typed::<Election>(Election::health(this, check));
}

pub fn election_lead(this: &Election, guard: &FencedGuard, value: impl Into<String> + Send) {
    future::<Result<Term>>(Election::lead(this, guard, value));
}

pub fn election_run<T, F, Fut>(this: &Election, value: impl Into<String> + Send, work: F)
where
    F: FnMut(Term) -> Fut + Send,
    Fut: Future<Output = ControlFlow<T>> + Send,
    T: Send,
{
    future::<Result<T>>(Election::run::<T, F, Fut>(this, value, work));
}

pub fn election_try_campaign_for(this: &Election, value: impl Into<String> + Send, limit: Duration) {
    future::<Result<Option<Leadership>>>(Election::try_campaign_for(this, value, limit));
}

pub fn error() {
    let _: fn(Error) -> Error = Error::may_have_taken_effect;
}

pub fn error_kind() {
    let _ = |value: ErrorKind| match value {
        ErrorKind::Stale => {}
        _ => {}
    };
}

pub fn fence() {
    implements!(Fence: Clone + Debug + Display + Eq + FromStr + Hash + PartialEq);
    let _: fn(&Fence, u32, u64) -> Result<()> = Fence::ensure_current;
    let _: fn(&Fence) -> u32 = Fence::epoch;
    let _: fn(&Fence) -> &str = Fence::lock;
    let _: fn(&Fence) -> &str = Fence::source;
    let _: fn(&Fence) -> u64 = Fence::token;
    let _: fn(Fence, u32) -> Fence = Fence::with_epoch;
}

pub fn fence_new(lock: impl Into<Arc<str>>, source: impl Into<Arc<str>>, token: u64) {
    typed::<Result<Fence>>(Fence::new(lock, source, token));
}

pub fn fence_gate() {
    implements!(FenceGate: Debug + Default + FromIterator<Fence>);
    let _: fn(&FenceGate, &Fence) -> Result<()> = FenceGate::admit;
    let _: fn(&FenceGate) -> Vec<Fence> = FenceGate::fences;
    let _: fn(&FenceGate, &str) = FenceGate::forget;
    let _: fn() -> FenceGate = FenceGate::new;
}

pub fn fenced_guard() {
    let _: fn(&FencedGuard) -> Fence = FencedGuard::fence;
    let _ = |this: FencedGuard| future::<Result<()>>(FencedGuard::finish(this));
}

pub fn fenced_lock_alias(value: pilotman_core::FencedLock) -> Fenced {
    value
}

pub fn fencing() {
    const _: Fencing = Fencing::Always;
}

pub fn guard() {
    let _: fn(&Guard) -> Option<Fence> = Guard::fence;
    let _ = |this: Guard| future::<Result<()>>(Guard::finish(this));
}

pub fn held() {
    let _: fn(&Held) -> Option<Fence> = Held::fence;
}

pub fn hold_handle_alias(value: pilotman_core::HoldHandle) -> Held {
    value
}

pub fn job() {
    implements!(Job: Clone + Debug);
    let _: fn(Job, Duration) -> Job = Job::at_least;
    let _: fn(Job, Duration) -> Job = Job::at_most;
    let _: fn(Job, u32) -> Job = Job::owner_pid;
    let _: fn(Job) -> Job = Job::retry_failed;
    let _: fn(Job) -> Job = Job::skip_if_held;
    let _ = |this: &Job, guard: &FencedGuard| future::<Result<JobStart>>(Job::start(this, guard));
}

pub fn job_run<F, Fut>(this: &Job, work: F)
where
    F: FnOnce(Held) -> Fut + Send,
    Fut: Future + Send,
    Fut::Output: JobReturn<Value: Send> + Send,
{
    future::<Result<JobOutcome<<Fut::Output as JobReturn>::Value>>>(Job::run::<F, Fut>(this, work));
}

pub fn job_outcome() {
    implements!(JobOutcome<u8>: Debug + Display);
}

pub fn job_outcome_parts<T>() {
    let _ = |value: JobOutcome<T>| match value {
        JobOutcome::Ran(value) => typed::<T>(value),
        JobOutcome::SkippedHeld(value) => typed::<Option<Holder>>(value),
        JobOutcome::SkippedRecent(value) => typed::<LastRun>(value),
        JobOutcome::Overran(value) => typed::<Option<T>>(value),
        JobOutcome::Failed(value) => typed::<Box<dyn std::error::Error + Send + Sync>>(value),
        _ => {}
    };
}

pub fn job_outcome_is_skipped<T>(this: &JobOutcome<T>) {
    typed::<bool>(<JobOutcome<T>>::is_skipped(this));
}

#[derive(Clone, Debug)]
pub struct ForwardJobReturn<Inner>(pub Inner);

impl<Inner: JobReturn> JobReturn for ForwardJobReturn<Inner> {
    type Value = Inner::Value;

    fn into_result(self) -> Result<Self::Value, Box<dyn std::error::Error + Send + Sync>> {
        <Inner as JobReturn>::into_result(self.0)
    }
}

pub fn job_run_type() {
    implements!(JobRun: Clone + Debug);
    let _ = |this: JobRun, succeeded: bool| future::<Result<()>>(JobRun::finish(this, succeeded));
    let _ = |this: JobRun| future::<Result<()>>(JobRun::withdraw(this));
}

pub fn job_start() {
    implements!(JobStart: Debug);
    let _ = |value: JobStart| match value {
        JobStart::Started(value) => typed::<JobRun>(value),
        JobStart::Recent(value) => typed::<LastRun>(value),
    };
}

pub fn labels() {
    implements!(Labels: Clone + Debug + Default + Eq + PartialEq);
    const _: usize = Labels::MAX_LENGTH;
    let _: fn(&Labels) -> &str = Labels::as_str;
    let _: fn() -> Labels = Labels::new;
}

pub const fn labels_new() -> Labels {
    Labels::new()
}

pub fn labels_of<K: AsRef<str>, V: AsRef<str>>(pairs: impl IntoIterator<Item = (K, V)>) {
    typed::<Result<Labels>>(Labels::of::<K, V>(pairs));
}

pub fn last_run() {
    implements!(LastRun: Clone + Debug + Display + Eq + PartialEq);
    let _: fn(&LastRun) -> &String = |value| &value.owner;
    let _: fn(&LastRun) -> &Duration = |value| &value.ago;
    let _: fn(&LastRun) -> &Option<bool> = |value| &value.succeeded;
}

pub fn leader() {
    implements!(Leader: Clone + Debug);
    let _: fn(&Leader) -> Duration = Leader::age;
    let _: fn(&Leader) -> u64 = Leader::token;
    let _: fn(&Leader) -> &str = Leader::value;
}

pub fn leadership() {
    implements!(Leadership: Debug + Deref<Target = Term>);
    let _ = |this: Leadership| future::<Result<Release>>(Leadership::resign(this));
    let _: fn(&Leadership) -> Term = Leadership::term;
}

pub fn lock() {
    let _: fn(Lock, Duration) -> Lock = Lock::max_poll_interval;
    let _: fn(Lock) -> Lock = Lock::retry_unreachable;
    let _: fn(Lock) -> Lock = Lock::without_token;
}

pub fn lock_options() {
    let _: fn(&LockOptions) -> &bool = |value| &value.without_token;
    let _: fn(&LockOptions) -> &bool = |value| &value.retry_unreachable;
    let _: fn(&LockOptions) -> bool = LockOptions::declines_token;
}

pub fn locks() {
    let _ = |this: &Locks, name: &str, primitive: Primitive, holders: &[Holder]| {
        future::<Result<Vec<Holder>>>(Locks::force_release_of(this, name, primitive, holders))
    };
    let _: fn(&Locks) -> Locks = Locks::with_physical_names;
}

pub fn locks_election(this: &Locks, name: impl AsRef<str>) {
    typed::<Election>(Locks::election(this, name));
}

pub fn locks_builder() {
    let _: fn(LocksBuilder, Labels) -> LocksBuilder = LocksBuilder::labels;
}

pub fn multi_guard() {
    let _ = |this: MultiGuard| future::<Result<()>>(MultiGuard::finish(this));
}

pub fn mutex() {
    let _: fn(&Mutex) -> Job = Mutex::job;
    let _: fn(Mutex, Duration) -> Mutex = Mutex::max_poll_interval;
    let _: fn(Mutex) -> Mutex = Mutex::retry_unreachable;
    let _: fn(Mutex) -> Mutex = Mutex::without_token;
}

pub fn name() {
    let _: fn(&Name) -> bool = Name::is_physical;
}

pub fn name_physical(name: impl Into<Arc<str>>) {
    typed::<Result<Name>>(Name::physical(name));
}

pub fn observer() {
    implements!(Observer: Debug);
    let _ = |this: &mut Observer| future::<Result<Option<Leader>>>(Observer::next(this));
}

pub fn release_outcome_alias(value: pilotman_core::ReleaseOutcome) -> Release {
    value
}

pub fn rw_lock() {
    let _: fn(RwLock, Duration) -> RwLock = RwLock::max_poll_interval;
    let _: fn(RwLock) -> RwLock = RwLock::retry_unreachable;
    let _: fn(RwLock) -> RwLock = RwLock::without_token;
}

pub fn semaphore() {
    let _: fn(Semaphore, Duration) -> Semaphore = Semaphore::max_poll_interval;
    let _: fn(Semaphore) -> Semaphore = Semaphore::retry_unreachable;
    let _: fn(Semaphore) -> Semaphore = Semaphore::without_token;
}

pub fn term() {
    implements!(Term: Clone + Debug + Deref<Target = Held>);
    let _: fn(&Term) -> Fence = Term::fence;
    let _: fn(&Term) -> u64 = Term::token;
    let _: fn(&Term) -> String = Term::value;
    let _ = |this: &Term| future::<()>(Term::withdraw(this));
}

pub fn term_proclaim(this: &Term, value: impl Into<String> + Send) {
    future::<Result<()>>(Term::proclaim(this, value));
}

pub fn upgradeable_guard() {
    let _ = |this: UpgradeableGuard| future::<Result<()>>(UpgradeableGuard::finish(this));
}

#[derive(Clone, Debug)]
pub struct ForwardClock<Inner>(pub Inner);

impl<Inner: Clock> Clock for ForwardClock<Inner> {
    fn arm(&self, at: Time, waker: Waker) -> Alarm {
        <Inner as Clock>::arm(&self.0, at, waker)
    }

    fn check(&self) -> Result<()> {
        <Inner as Clock>::check(&self.0)
    }

    fn disarm(&self, alarm: Alarm) {
        <Inner as Clock>::disarm(&self.0, alarm)
    }

    fn now(&self) -> Time {
        <Inner as Clock>::now(&self.0)
    }
}

pub fn memory_backend() {
    implements!(MemoryBackend: RecordStore);
}

#[derive(Clone, Debug)]
pub struct ForwardRandom<Inner>(pub Inner);

impl<Inner: Random> Random for ForwardRandom<Inner> {
    fn check(&self) -> Result<()> {
        <Inner as Random>::check(&self.0)
    }

    fn next(&self) -> u64 {
        <Inner as Random>::next(&self.0)
    }
}

pub fn test_locks() {
    implements!(TestLocks: Debug + Default);
    let _: fn(&TestLocks, Duration) = TestLocks::advance;
    let _: fn(&TestLocks, &str, Error) = TestLocks::fail;
    let _: fn(&TestLocks, &str) -> Guard = TestLocks::hold;
    let _: fn(&TestLocks) -> Locks = TestLocks::locks;
    let _: fn(&TestLocks, &str) = TestLocks::lose;
    let _: fn() -> TestLocks = TestLocks::new;
    let _: fn(&TestLocks, &str) = TestLocks::restore;
}
