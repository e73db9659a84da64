//! Starts clusters, opens locks, and looks at their keys as an operator would.

use std::time::{Duration, Instant};

use pilotman_core::{Error, ErrorKind, Guard, HoldState, Lock, Locks, Result};
use pilotman_etcd::{Etcd, EtcdBackend};
use pilotman_testkit::servers::etcd::EtcdCluster;
use pilotman_testkit::servers::is_skipped;
use pilotman_testkit::wait::{self, with_timeout};
use tokio::task::JoinHandle;

/// A lease whose end or renewal can't do the work that a test expects of something else.
pub(crate) const LONG_LEASE: Duration = Duration::from_secs(3600);
/// A lease for tests that wait for a renewal.
pub(crate) const SHORT_LEASE: Duration = Duration::from_secs(6);
/// The flag for a quota that [`fill_quota`] reaches soon.
pub(crate) const SMALL_QUOTA: &str = "--quota-backend-bytes=1000000";

/// Starts a cluster, or returns `None` if the test is skipped.
pub(crate) fn start(members: usize, flags: &[&str]) -> Option<EtcdCluster> {
    (!is_skipped("etcd")).then(|| EtcdCluster::start(members, flags).unwrap())
}

/// Opens the locks with the prefix `/app/`.
pub(crate) fn open(cluster: &EtcdCluster) -> Locks {
    open_url(&format!("{}/app", cluster.url()))
}

pub(crate) fn open_url(url: &str) -> Locks {
    open_with(Etcd::from_url(url).unwrap())
}

pub(crate) fn open_with(options: Etcd) -> Locks {
    pilotman_testkit::locks!(EtcdBackend::new(options))
}

#[track_caller]
pub(crate) fn run(cluster: &EtcdCluster, arguments: &[&str]) -> String {
    cluster.run(arguments).unwrap()
}

/// Returns the keys that start with `prefix`, the oldest first.
pub(crate) fn keys(cluster: &EtcdCluster, prefix: &str) -> Vec<String> {
    let output = run(cluster, &["get", "--prefix", prefix, "--keys-only", "--sort-by=CREATE"]);
    output.lines().filter(|line| !line.is_empty()).map(str::to_owned).collect()
}

/// Waits until `count` keys start with `prefix`, and returns them.
#[track_caller]
pub(crate) fn wait_for_keys(cluster: &EtcdCluster, prefix: &str, count: usize) -> Vec<String> {
    let start = Instant::now();
    loop {
        let keys = keys(cluster, prefix);
        if keys.len() == count {
            return keys;
        }
        assert!(start.elapsed() < wait::LIMIT, "expected {count} keys under {prefix:?}: {keys:?}");
        // Each look starts a process.
        std::thread::sleep(Duration::from_millis(100));
    }
}

pub(crate) fn leases(cluster: &EtcdCluster) -> Vec<String> {
    run(cluster, &["lease", "list"]).lines().skip(1).map(str::to_owned).collect()
}

/// Grants a lease that nobody renews, and returns its id.
pub(crate) fn grant_lease(cluster: &EtcdCluster, length: Duration) -> String {
    run(cluster, &["lease", "grant", &length.as_secs().to_string()]).split(' ').nth(1).unwrap().to_owned()
}

/// Returns the id of the lease of a mutex's key.
pub(crate) fn lease_of(key: &str) -> &str {
    key.rsplit_once('/').unwrap().1
}

/// Writes data until etcd raises its alarm.
pub(crate) fn fill_quota(cluster: &EtcdCluster) {
    let value = "x".repeat(100_000);
    let error = (0..200).find_map(|_| cluster.run(&["put", "ballast", &value]).err()).expect("the quota is reached");
    assert!(error.to_string().contains("database space exceeded"), "{error}");
    wait::eventually("the alarm is raised", || run(cluster, &["alarm", "list"]).contains("NOSPACE"));
}

/// Compacts the history up to the current revision.
pub(crate) fn compact(cluster: &EtcdCluster) {
    let reply = run(cluster, &["get", "any", "--write-out=fields"]);
    let revision = reply.lines().find_map(|line| line.strip_prefix("\"Revision\" : ")).unwrap();
    run(cluster, &["compact", "--physical", revision]);
}

/// Runs an empty job, with an interval so that it leaves a record.
pub(crate) async fn run_job(locks: &Locks, name: &str) -> Result<()> {
    assert!(!locks.mutex(name).job().at_least(LONG_LEASE).run(async |_| ()).await?.is_skipped());
    Ok(())
}

pub(crate) fn spawn_waiter(lock: &Lock) -> JoinHandle<Result<Guard>> {
    let lock = lock.clone();
    tokio::spawn(async move { lock.acquire().await })
}

pub(crate) async fn granted(waiter: JoinHandle<Result<Guard>>) -> Guard {
    with_timeout("the waiter gets the lock", waiter).await.unwrap().unwrap()
}

pub(crate) async fn take(lock: &Lock) -> Guard {
    lock.try_acquire().await.unwrap().unwrap_or_else(|| panic!("{} is taken", lock.name()))
}

pub(crate) async fn is_taken(lock: &Lock) -> bool {
    lock.try_acquire().await.unwrap().is_none()
}

/// Waits for `count` more renewals. Panics if the lock is lost first.
pub(crate) async fn renewals(guard: &Guard, count: u64) {
    let target = guard.renewals() + count;
    wait::until("the hold is renewed", || guard.renewals() >= target || guard.state() == HoldState::Lost).await;
    guard.ensure_held().unwrap();
}

/// Checks that an error has this kind, and advice with `word` in it.
#[track_caller]
pub(crate) fn assert_advises(error: &Error, kind: ErrorKind, word: &str) {
    assert_eq!(error.kind(), kind, "{error}");
    assert!(error.advice().is_some_and(|advice| advice.contains(word)), "no advice with {word:?}: {error}");
}

/// Returns the error of an attempt on the mutex `refused`.
pub(crate) async fn refusal(locks: &Locks) -> Error {
    locks.mutex("refused").try_acquire().await.unwrap_err()
}
