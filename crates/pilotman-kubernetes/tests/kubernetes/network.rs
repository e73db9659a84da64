//! Tests a holder whose network fails.

use std::time::Duration;

use futures_util::future::try_join_all;
use pilotman_core::Locks;
use pilotman_testkit::proxy::Proxy;
use pilotman_testkit::servers::kubernetes::ADMIN_TOKEN;

use crate::common::*;

#[tokio::test]
async fn leader_survives_when_all_pooled_connections_fall_silent_in_real_time() {
    let Some(namespace) = Namespace::new() else { return };
    let proxy = Proxy::in_front_of(namespace.cluster.port()).unwrap();
    let kubeconfig = namespace.cluster.write_kubeconfig(proxy.port(), ADMIN_TOKEN).unwrap();
    let locks = Locks::new(namespace.options().kubeconfig(kubeconfig).into_backend().unwrap());
    try_join_all((0..16).map(|_| locks.check())).await.unwrap();
    let leadership = locks.election("leader").campaign("me").await.unwrap();
    assert!(proxy.open_connections() >= 4, "{}", proxy.open_connections());
    proxy.stall_existing();
    let lease = async |_| tokio::time::sleep(Duration::from_secs(15)).await;
    assert_eq!(leadership.run(lease).await, Some(()));
}
