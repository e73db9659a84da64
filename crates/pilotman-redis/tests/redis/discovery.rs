//! Tests finding and following the primary through lists of servers, Sentinels and cluster seeds.

use futures_util::future::join_all;
use pilotman_core::backend::Severity;
use pilotman_core::{ErrorKind, Guard, Locks, Release};
use pilotman_redis::RedisNode;
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::proxy::Proxy;
use pilotman_testkit::servers::redis::{Cluster, Node, Replicated, SERVICE, Sentinels};

use crate::common::{
    LONG, assert_error, at, cluster_at, eventually, get, granted, keys, locks, locks_at, ms, nothing_left, queued,
    replica_set, run_isolated, waiter, within,
};

fn ports(nodes: &[Node]) -> Vec<u16> {
    nodes.iter().map(Node::port).collect()
}

fn sentinels_at(ports: &[u16], service: &str) -> RedisNode {
    RedisNode::sentinel(ports.iter().map(|port| format!("127.0.0.1:{port}")), service).unwrap()
}

fn monitor(sentinel: &Node, service: &str, primary: &Node) {
    sentinel.cli(&["SENTINEL", "MONITOR", service, "127.0.0.1", &primary.port().to_string(), "2"]).unwrap();
}

async fn assert_misconfigured(options: RedisNode, words: &str) {
    let locks = locks(options);
    assert_error(&locks.mutex("m").try_acquire().await.unwrap_err(), ErrorKind::Misconfigured, &[words]);
    assert_error(&locks.diagnose().await.unwrap_err(), ErrorKind::Misconfigured, &[words]);
}

#[tokio::test]
#[ignore = "long: it starts Sentinels"]
async fn mistake_reported_by_all_servers_is_a_misconfiguration() {
    let mut set = Sentinels::start(&[]).unwrap();
    let (sentinels, servers) = (ports(&set.sentinels), [set.primary().unwrap().port(), set.replica().unwrap().port()]);
    assert_misconfigured(replica_set(&servers).username("nobody").password("secret"), "password").await;
    assert_misconfigured(replica_set(&servers).database(99), "no database").await;
    assert_misconfigured(replica_set(&sentinels), "is a Sentinel").await;
    assert_misconfigured(sentinels_at(&servers, SERVICE), "not a Sentinel").await;
    assert_misconfigured(sentinels_at(&sentinels, "typo"), "no service 'typo'").await;
    let unknown_user = sentinels_at(&sentinels, SERVICE).sentinel_credentials(Some("nobody".into()), "secret");
    assert_misconfigured(unknown_user, "sentinel-password").await;
}

#[tokio::test]
#[ignore = "long: a cluster has to form"]
async fn cluster_misconfiguration_is_reported() {
    let cluster = Cluster::start(&[]).unwrap();
    let ports = ports(&cluster.nodes);
    let findings = locks(at(ports[0])).diagnose().await.unwrap();
    assert_eq!((findings[0].about, findings[0].severity), ("cluster", Severity::Problem));
    assert_misconfigured(replica_set(&ports), "redis-cluster://").await;
    assert_misconfigured(cluster_at(ports[0]).username("nobody").password("secret"), "password").await;
}

#[tokio::test]
#[ignore = "long: a cluster has to form, and a connect to time out"]
async fn new_client_connects_to_a_cluster_with_a_hung_node() {
    keep_defaults();
    let mut cluster = Cluster::start(&["--cluster-require-full-coverage", "no"]).unwrap();
    let other = (cluster.owner(cluster.slot("m").unwrap()).unwrap() + 1) % cluster.nodes.len();
    cluster.nodes[other].freeze().unwrap();
    let seeds = cluster.nodes.iter().map(|node| format!("127.0.0.1:{}", node.port()));
    let locks = locks(RedisNode::cluster(seeds).unwrap());
    let guard = locks.mutex("m").try_acquire().await.unwrap().unwrap();
    assert_eq!(guard.release().await.unwrap(), Release::Released);
}

#[tokio::test]
#[ignore = "long: a cluster has to form"]
async fn cluster_connections_are_named_and_a_reconnect_renews_holds() {
    let cluster = Cluster::start(&[]).unwrap();
    let (node, locks) = (&cluster.nodes[0], locks(cluster_at(cluster.nodes[0].port()).client_name("billing").unwrap()));
    let guard = locks.mutex("m").lease(LONG * 20).acquire().await.unwrap();
    node.cli(&["CLIENT", "KILL", "USER", "default"]).unwrap();
    eventually("the hold is renewed early", LONG, || guard.renewals() > 0).await;
    assert!(cluster.nodes[1].cli(&["CLIENT", "LIST"]).unwrap().to_string().contains("name=billing"));
}

#[tokio::test]
#[ignore = "long: it starts Sentinels"]
async fn stale_sentinel_that_names_a_hung_server_is_passed_over() {
    keep_defaults();
    let (set, good, mut hung) = (Sentinels::start(&[]).unwrap(), Node::start(&[]).unwrap(), Node::start(&[]).unwrap());
    hung.freeze().unwrap();
    // Only one Sentinel names this primary, so a replica must vouch for it.
    let _replica = Node::start(&["--replicaof", "127.0.0.1", &good.port().to_string()]).unwrap();
    eventually("the replica follows", LONG, || good.info("slave0").is_ok_and(|info| info.contains("online"))).await;
    monitor(&set.sentinels[0], "other", &good);
    monitor(&set.sentinels[1], "other", &hung);
    let slow = Proxy::in_front_of(set.sentinels[0].port()).unwrap();
    slow.delay(ms(100), ms(0));
    let locks = locks(sentinels_at(&[slow.port(), set.sentinels[1].port(), set.sentinels[2].port()], "other"));
    let _guard = locks.mutex("m").try_acquire().await.unwrap().unwrap();
    assert!(get(&good, "m").is_some());
    let findings = locks.diagnose().await.unwrap();
    assert!(findings.iter().any(|finding| finding.what.contains("no service 'other'")), "{findings:?}");
}

/// The Sentinel manual suggests an ACL user for clients. That user has no permission to subscribe, so it gets no
/// messages.
#[tokio::test]
#[ignore = "long: it starts Sentinels"]
async fn new_primary_is_followed_without_a_message_from_the_sentinel() {
    keep_defaults();
    let (set, old, new) = (Sentinels::start(&[]).unwrap(), Node::start(&[]).unwrap(), Node::start(&[]).unwrap());
    let (sentinel, proxy) = (&set.sentinels[0], Proxy::in_front_of(set.sentinels[0].port()).unwrap());
    sentinel.cli(&["ACL", "SETUSER", "job", "on", ">secret", "+sentinel|get-master-addr-by-name"]).unwrap();
    monitor(sentinel, "other", &old);
    let locks = locks(sentinels_at(&[proxy.port()], "other").sentinel_credentials(Some("job".into()), "secret"));
    for (primary, is_silent) in [(&old, false), (&new, false), (&old, true)] {
        if is_silent {
            // The second connection asks whether this primary, which has no replica, can be trusted.
            eventually("the client watches the Sentinel", LONG, || proxy.open_connections() == 2).await;
            proxy.stall_existing();
        }
        primary.cli(&["DEL", "pilotman:token"]).unwrap();
        sentinel.cli(&["SENTINEL", "REMOVE", "other"]).unwrap();
        monitor(sentinel, "other", primary);
        within("the new primary grants locks", LONG, async {
            while get(primary, "pilotman:token").is_none() {
                drop(locks.mutex(pilotman_testkit::unique()).try_acquire().await);
                tokio::time::sleep(ms(100)).await;
            }
        })
        .await;
    }
}

#[tokio::test]
#[ignore = "long: it waits for a failover"]
async fn failover_renews_the_holds_of_an_idle_client() {
    let mut set = Sentinels::start(&[]).unwrap();
    let locks = locks(sentinels_at(&ports(&set.sentinels), SERVICE));
    let guard = locks.mutex("m").lease(LONG * 20).acquire().await.unwrap();
    eventually("the replica has the lock", LONG, || get(set.replica().unwrap(), "m").is_some()).await;
    set.primary().unwrap().kill().unwrap();
    eventually("the hold is renewed early", LONG * 2, || guard.renewals() > 0).await;
}

#[tokio::test]
#[ignore = "long: it starts a server"]
async fn primary_that_is_listed_under_two_addresses_is_one_primary() {
    let node = Node::start(&[]).unwrap();
    let alias = Proxy::in_front_of(node.port()).unwrap();
    locks(replica_set(&[node.port(), alias.port()])).check().await.unwrap();
}

/// The Sentinel keeps naming the same primary, so only the client can notice the fault.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it starts Sentinels, and a request has to time out"]
async fn silent_connection_to_a_primary_found_through_sentinel_is_replaced() {
    keep_defaults();
    let (set, node) = (Sentinels::start(&[]).unwrap(), Node::start(&[]).unwrap());
    let (sentinel, proxy) = (&set.sentinels[0], Proxy::in_front_of(node.port()).unwrap());
    sentinel.cli(&["SENTINEL", "MONITOR", "other", "127.0.0.1", &proxy.port().to_string(), "2"]).unwrap();
    let ours = locks(sentinels_at(&[sentinel.port()], "other").client_name("ours").unwrap());
    let held = ours.mutex("held").lease(LONG * 20).acquire().await.unwrap();
    let awaited = locks_at(node.port()).mutex("awaited").acquire().await.unwrap();
    let waiting = waiter(&ours.mutex("awaited").retry_unreachable());
    queued(&node, "awaited", 1).await;
    let clients = || node.cli(&["CLIENT", "LIST"]).unwrap().to_string();
    let old = clients().lines().find(|line| line.contains("name=ours")).unwrap().split(' ').next().unwrap().to_owned();
    let renewals = held.renewals();

    proxy.stall_existing();
    let stuck = ours.mutex("stuck").retry_unreachable().acquire_timeout(LONG).await.unwrap();
    assert!(clients().lines().all(|line| line.split(' ').next() != Some(&old)), "the old connection is still open");
    eventually("the hold is renewed early", LONG, || held.renewals() > renewals).await;
    assert_eq!(awaited.release().await.unwrap(), Release::Released);
    let awaited = granted("the waiter gets the lock", LONG, waiting).await;
    for guard in [stuck, held, awaited] {
        assert_eq!(guard.release().await.unwrap(), Release::Released);
    }
    proxy.resume_existing();
    nothing_left(&node, LONG).await;
}

/// Causes a fault, and asserts that the next connection renews every hold.
async fn assert_all_renewed_after(locks: &Locks, guards: &[Guard], fault: impl FnOnce()) {
    let before: Vec<_> = guards.iter().map(Guard::renewals).collect();
    fault();
    within("the client reconnects", LONG, async {
        while locks.check().await.is_err() {
            tokio::time::sleep(ms(50)).await;
        }
    })
    .await;
    let all_renewed = || guards.iter().zip(&before).all(|(guard, before)| guard.renewals() > *before);
    eventually("all holds are renewed early", LONG * 2, all_renewed).await;
    for guard in guards.iter() {
        guard.ensure_held().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: ten thousand holds"]
async fn ten_thousand_holds_are_renewed_early_after_a_reconnect_and_a_change_of_primary() {
    const HOLDS: usize = 10_000;
    if !run_isolated(module_path!(), "ten_thousand_holds_are_renewed_early_after_a_reconnect_and_a_change_of_primary") {
        return;
    }
    let mut set = Replicated::start(1, &[]).unwrap();
    let locks = locks(replica_set(&[set.primary.port(), set.replicas[0].port()]));
    // No regular renewal is due for ten minutes.
    let mutexes: Vec<_> = (0..HOLDS).map(|nth| locks.mutex(format!("m{nth}")).lease(LONG * 60)).collect();
    let mut guards = Vec::new();
    for chunk in mutexes.chunks(100) {
        guards.extend(join_all(chunk.iter().map(|mutex| mutex.acquire())).await.into_iter().map(Result::unwrap));
    }
    let disconnect = || drop(set.primary.cli(&["CLIENT", "KILL", "USER", "default"]).unwrap());
    assert_all_renewed_after(&locks, &guards, disconnect).await;

    eventually("the replica has all locks", LONG, || keys(&set.replicas[0]).len() == HOLDS).await;
    let fail_over = || {
        set.primary.kill().unwrap();
        set.replicas[0].cli(&["REPLICAOF", "NO", "ONE"]).unwrap();
    };
    assert_all_renewed_after(&locks, &guards, fail_over).await;
    assert_eq!(keys(&set.replicas[0]).len(), HOLDS);
}
