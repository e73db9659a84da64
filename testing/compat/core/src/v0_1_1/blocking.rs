//! What 0.1.1 added to `pilotman_core::blocking`.

use std::fmt::Debug;
use std::ops::{ControlFlow, Deref};
use std::time::Duration;

use compat_support::{implements, typed};
use pilotman_core::backend::Holder;
use pilotman_core::blocking::{
    CancelToken, Election, Fenced, FencedGuard, Guard, Job, JobRun, JobStart, Leadership, Lock, Locks, MultiGuard,
    Mutex, Observer, RwLock, Semaphore, Term, UpgradeableGuard,
};
use pilotman_core::{Held, JobOutcome, JobReturn, LastRun, Leader, Primitive, Release, Result};

pub fn election() {
    implements!(Election: Clone + Debug);
    let _: fn(&Election) -> Result<Option<Leader>> = Election::leader;
    let _: fn(Election, Duration) -> Election = Election::lease;
    let _: fn(&Election) -> &str = Election::name;
    let _: fn(&Election) -> Observer = Election::observe;
    let _: fn(Election, Duration) -> Election = Election::pause;
    let _: fn(&Election, &CancelToken) -> Election = Election::with_cancel;
}

pub fn election_campaign(this: &Election, value: impl Into<String> + Send) {
    typed::<Result<Leadership>>(Election::campaign(this, value));
}

pub fn election_health(this: Election, check: impl Fn() -> bool + Send + Sync + 'static) {
    typed::<Election>(Election::health(this, check));
}

pub fn election_lead(this: &Election, guard: &FencedGuard, value: impl Into<String> + Send) {
    typed::<Result<Term>>(Election::lead(this, guard, value));
}

pub fn election_run<T>(this: &Election, value: impl Into<String> + Send, work: impl FnMut(Term) -> ControlFlow<T>) {
    typed::<Result<T>>(Election::run::<T>(this, value, work));
}

pub fn election_try_campaign_for(this: &Election, value: impl Into<String> + Send, limit: Duration) {
    typed::<Result<Option<Leadership>>>(Election::try_campaign_for(this, value, limit));
}

pub fn fenced_guard() {
    let _: fn(FencedGuard) -> Result<()> = FencedGuard::finish;
}

pub fn fenced_lock_alias(value: pilotman_core::blocking::FencedLock) -> Fenced {
    value
}

pub fn guard() {
    let _: fn(Guard) -> Result<()> = Guard::finish;
}

pub fn job() {
    implements!(Job: Clone + Debug);
    let _: fn(Job, Duration) -> Job = Job::at_least;
    let _: fn(Job, Duration) -> Job = Job::at_most;
    let _: fn(Job, u32) -> Job = Job::owner_pid;
    let _: fn(Job) -> Job = Job::retry_failed;
    let _: fn(Job) -> Job = Job::skip_if_held;
    let _: fn(&Job, &FencedGuard) -> Result<JobStart> = Job::start;
}

pub fn job_run<F, R>(this: &Job, work: F)
where
    F: FnOnce(Held, CancelToken) -> R,
    R: JobReturn,
{
    typed::<Result<JobOutcome<R::Value>>>(Job::run::<F, R>(this, work));
}

pub fn job_run_type() {
    implements!(JobRun: Clone + Debug);
    let _: fn(JobRun, bool) -> Result<()> = JobRun::finish;
    let _: fn(JobRun) -> Result<()> = JobRun::withdraw;
}

pub fn job_start() {
    implements!(JobStart: Debug);
    let _ = |value: JobStart| match value {
        JobStart::Started(value) => typed::<JobRun>(value),
        JobStart::Recent(value) => typed::<LastRun>(value),
    };
}

pub fn leadership() {
    implements!(Leadership: Debug + Deref<Target = pilotman_core::Leadership>);
    let _: fn(Leadership) -> Result<Release> = Leadership::resign;
    let _: fn(&Leadership) -> Term = Leadership::term;
}

pub fn leadership_proclaim(this: &Leadership, value: impl Into<String> + Send) {
    typed::<Result<()>>(Leadership::proclaim(this, value));
}

pub fn lock() {
    let _: fn(Lock, Duration) -> Lock = Lock::max_poll_interval;
    let _: fn(Lock) -> Lock = Lock::retry_unreachable;
    let _: fn(Lock) -> Lock = Lock::without_token;
}

pub fn locks() {
    let _: fn(&Locks, &str, Primitive, &[Holder]) -> Result<Vec<Holder>> = Locks::force_release_of;
    let _: fn(&Locks) -> Locks = Locks::with_physical_names;
}

pub fn locks_election(this: &Locks, name: impl AsRef<str>) {
    typed::<Election>(Locks::election(this, name));
}

pub fn multi_guard() {
    let _: fn(MultiGuard) -> Result<()> = MultiGuard::finish;
}

pub fn mutex() {
    let _: fn(&Mutex) -> Job = Mutex::job;
    let _: fn(Mutex, Duration) -> Mutex = Mutex::max_poll_interval;
    let _: fn(Mutex) -> Mutex = Mutex::retry_unreachable;
    let _: fn(Mutex) -> Mutex = Mutex::without_token;
}

pub fn observer() {
    implements!(Observer: Debug);
    let _: fn(&mut Observer) -> Result<Option<Leader>> = Observer::next;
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
    implements!(Term: Clone + Debug + Deref<Target = pilotman_core::Term>);
    let _: fn(&Term, Duration) -> bool = Term::stopping_within;
    let _: fn(&Term) = Term::withdraw;
}

pub fn term_proclaim(this: &Term, value: impl Into<String> + Send) {
    typed::<Result<()>>(Term::proclaim(this, value));
}

pub fn upgradeable_guard() {
    let _: fn(UpgradeableGuard) -> Result<()> = UpgradeableGuard::finish;
}
