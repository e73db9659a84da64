//! Counts the requests that the backend's page lists, with etcd's own metrics.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};

use pilotman_core::{LockOptions, Locks};
use pilotman_etcd::{Etcd, EtcdBackend};
use pilotman_testkit::servers::etcd::EtcdCluster;
use pilotman_testkit::wait;

use crate::common::*;

/// Returns the numbers of reads, writes and revisions so far.
fn totals(cluster: &EtcdCluster) -> [u64; 3] {
    let (mut stream, mut metrics) =
        (TcpStream::connect((Ipv4Addr::LOCALHOST, cluster.ports()[0])).unwrap(), String::new());
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
    stream.read_to_string(&mut metrics).unwrap();
    let value = |name: &str| -> u64 {
        let line = metrics.lines().find(|line| line.starts_with(name)).unwrap_or_else(|| panic!("no {name}"));
        line.rsplit_once(' ').unwrap().1.parse().unwrap()
    };
    let calls = |method: &str| value(&format!("grpc_server_started_total{{grpc_method=\"{method}\""));
    let writes = ["LeaseGrant", "LeaseRevoke", "Txn", "Put", "DeleteRange"].map(calls).iter().sum();
    [calls("Range"), writes, value("etcd_debugging_mvcc_current_revision")]
}

/// Returns what the totals have grown by since `before`.
fn since(cluster: &EtcdCluster, before: [u64; 3]) -> [u64; 3] {
    let now = totals(cluster);
    std::array::from_fn(|index| now[index] - before[index])
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_take_the_documented_requests() {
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
    assert_eq!(since(&cluster, before), [0, 3, 2], "a refused attempt");

    let before = totals(&cluster);
    let waiter = spawn_waiter(&second);
    wait::until("the waiter has read the queue", || since(&cluster, before)[0] > 0).await;
    holder.finish().await.unwrap();
    granted(waiter).await.finish().await.unwrap();
    let (release, free_lock, wait) = ([1, 1, 1], [1, 3, 2], [1, 1, 1]);
    assert_eq!(since(&cluster, before), [0, 1, 2].map(|index| release[index] + free_lock[index] + wait[index]));
}
