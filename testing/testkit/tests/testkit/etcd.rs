//! Tests that the faults of an etcd cluster take effect.

use pilotman_testkit::servers::etcd::{EtcdCluster, etcdctl};
use pilotman_testkit::servers::is_skipped;
use pilotman_testkit::wait::eventually;

#[test]
fn cut_off_leader_is_replaced_and_learns_nothing_until_it_rejoins() {
    if is_skipped("etcd") {
        return;
    }
    let mut cluster = EtcdCluster::start(3, &[]).unwrap();
    let old = cluster.leader().unwrap();
    let port = cluster.ports()[old];
    let knows_key = || {
        let output = etcdctl(&[port]).unwrap().args(["get", "key", "--consistency=s"]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        !output.stdout.is_empty()
    };

    cluster.cut_off(old);
    assert_ne!(cluster.leader().unwrap(), old);
    cluster.run(&["put", "key", "value"]).unwrap();
    assert!(!knows_key());
    cluster.rejoin(old);
    eventually("the member catches up", knows_key);
    cluster.restart(old).unwrap();
    assert!(knows_key());
}

#[test]
fn administrator_has_the_certificate_and_the_login() {
    if is_skipped("etcd") {
        return;
    }
    let mut cluster = EtcdCluster::start_tls(true).unwrap();
    cluster.require_login("app", "secret", "/app/").unwrap();
    assert_eq!(cluster.run(&["user", "list"]).unwrap(), "app\nroot");
    assert_eq!(cluster.leader().unwrap(), 0);
}
