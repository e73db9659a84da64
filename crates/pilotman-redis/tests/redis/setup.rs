//! Tests servers with the wrong topology, missing features or a changing password.

use std::sync::{Arc, Mutex};

use pilotman_core::backend::Severity;
use pilotman_core::{Error, ErrorKind, HoldState, Lock, Locks, Primitive, Release};
use pilotman_redis::RedisNode;
use pilotman_testkit::servers::redis::{Cluster, Node, Replicated, SERVICE, Sentinels, ServerVersion};

use crate::common::{LONG, SAFE_LEASE, assert_error, at, eventually, granted, locks, ms, replica_set, waiter};
use crate::redlock::quorum::{TestNodes, quorum_locks, redlock};

async fn acquire_error(node: RedisNode) -> Error {
    locks(node).mutex("m").try_acquire().await.unwrap_err()
}

async fn assert_permanent_errors_are_misconfigured(version: ServerVersion) {
    let node = Node::start_version(version, &["--rename-command", "GETSET", ""]).unwrap();
    let assert_misconfigured = |error: &Error, words: &[&str]| assert_error(error, ErrorKind::Misconfigured, words);
    assert_misconfigured(&acquire_error(at(node.port()).database(99)).await, &["no database of this number"]);
    assert_misconfigured(&acquire_error(at(node.port())).await, &["command that locks need", "doctor"]);
    let cluster = RedisNode::cluster([format!("127.0.0.1:{}", node.port())]).unwrap();
    assert_misconfigured(&acquire_error(cluster).await, &["not part of a Redis Cluster", "redis://"]);
    node.cli(&["ACL", "SETUSER", "job", "on", ">job-secret", "~*", "&*", "+@all", "-time", "-select"]).unwrap();
    let user = at(node.port()).username("job").password("job-secret");
    assert_misconfigured(&acquire_error(user.clone().database(1)).await, &["may not use this database", "+select"]);
    assert_misconfigured(&acquire_error(user).await, &["lacks a permission", "doctor"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_lacks_what_locks_need_is_misconfigured() {
    assert_permanent_errors_are_misconfigured(ServerVersion::Debian).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it starts the newest servers"]
async fn a_newer_server_that_lacks_what_locks_need_is_misconfigured() {
    for version in ServerVersion::available() {
        assert_permanent_errors_are_misconfigured(version).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it starts the newest Valkey"]
async fn database_that_the_user_may_not_use_is_misconfigured() {
    if pilotman_testkit::servers::is_skipped("valkey-newest") {
        return;
    }
    let node = Node::start_version(ServerVersion::NewestValkey, &[]).unwrap();
    node.cli(&["ACL", "SETUSER", "job", "on", ">secret", "~*", "&*", "+@all", "db=1"]).unwrap();
    for database in [0, 2] {
        let user = at(node.port()).username("job").password("secret").database(database);
        for error in [acquire_error(user.clone()).await, locks(user).diagnose().await.unwrap_err()] {
            assert_error(&error, ErrorKind::Misconfigured, &["may not use this database"]);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_or_a_sentinel_addressed_as_a_server_is_misconfigured() {
    let cluster = Cluster::start(&[]).unwrap();
    let error = acquire_error(at(cluster.nodes[0].port())).await;
    assert_error(&error, ErrorKind::Misconfigured, &["part of a Redis Cluster", "redis-cluster://"]);
    drop(cluster);
    let sentinels = Sentinels::start(&[]).unwrap();
    let error = acquire_error(at(sentinels.sentinels[0].port())).await;
    assert_error(&error, ErrorKind::Misconfigured, &["is a Sentinel", "redis-sentinel://"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn holds_and_waiters_survive_password_rotation() {
    let node = Node::start(&[]).unwrap();
    assert_rotation_works(&[&node], || at(node.port())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_password_that_changes_is_read_again_for_each_connection_to_a_cluster() {
    let cluster = Cluster::start(&[]).unwrap();
    let nodes: Vec<&Node> = cluster.nodes.iter().collect();
    let hosts: Vec<String> = nodes.iter().map(|node| format!("127.0.0.1:{}", node.port())).collect();
    assert_rotation_works(&nodes, || RedisNode::cluster(&hosts).unwrap()).await;
}

async fn assert_rotation_works(nodes: &[&Node], options: impl Fn() -> RedisNode + Send + Sync) {
    let run_on_all_nodes = |command: &[&str]| {
        for node in nodes {
            node.cli(command).unwrap();
        }
    };
    let set_password = |password: &str| {
        run_on_all_nodes(&["ACL", "SETUSER", "job", "on", "resetpass", &format!(">{password}"), "~*", "&*", "+@all"]);
    };
    let password = Arc::new(Mutex::new("first-secret".to_owned()));
    let user = || {
        let password = password.clone();
        options().username("job").password_from(move || Ok(password.lock().unwrap().clone()))
    };
    set_password("first-secret");
    let (ours, others) = (locks(user()), locks(user()));
    let guard = ours.mutex("m").lease(SAFE_LEASE).acquire().await.unwrap();
    let next = waiter(&others.mutex("m"));
    let is_queued = || nodes.iter().any(|node| node.cli(&["KEYS", "*queue:mutex:*"]).unwrap().items().len() == 1);
    eventually("the waiter is queued", LONG, is_queued).await;
    set_password("second-secret");
    run_on_all_nodes(&["CLIENT", "KILL", "USER", "job"]);
    // Simulate a delay before the new password is stored.
    tokio::time::sleep(ms(300)).await;
    "second-secret".clone_into(&mut password.lock().unwrap());
    let before = guard.renewals();
    eventually("the hold is renewed", LONG, || guard.renewals() > before || guard.state() == HoldState::Lost).await;
    guard.ensure_held().unwrap();
    assert!(!next.is_finished());
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    drop(granted("the waiter gets the lock", LONG, next).await);
}

/// The rights that the crate's documentation lists.
const RIGHTS: &str = "+@read +@write +@scripting +@connection +@pubsub +time";
const CLUSTER_RIGHTS: &str = "+cluster|slots";

/// Exercises every primitive, with a waiter, as a user with only the documented permissions.
async fn assert_all_primitives_work(node: impl Fn() -> RedisNode + Send + Sync) {
    let user = || locks(node().username("job").password("job-secret").key_format("app:{}").unwrap());
    let (ours, others) = (user(), user());
    let all_primitives = |locks: &Locks| -> [Lock; 4] {
        let (rw, semaphore) = (locks.rw_lock("rw"), locks.semaphore("s", 1));
        [(*locks.mutex("m")).clone(), rw.reader().clone(), rw.writer().clone(), (*semaphore).clone()]
    };
    for (lock, other) in all_primitives(&ours).into_iter().zip(all_primitives(&others)) {
        let guard = lock.acquire().await.unwrap();
        // This waits for `guard`, unless both are readers.
        let next = waiter(&other);
        tokio::time::sleep(ms(200)).await;
        assert_eq!(guard.release().await.unwrap(), Release::Released);
        drop(granted("the second client gets the lock", LONG, next).await);
    }
    let _held = ours.mutex("m").acquire().await.unwrap();
    assert_eq!(others.inspect("m", Primitive::Mutex).await.unwrap().holders.len(), 1);
    assert_eq!(others.force_release("m", Primitive::Mutex).await.unwrap().len(), 1);
    let findings = others.diagnose().await.unwrap();
    assert!(findings.iter().all(|found| found.about != "rights" || found.severity == Severity::Fine), "{findings:?}");
}

/// Creates the user `job` with these rights, and checks that the documentation lists each of them.
fn allow(node: &Node, rights: &str) {
    let page = include_str!("../../redis.md");
    let mut rules = vec!["ACL", "SETUSER", "job", "on", ">job-secret", "~app:*", "&app:*"];
    for right in rights.split(' ') {
        assert!(page.contains(right), "{right}");
        rules.push(right);
    }
    node.cli(&rules).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn documented_rights_suffice() {
    let node = Node::start(&[]).unwrap();
    allow(&node, RIGHTS);
    assert_all_primitives_work(|| at(node.port())).await;
    let cluster = Cluster::start(&[]).unwrap();
    cluster.nodes.iter().for_each(|node| allow(node, &format!("{RIGHTS} {CLUSTER_RIGHTS}")));
    let hosts: Vec<String> = cluster.nodes.iter().map(|node| format!("127.0.0.1:{}", node.port())).collect();
    assert_all_primitives_work(|| RedisNode::cluster(&hosts).unwrap()).await;
}

/// The `HELLO` reply shows whether a server is a replica.
#[tokio::test(flavor = "multi_thread")]
async fn the_primary_of_a_replica_set_is_found_without_the_info_command() {
    let set = Replicated::start(1, &[]).unwrap();
    let ports = [set.primary.port(), set.replicas[0].port()];
    for node in [&set.primary, &set.replicas[0]] {
        allow(node, RIGHTS);
    }
    let node = replica_set(&ports).username("job").password("job-secret").key_format("app:{}").unwrap();
    let guard = locks(node).mutex("m").acquire().await.unwrap();
    assert_eq!(guard.release().await.unwrap(), Release::Released);
}

/// Without `INFO`, a client can't read the server's run id, and must not mistake that for a restart.
#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_cannot_run_info_begins_no_quarantine() {
    let quorum = TestNodes::start_initialized(3).await;
    quorum.0.iter().for_each(|node| allow(node, RIGHTS));
    let user = |port| at(port).username("job").password("job-secret").key_format("app:{}").unwrap();
    let limited = || quorum_locks(redlock(quorum.ports().into_iter().map(user)));
    let full = || quorum_locks(redlock(quorum.ports().into_iter().map(|port| at(port).key_format("app:{}").unwrap())));
    full().check().await.unwrap();
    for _ in 0..2 {
        assert_eq!(limited().mutex("m").acquire().await.unwrap_err().kind(), ErrorKind::Misconfigured);
        let guard = full().mutex("m").acquire_timeout(LONG).await.unwrap();
        assert_eq!(guard.release().await.unwrap(), Release::Released);
    }
}

#[test]
fn connection_string_options_are_accepted_unless_ignoring_them_is_unsafe() {
    let parse = |options: &str| RedisNode::from_url(&format!("127.0.0.1:1,ssl=True,{options}"));
    drop(
        parse("allowAdmin=true,connectRetry=3,sslProtocols=Tls12|Tls13,checkCertificateRevocation=false,proxy=None")
            .unwrap(),
    );
    drop(parse("serviceName=m,sentinelUser=u,sentinelPassword=secret").unwrap());
    for (options, reason) in [
        ("sslProtocols=Tls13", "TLS 1.2"),
        ("checkCertificateRevocation=true", "revocation"),
        ("proxy=Twemproxy", "directly"),
        ("tunnel=http:secret", "directly"),
    ] {
        assert_error(&parse(options).unwrap_err(), ErrorKind::Misconfigured, &[reason]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_warns_if_sentinels_can_promote_no_replica() {
    let primary = Node::start(&[]).unwrap();
    let port = primary.port().to_string();
    let replica = Node::start(&["--replicaof", "127.0.0.1", &port, "--replica-priority", "0"]).unwrap();
    eventually("the replica connects", LONG, || primary.info("connected_slaves").unwrap() == "1").await;
    let set = Sentinels::start(&[]).unwrap();
    let sentinel = &set.sentinels[0];
    sentinel.cli(&["SENTINEL", "MONITOR", "other", "127.0.0.1", &port, "1"]).unwrap();
    let knows_priority = || {
        let listed = sentinel.cli(&["SENTINEL", "REPLICAS", "other"]).unwrap().to_string();
        listed.contains(&replica.info("run_id").unwrap())
    };
    eventually("the Sentinel has queried the replica", LONG, knows_priority).await;
    for (service, expected) in [(SERVICE, None), ("other", Some(Severity::Warning))] {
        let options = RedisNode::sentinel([format!("127.0.0.1:{}", sentinel.port())], service).unwrap();
        let findings = locks(options).diagnose().await.unwrap();
        let found = findings.iter().find(|finding| finding.what.contains("replica-priority"));
        assert_eq!(found.map(|finding| finding.severity), expected, "{findings:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_notes_a_cluster_primary_whose_replicas_never_take_over() {
    let mut cluster = Cluster::start(&["--cluster-replica-no-failover", "yes"]).unwrap();
    cluster.add_replica(0).unwrap();
    let is_known = || cluster.nodes[0].cli(&["CLUSTER", "NODES"]).unwrap().to_string().contains("slave,nofailover");
    eventually("the primary knows its replica", LONG, is_known).await;
    let primary = format!("127.0.0.1:{}", cluster.nodes[0].port());
    let findings = locks(RedisNode::cluster([&primary]).unwrap()).diagnose().await.unwrap();
    let found = findings.iter().filter(|finding| finding.what.contains("cluster-replica-no-failover"));
    assert_eq!(found.map(|finding| finding.node.as_ref()).collect::<Vec<_>>(), [Some(&primary)], "{findings:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_warns_if_a_failover_needs_every_sentinel() {
    let set = Sentinels::start(&[]).unwrap();
    for sentinel in &set.sentinels {
        sentinel.cli(&["SENTINEL", "SET", SERVICE, "quorum", "3"]).unwrap();
    }
    let findings = locks(RedisNode::from_url(&set.url()).unwrap()).diagnose().await.unwrap();
    assert_eq!(findings.iter().find(|finding| finding.about == "sentinels").unwrap().severity, Severity::Warning);
}

/// Starts a replica with these arguments, and returns the findings about the server on the port that it announces.
async fn findings_about_replica(arguments: &[&str], announced: Option<u16>) -> Vec<(&'static str, Severity)> {
    let primary = Node::start(&[]).unwrap();
    let port = primary.port().to_string();
    let replica = Node::start(&[&["--replicaof", "127.0.0.1", &port], arguments].concat()).unwrap();
    eventually("the replica connects", LONG, || primary.info("connected_slaves").unwrap() == "1").await;
    let server = format!("127.0.0.1:{}", announced.unwrap_or(replica.port()));
    let findings = locks(at(primary.port())).diagnose().await.unwrap();
    let about_it = findings.iter().filter(|finding| finding.node.as_ref() == Some(&server));
    about_it.map(|finding| (finding.about, finding.severity)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_warns_of_a_replica_that_would_evict_locks() {
    let found = findings_about_replica(&["--maxmemory", "50mb", "--maxmemory-policy", "allkeys-lru"], None).await;
    assert!(found.contains(&("eviction", Severity::Warning)), "{found:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_does_not_take_another_primary_for_the_replica() {
    let other = Node::start(&[]).unwrap();
    let found =
        findings_about_replica(&["--replica-announce-port", &other.port().to_string()], Some(other.port())).await;
    assert_eq!(found, [("replica-clock", Severity::Note)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_counts_the_keys_in_the_database_of_an_existing_client() {
    let node = Node::start(&[]).unwrap();
    node.cli(&["MSET", "a", "1", "b", "1", "c", "1", "d", "1"]).unwrap();
    for (database, warns) in [(0, true), (3, false)] {
        let client = redis::Client::open(format!("redis://127.0.0.1:{}/{database}", node.port())).unwrap();
        let findings = locks(RedisNode::client(client)).diagnose().await.unwrap();
        assert_eq!(findings.iter().any(|finding| finding.about == "keys"), warns, "{findings:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn list_omits_expiring_data_that_begins_like_a_lock() {
    let node = Node::start(&[]).unwrap();
    node.cli(&["SET", "data", "pm:data", "EX", "600"]).unwrap();
    assert!(locks(at(node.port())).list().await.unwrap().is_empty());
}

#[test]
fn connection_string_for_the_tls_port_of_azure_uses_tls_by_default() {
    for (text, uses_tls) in [
        ("contoso.redis.cache.windows.net:6380,password=secret", true),
        ("contoso.redis.cache.windows.net:6380,ssl=False", false),
        ("contoso.redis.cache.windows.net:6379", false),
        ("127.0.0.1:6380", false),
    ] {
        let shown = format!("{:?}", RedisNode::from_url(text).unwrap());
        assert_eq!(shown.contains("tls: true"), uses_tls, "{shown}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_first_connection_uploads_the_scripts() {
    let node = Node::start(&[]).unwrap();
    locks(at(node.port())).check().await.unwrap();
    node.cli(&["CONFIG", "RESETSTAT"]).unwrap();
    let job = locks(at(node.port())).mutex("m").job().at_least(LONG);
    assert!(!job.run(|_| async {}).await.unwrap().is_skipped());
    let stats = node.cli(&["INFO", "commandstats"]).unwrap().to_string();
    assert!(stats.contains("cmdstat_evalsha:"), "{stats}");
    assert!(!stats.contains("cmdstat_script|load:") && !stats.contains("cmdstat_eval:"), "{stats}");
}
