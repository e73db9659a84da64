//! The public items that 0.1.4 added, each held to its signature in that release.

use std::fmt::{Debug, Display};
use std::ops::Deref;
use std::str::FromStr;
use std::time::{Duration, SystemTime};

use compat_support::{future, implements, typed};
use pilotman::address::UrlFormat;
use pilotman::azure::AzureBlob;
use pilotman::backend::{Backend, RecordStore};
use pilotman::blocking::{self, CancelToken};
use pilotman::etcd::{self, Etcd, EtcdBackend};
use pilotman::mssql::{MsSql, MsSqlBackend};
use pilotman::oracle::{Oracle, OracleBackend};
use pilotman::{Builder, Error, Fence, Held, Result};

pub use pilotman::election::{Candidate, Election, Leader, LeaderStatus, Leadership, Observer, Term};
pub use pilotman::job::{
    Job, JobOutcome, JobReturn, JobRun, JobStart, JobState, JobStatus, LastRun, Schedule, ScheduledRun,
};
pub use pilotman::{NodeVote, Target, Verdict, Vote, Votes, pilotman_core};

implements!(pilotman::Schedule: Clone + Debug + Display + Eq + FromStr<Err = Error>);
implements!(pilotman::ScheduledRun: Clone + Debug + Deref<Target = Held>);
implements!(Etcd: Clone + Debug);
implements!(EtcdBackend: Backend + RecordStore);
implements!(MsSqlBackend: RecordStore);
implements!(OracleBackend: RecordStore);

pub fn schedule() {
    let _: fn(&pilotman_core::Schedule, SystemTime) -> Option<SystemTime> = Schedule::next_after;
    let _: fn(&Schedule, SystemTime) -> Option<SystemTime> = Schedule::latest_at;
    let _: fn(Job, Schedule) -> Job = Job::schedule;
    let _: fn(Job, Duration) -> Job = Job::start_within;
    let _: fn(blocking::Job, Schedule) -> blocking::Job = blocking::Job::schedule;
    let _: fn(blocking::Job, Duration) -> blocking::Job = blocking::Job::start_within;
}

pub fn scheduled_run(this: &pilotman_core::ScheduledRun) {
    let _: fn(&ScheduledRun) -> SystemTime = ScheduledRun::due;
    let _: fn(&ScheduledRun) -> String = ScheduledRun::tick;
    let _: fn(&ScheduledRun) -> Fence = ScheduledRun::fence;
    future::<()>(ScheduledRun::stopping(this));
}

pub fn async_loop<F, Fut>(
    job: &Job,
    shutdown: impl Future<Output = ()> + Send + 'static,
    work: F,
    report: impl FnMut(SystemTime, Result<JobOutcome<<Fut::Output as JobReturn>::Value>>) + Send,
) where
    F: FnMut(ScheduledRun) -> Fut + Send,
    Fut: Future + Send,
    Fut::Output: JobReturn<Value: Send> + Send,
{
    future::<Result<()>>(job.run_on_schedule::<F, Fut>(shutdown, work, report));
}

pub fn blocking_loop<R: JobReturn>(
    job: &blocking::Job,
    work: impl FnMut(ScheduledRun, CancelToken) -> R,
    report: impl FnMut(SystemTime, Result<JobOutcome<R::Value>>),
) -> Result<()> {
    job.run_on_schedule::<R>(work, report)
}

pub fn etcd<T: Into<String>>(
    hosts: impl IntoIterator<Item = impl AsRef<str>>,
    text: fn() -> T,
    password: impl Into<String>,
) -> Result<Etcd> {
    let _: UrlFormat = etcd::URL_FORMAT;
    let _: fn(&str) -> Result<Etcd> = Etcd::from_url;
    let _: fn(Etcd, Duration) -> Etcd = Etcd::connect_timeout;
    let _: fn(Etcd) -> EtcdBackend = EtcdBackend::new;
    let _: fn(Builder, Etcd) -> Builder = Builder::use_etcd;
    Ok(Etcd::hosts(hosts)?.prefix(text()).login(text(), password).tls().server_name(text()))
}

pub fn etcd_secrets(
    this: Etcd,
    user: impl Into<String>,
    password: impl Fn() -> Result<String> + Send + Sync + 'static,
    authorities: impl Fn() -> Result<Vec<u8>> + Send + Sync + 'static,
    certificate: impl Fn() -> Result<(Vec<u8>, Vec<u8>)> + Send + Sync + 'static,
) -> Etcd {
    this.login_with(user, password).ca_from(authorities).client_certificate_from(certificate)
}

pub fn azure() {
    let _: fn(AzureBlob, bool) -> AzureBlob = AzureBlob::etag_locking;
}

pub fn record_tables(mssql: MsSql, mssql_table: impl Into<String>, oracle: Oracle, oracle_table: impl AsRef<str>) {
    typed::<Result<MsSql>>(mssql.record_table(mssql_table));
    typed::<Result<Oracle>>(oracle.record_table(oracle_table));
}
