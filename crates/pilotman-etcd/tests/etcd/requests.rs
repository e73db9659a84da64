//! Counts the requests that the backend's page lists, with etcd's own metrics.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};

use pilotman_core::{LockOptions, Locks, Primitive};
use pilotman_etcd::{Etcd, EtcdBackend};
use pilotman_testkit::proxy::Proxy;
use pilotman_testkit::servers::etcd::EtcdCluster;
use pilotman_testkit::wait;

use crate::common::*;

fn metric(cluster: &EtcdCluster, name: &str) -> u64 {
    let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, cluster.ports()[0])).unwrap();
    let mut metrics = String::new();
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
    stream.read_to_string(&mut metrics).unwrap();
    let line = metrics.lines().find(|line| line.starts_with(name)).unwrap_or_else(|| panic!("no {name}"));
    line.rsplit_once(' ').unwrap().1.parse().unwrap()
}

fn calls(cluster: &EtcdCluster, method: &str) -> u64 {
    metric(cluster, &format!("grpc_server_started_total{{grpc_method=\"{method}\""))
}

/// Returns the numbers of reads, writes and revisions so far, without the deletions of late releases.
fn totals(cluster: &EtcdCluster) -> [u64; 3] {
    let writes = ["LeaseGrant", "LeaseRevoke", "Txn", "Put"].map(|method| calls(cluster, method)).iter().sum();
    [calls(cluster, "Range"), writes, metric(cluster, "etcd_debugging_mvcc_current_revision")]
}

/// Returns what the totals have grown by since `before`.
fn since(cluster: &EtcdCluster, before: [u64; 3]) -> [u64; 3] {
    let now = totals(cluster);
    std::array::from_fn(|index| now[index] - before[index])
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_take_the_documented_requests_in_real_time() {
    let Some(cluster) = start(1, &[]) else { return };
    // A request that takes a third of the timeout is sent again.
    let options = LockOptions::default().operation_timeout(wait::LIMIT * 3);
    let backend = || EtcdBackend::new(Etcd::from_url(&cluster.url()).unwrap());
    let [first, second] = [(); 2].map(|()| Locks::builder(backend()).options(options.clone()).build());
    for locks in [&first, &second] {
        locks.check().await.unwrap();
    }
    let [first, second] = [&first, &second].map(|locks| locks.mutex("a").lease(LONG_LEASE));

    let before = totals(&cluster);
    take(&first).await.finish().await.unwrap();
    assert_eq!(since(&cluster, before), [1, 3, 2], "a free lock and its release");

    let holder = take(&first).await;
    let before = totals(&cluster);
    assert!(is_taken(&second).await);
    assert_eq!(since(&cluster, before), [0, 3, 0], "a refused attempt");

    let before = totals(&cluster);
    let waiter = spawn_waiter(&second);
    wait::until("the waiter has read the queue", || since(&cluster, before)[0] > 0).await;
    holder.finish().await.unwrap();
    granted(waiter).await.finish().await.unwrap();
    let (release, free_lock, wait) = ([1, 1, 1], [1, 3, 2], [1, 1, 1]);
    assert_eq!(since(&cluster, before), [0, 1, 2].map(|index| release[index] + free_lock[index] + wait[index]));
    // A release deletes its key only if its read takes 100 ms, which a stall of this machine can cause.
    assert!(calls(&cluster, "DeleteRange") <= 1, "most releases have deleted their key");
}

/// Without a new revision, there was no key that could have kept anybody out.
#[tokio::test(flavor = "multi_thread")]
async fn refused_attempts_write_no_key() {
    let Some(cluster) = start(1, &[]) else { return };
    let permit = Primitive::Permit(3.try_into().unwrap());
    for (name, held, tried, free) in [
        ("read", Primitive::Read, Primitive::Write, 0),
        ("write", Primitive::Write, Primitive::Read, 0),
        ("mutex", Primitive::Mutex, Primitive::Mutex, 0),
        ("permit", permit, permit, 2),
    ] {
        let holder = take(&open(&cluster).lock(name, held).lease(LONG_LEASE)).await;
        let rivals = [(); 6].map(|()| open(&cluster).lock(name, tried).lease(LONG_LEASE));
        let before = totals(&cluster);
        let answers = futures_util::future::try_join_all(rivals.iter().map(|rival| rival.try_acquire())).await.unwrap();
        let guards = Vec::from_iter(answers.into_iter().flatten());
        assert_eq!(guards.len() as u64, free, "{name}");
        assert_eq!(since(&cluster, before)[2], free, "{name}");
        holder.finish().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn values_under_the_name_of_a_mutex_are_not_downloaded() {
    let Some(cluster) = start(1, &[]) else { return };
    let value = "x".repeat(100_000);
    run(&cluster, &["put", "/app/users/42", &value]);
    let proxy = Proxy::in_front_of(cluster.ports()[0]).unwrap();
    let url = format!("etcd://127.0.0.1:{}/app", proxy.port());
    let holder = take(&open_url(&url).mutex("users")).await;
    let locks = open_url(&url);
    assert!(is_taken(&locks.mutex("users")).await);
    let waiter = spawn_waiter(&locks.mutex("users"));
    wait_for_keys(&cluster, "/app/users/", 3);
    let status = locks.inspect("users", Primitive::Mutex).await.unwrap();
    assert_eq!(status.holders[0].pid, Some(std::process::id()));
    holder.finish().await.unwrap();
    granted(waiter).await.finish().await.unwrap();
    assert!(proxy.reply_bytes() < value.len(), "{} bytes", proxy.reply_bytes());
}
