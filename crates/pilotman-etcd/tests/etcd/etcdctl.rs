//! Tests the backend next to `etcdctl lock`, which uses Go's `concurrency.Mutex`, and next to other programs' data.

use std::fs;
use std::num::NonZeroU32;
use std::time::Duration;

use pilotman_core::{ErrorKind, Primitive};
use pilotman_testkit::servers::etcd::EtcdCluster;
use pilotman_testkit::{Process, wait};
use tempfile::NamedTempFile;

use crate::common::*;

/// An `etcdctl lock` that holds its lock until it is told to release it.
struct GoMutex {
    process: Process,
    output: NamedTempFile,
    name: String,
}

impl GoMutex {
    fn queue(cluster: &EtcdCluster, name: &str) -> Self {
        let (mut command, output) = (cluster.etcdctl().unwrap(), NamedTempFile::new().unwrap());
        command.args(["lock", "--ttl=600", name]);
        Self { process: Process::spawn("etcdctl", command, output.path()).unwrap(), output, name: name.to_owned() }
    }

    fn acquire(cluster: &EtcdCluster, name: &str) -> Self {
        let mutex = Self::queue(cluster, name);
        mutex.wait();
        mutex
    }

    /// It prints its key when it holds the lock.
    fn holds(&self) -> bool {
        fs::read_to_string(self.output.path()).unwrap().starts_with(&self.name)
    }

    fn wait(&self) {
        wait::eventually("etcdctl holds the lock", || self.holds());
    }

    fn release(mut self) {
        assert!(self.process.terminate().unwrap().success());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn mutex_and_etcdctl_exclude_each_other_in_order_of_arrival() {
    let Some(cluster) = start(1, &[]) else { return };
    let first = take(&open(&cluster).mutex("a")).await;
    let second = GoMutex::queue(&cluster, "/app/a");
    wait_for_keys(&cluster, "/app/a/", 2);
    let third = spawn_waiter(&open(&cluster).mutex("a"));
    wait_for_keys(&cluster, "/app/a/", 3);
    let fourth = GoMutex::queue(&cluster, "/app/a");
    wait_for_keys(&cluster, "/app/a/", 4);
    assert!(!second.holds());

    first.finish().await.unwrap();
    second.wait();
    assert!(is_taken(&open(&cluster).mutex("a")).await);
    assert!(!third.is_finished());

    second.release();
    let third = granted(third).await;
    // Taking the lock rewrites the key, which must keep its place.
    wait_for_keys(&cluster, "/app/a/", 2);
    assert!(!fourth.holds());
    third.finish().await.unwrap();
    fourth.wait();
}

#[tokio::test(flavor = "multi_thread")]
async fn mutex_does_not_wait_for_a_longer_name() {
    let Some(cluster) = start(1, &[]) else { return };
    let (locks, others) = (open(&cluster), open(&cluster));
    // `b` and `cafe` look like the ids of leases.
    let _go = GoMutex::acquire(&cluster, "/app/a/b");
    let _ours = take(&others.mutex("a/cafe")).await;
    assert!(is_taken(&locks.mutex("a/b")).await);

    let first = take(&locks.mutex("a")).await;
    let waiter = spawn_waiter(&others.mutex("a"));
    wait_for_keys(&cluster, "/app/a/", 4);
    let status = locks.inspect("a", Primitive::Mutex).await.unwrap();
    assert_eq!((status.holders.len(), status.waiters), (1, Some(1)), "{status:?}");
    first.finish().await.unwrap();
    let _second = granted(waiter).await;

    assert_eq!(locks.force_release("a", Primitive::Mutex).await.unwrap().len(), 1);
    assert_eq!(keys(&cluster, "/app/a/").len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn other_kinds_of_lock_and_records_do_not_block_etcdctl() {
    let Some(cluster) = start(1, &[]) else { return };
    let locks = open(&cluster);
    let mut guards = Vec::new();
    for name in ["a", "a/b"] {
        run_job(&locks, name).await.unwrap();
        locks.election(name).campaign("value").await.unwrap().resign().await.unwrap();
        guards.push(take(&locks.semaphore(name, 2)).await);
        guards.push(take(locks.rw_lock(name).reader()).await);
    }
    guards.push(take(locks.rw_lock("a/c").writer()).await);
    assert!(locks.mutex("a/b").job().last_run().await.unwrap().is_some());

    // A further slash would put a key under the prefix of some mutex.
    let all = keys(&cluster, "/app/");
    assert!(all.len() > guards.len() && all.iter().all(|key| !key["/app/".len()..].contains('/')), "{all:?}");
    GoMutex::acquire(&cluster, "/app/a").release();
}

#[tokio::test(flavor = "multi_thread")]
async fn etcdctl_is_shown_as_a_holder_and_a_force_release_leaves_its_lease() {
    let Some(cluster) = start(1, &[]) else { return };
    let locks = open(&cluster);
    let _go = GoMutex::acquire(&cluster, "/app/a");
    let key = keys(&cluster, "/app/a/").remove(0);
    // A Go program uses one session for many things.
    run(&cluster, &["put", "services/web", "address", "--lease", lease_of(&key)]);
    let waiter = spawn_waiter(&open(&cluster).mutex("a"));
    wait_for_keys(&cluster, "/app/a/", 2);

    let status = locks.inspect("a", Primitive::Mutex).await.unwrap();
    assert_eq!((status.holders.len(), status.waiters), (1, Some(1)), "{status:?}");
    assert!(status.holders[0].owner.contains(lease_of(&key)), "{status:?}");
    let listed = locks.list().await.unwrap();
    assert_eq!(Vec::from_iter(listed.iter().map(|lock| (lock.name.as_deref(), lock.holders.len()))), [(Some("a"), 1)]);

    let former = locks.force_release("a", Primitive::Mutex).await.unwrap();
    assert_eq!(Vec::from_iter(former.iter().map(|holder| &holder.owner)), [&status.holders[0].owner]);
    granted(waiter).await.finish().await.unwrap();
    assert_eq!(keys(&cluster, ""), ["services/web"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn data_is_never_shown_or_deleted_and_blocks_nothing() {
    let Some(cluster) = start(1, &[]) else { return };
    let locks = open(&cluster);
    let lease = grant_lease(&cluster, LONG_LEASE);
    for key in ["users/42", "users/0", "users:rw:write:42", "pilotman:job:report", "pilotman:election:report"] {
        run(&cluster, &["put", &format!("/app/{key}"), "somebody's data"]);
    }
    for key in ["/app/users/43", "/app/users:permit:43"] {
        run(&cluster, &["put", key, "", "--lease", &lease]);
    }
    let dump = || run(&cluster, &["get", "--prefix", ""]);
    let before = dump();

    assert_eq!(locks.list().await.unwrap(), []);
    assert!(locks.jobs().await.unwrap().is_empty());
    for primitive in [Primitive::Mutex, Primitive::Read, Primitive::Write, Primitive::Permit(NonZeroU32::MIN)] {
        assert_eq!(locks.inspect("users", primitive).await.unwrap().holders, []);
        assert_eq!(locks.force_release("users", primitive).await.unwrap(), []);
        take(&locks.lock("users", primitive)).await.finish().await.unwrap();
    }
    assert_eq!(locks.prune(Duration::ZERO).await.unwrap(), []);
    assert_advises(&run_job(&locks, "report").await.unwrap_err(), ErrorKind::Misconfigured, "another name");
    let campaign = locks.election("report").try_campaign_for("value", Duration::ZERO).await;
    assert_advises(&campaign.unwrap_err(), ErrorKind::Misconfigured, "another name");
    locks.close().await;
    assert_eq!(dump(), before);
}

/// Such a key has the form of a mutex's, and would block Go's mutex too.
#[tokio::test(flavor = "multi_thread")]
async fn registration_of_a_service_is_neither_listed_nor_released_by_force() {
    let Some(cluster) = start(1, &[]) else { return };
    let (locks, lease) = (open(&cluster), grant_lease(&cluster, LONG_LEASE));
    let key = format!("/app/web/{}", lease.trim_start_matches('0'));
    run(&cluster, &["put", &key, "address", "--lease", &lease]);

    assert!(is_taken(&locks.mutex("web")).await);
    assert_eq!(locks.list().await.unwrap(), []);
    let error = locks.force_release("web", Primitive::Mutex).await.unwrap_err();
    assert_advises(&error, ErrorKind::Misconfigured, "another name");
    assert_eq!(keys(&cluster, ""), [key]);
}
