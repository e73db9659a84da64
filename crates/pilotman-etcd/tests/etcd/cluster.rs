//! Tests three members, of which one fails. The tests in real time have the default lease and timeout.

use std::time::Duration;

use pilotman_core::{ErrorKind, HoldState, Locks, LossReason};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::servers::etcd::EtcdCluster;

use crate::common::*;

/// Opens locks that know all members, and start with `first`.
fn open_from(cluster: &EtcdCluster, first: usize) -> Locks {
    open_url(&format!("{}/app", cluster.url_of(&[first, (first + 1) % 3, (first + 2) % 3])))
}

fn follower(cluster: &EtcdCluster) -> usize {
    (cluster.leader().unwrap() + 1) % 3
}

#[tokio::test(flavor = "multi_thread")]
async fn first_endpoint_may_be_down() {
    let Some(mut cluster) = start(3, &[]) else { return };
    let first = follower(&cluster);
    cluster.kill(first).unwrap();
    take(&open_from(&cluster, first).mutex("a")).await.finish().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: a cluster, and a third of the timeout"]
async fn first_endpoint_may_be_frozen_in_real_time() {
    keep_defaults();
    let Some(mut cluster) = start(3, &[]) else { return };
    let first = follower(&cluster);
    cluster.freeze(first).unwrap();
    take(&open_from(&cluster, first).mutex("a")).await.finish().await.unwrap();
}

/// Runs a holder, a waiter and a single attempt on the leader and on a follower, while `fail` stops the leader.
async fn locks_outlive_the_leader(fail: fn(&mut EtcdCluster, usize), recover: fn(&mut EtcdCluster, usize)) {
    keep_defaults();
    let Some(mut cluster) = start(3, &[]) else { return };
    let leader = cluster.leader().unwrap();
    let (mut queues, mut newcomers) = (Vec::new(), Vec::new());
    for member in [leader, (leader + 1) % 3] {
        let mutex = || open_from(&cluster, member).mutex(format!("held-{member}"));
        queues.push((take(&mutex()).await, spawn_waiter(&mutex())));
        let newcomer = open_from(&cluster, member);
        newcomer.check().await.unwrap();
        newcomers.push(newcomer.mutex(format!("new-{member}")));
    }
    let before = wait_for_keys(&cluster, "/app/held-", 4);

    fail(&mut cluster, leader);
    // Longer than the time between two renewals.
    let outage = tokio::time::sleep(Duration::from_millis(5500));
    let (first, second, ()) = tokio::join!(take(&newcomers[0]), take(&newcomers[1]), outage);
    assert_ne!(cluster.leader().unwrap(), leader);
    recover(&mut cluster, leader);

    for (holder, waiter) in &queues {
        renewals(holder, 1).await;
        assert!(!waiter.is_finished());
    }
    assert_eq!(keys(&cluster, "/app/held-"), before);
    for (holder, waiter) in queues {
        let token = holder.token();
        holder.finish().await.unwrap();
        assert!(granted(waiter).await.token() > token);
    }
    first.finish().await.unwrap();
    second.finish().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: a cluster, an election and two renewals"]
async fn locks_outlive_a_killed_leader_in_real_time() {
    locks_outlive_the_leader(|all, one| all.kill(one).unwrap(), |all, one| all.restart(one).unwrap()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: a cluster, an election and two renewals"]
async fn locks_outlive_a_frozen_leader_in_real_time() {
    locks_outlive_the_leader(|all, one| all.freeze(one).unwrap(), |all, one| all.thaw(one).unwrap()).await;
}

async fn only_clients_without_another_member_lose(choose: fn(&EtcdCluster) -> usize) {
    keep_defaults();
    let Some(cluster) = start(3, &[]) else { return };
    let member = choose(&cluster);
    let (mobile, stuck) = (open_from(&cluster, member), open_url(&format!("{}/app", cluster.url_of(&[member]))));
    let (kept, lost) = (take(&mobile.mutex("kept")).await, take(&stuck.mutex("lost")).await);
    // This waiter's watch goes silent too.
    let waiter = spawn_waiter(&open_from(&cluster, member).mutex("lost"));
    wait_for_keys(&cluster, "/app/lost/", 2);

    cluster.cut_off(member);
    // The member still has the key of `kept`, but must not be believed.
    let (taken, free) = (stuck.mutex("kept"), stuck.mutex("free"));
    let (taken, free) = tokio::join!(taken.try_acquire_for(Duration::from_secs(8)), free.try_acquire());
    for error in [taken.unwrap_err(), free.unwrap_err()] {
        assert!(error.kind() == ErrorKind::Unavailable && error.advice().is_some(), "{error}");
    }

    let successor = granted(waiter).await;
    assert_eq!(lost.state(), HoldState::Lost);
    assert_eq!(lost.ensure_held().unwrap_err().loss(), Some(&LossReason::Expired));
    assert!(successor.token() > lost.token());
    // A whole lease has passed.
    kept.finish().await.unwrap();
    // By now the member knows that it has no leader, and says so.
    assert_advises(&refusal(&stuck).await, ErrorKind::Unavailable, "majority");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: a cluster, and a whole lease"]
async fn cut_off_follower_costs_only_the_holds_of_clients_that_know_no_other_in_real_time() {
    only_clients_without_another_member_lose(follower).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: a cluster, and a whole lease"]
async fn cut_off_leader_costs_only_the_holds_of_clients_that_know_no_other_in_real_time() {
    only_clients_without_another_member_lose(|cluster| cluster.leader().unwrap()).await;
}
