//! Tests the findings of `doctor` on real servers in each topology, and that it changes nothing.

use pilotman_core::ErrorKind;
use pilotman_core::backend::{Finding, Severity};
use pilotman_redis::RedisNode;
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::findings::assert_all_findings_listed;
use pilotman_testkit::servers::redis::{
    Cluster, LOCKER, LOCKER_PASSWORD, Node, Replicated, Reply, SERVICE, Sentinels, ServerVersion, Tls,
};

use crate::common::{LONG, assert_error, at, eventually, locks, ms, replica_set};
use crate::redlock::quorum::{TestNodes, quorum_locks};

use Severity::{Fine, Note, Problem, Warning};

async fn checked_findings(node: RedisNode) -> Vec<Finding> {
    let findings = locks(node).diagnose().await.unwrap();
    for finding in &findings {
        println!("{finding}");
        let shown = format!("{finding} {finding:?}");
        assert!(!shown.contains("secret") && !finding.what.is_empty(), "{shown}");
        assert!(finding.severity < Warning || finding.advice.is_some(), "no advice: {finding}");
    }
    assert!(findings.is_sorted_by(|a, b| a.severity >= b.severity), "the worst comes first: {findings:?}");
    findings
}

/// Returns the only finding with this code.
#[track_caller]
fn finding_by_code<'a>(findings: &'a [Finding], code: &str) -> &'a Finding {
    let found: Vec<_> = findings.iter().filter(|finding| finding.about == code).collect();
    assert_eq!(found.len(), 1, "{code}: {findings:?}");
    found[0]
}

fn problems(findings: &[Finding]) -> Vec<&'static str> {
    findings.iter().filter(|finding| finding.severity == Problem).map(|finding| finding.about).collect()
}

/// Returns everything that a diagnosis could change.
fn state(node: &Node) -> Vec<String> {
    let mut client = node.connect().unwrap();
    let config = client.call(&["CONFIG", "GET", "*"]).unwrap().to_string();
    let keys = client.call(&["KEYS", "*"]).unwrap().to_string();
    let scripts = node.info("number_of_cached_scripts").unwrap();
    let users = client.call(&["ACL", "LIST"]).unwrap().to_string();
    let written = node.info("rdb_changes_since_last_save").unwrap();
    vec![config, keys, users, scripts, written]
}

#[tokio::test(flavor = "multi_thread")]
async fn eviction_is_a_problem_and_no_persistence_is_a_warning() {
    let node = Node::start(&["--maxmemory", "100mb", "--maxmemory-policy", "allkeys-lru"]).unwrap();
    let before = state(&node);
    let findings = checked_findings(at(node.port())).await;
    assert_eq!(problems(&findings), ["eviction"]);
    let eviction = finding_by_code(&findings, "eviction");
    assert!(eviction.what.contains("allkeys-lru") && eviction.what.contains("100 MiB"), "{eviction}");
    assert!(eviction.advice.as_ref().unwrap().contains("noeviction"), "{eviction}");
    assert_eq!(eviction.node.as_deref(), Some(format!("127.0.0.1:{}", node.port()).as_str()));
    let persistence = finding_by_code(&findings, "persistence");
    assert_eq!(persistence.severity, Warning, "{persistence}");
    assert!(persistence.what.contains("all locks") && persistence.advice.as_ref().unwrap().contains("wait-on-disk"));
    for (fine, severity) in [("version", Fine), ("rights", Fine), ("memory", Fine), ("replicas", Fine), ("clock", Fine)]
    {
        assert_eq!(finding_by_code(&findings, fine).severity, severity);
    }
    // The server caches scripts, and a diagnosis runs two scripts.
    let mut after = state(&node);
    let scripts: Vec<u32> = [&before, &after].map(|state| state[3].parse().unwrap()).to_vec();
    assert!(scripts[1] - scripts[0] <= 2, "{scripts:?}");
    after[3].clone_from(&before[3]);
    assert_eq!(after, before, "the diagnosis changed the server's state");
}

#[tokio::test(flavor = "multi_thread")]
async fn server_that_syncs_every_write_has_no_warning() {
    let node = Node::start(&["--appendonly", "yes", "--appendfsync", "always"]).unwrap();
    let findings = checked_findings(at(node.port())).await;
    assert!(findings.iter().all(|finding| finding.severity <= Note), "{findings:?}");
    assert_eq!(finding_by_code(&findings, "persistence").severity, Fine);
    // WAITAOF needs Redis 7.2.
    let findings = checked_findings(at(node.port()).wait_on_disk(0, ms(1000))).await;
    assert_eq!(finding_by_code(&findings, "persistence").severity, Fine);
    let is_redis_7_0 = node.info("redis_version").unwrap().starts_with("7.0");
    assert_eq!(problems(&findings), if is_redis_7_0 { &["version", "commands"][..] } else { &[] });
}

/// Waits until the primary reports its replica online. The replica's own report comes too early.
async fn wait_for_replica(primary: &Node) {
    let online = || primary.info("slave0").is_ok_and(|replica| replica.contains("state=online"));
    eventually("the replica is in sync", LONG, online).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn too_few_replicas_for_wait_replicas_are_a_problem() {
    let mut set = Replicated::start(1, &[]).unwrap();
    wait_for_replica(&set.primary).await;
    let ports = [set.primary.port(), set.replicas[0].port()];
    let findings = checked_findings(replica_set(&ports)).await;
    assert_eq!(problems(&findings), [""; 0]);
    assert_eq!(
        (finding_by_code(&findings, "replicas").severity, finding_by_code(&findings, "role").severity),
        (Note, Fine)
    );
    assert_eq!(finding_by_code(&findings, "min-replicas").severity, Note);
    assert_eq!(problems(&checked_findings(replica_set(&ports).wait_replicas(1, ms(1000))).await), [""; 0]);

    let findings = checked_findings(at(ports[0]).wait_replicas(2, ms(1000))).await;
    assert_eq!(problems(&findings), ["replicas"]);
    let replicas = finding_by_code(&findings, "replicas");
    assert!(replicas.what.contains("2 replicas, and 1 replica is connected"), "{replicas}");

    set.replicas[0].kill().unwrap();
    eventually("the primary notices", LONG, || set.primary.info("connected_slaves").unwrap() == "0").await;
    let findings = checked_findings(replica_set(&ports).wait_replicas(1, ms(1000))).await;
    assert_eq!(problems(&findings), ["replicas"]);
    let answer = finding_by_code(&findings, "answer");
    assert_eq!((answer.severity, answer.node.as_deref()), (Warning, Some(&*format!("127.0.0.1:{}", ports[1]))));
    let findings = checked_findings(replica_set(&ports)).await;
    assert_eq!(finding_by_code(&findings, "replicas").severity, Warning);
}

/// Creates or resets the ACL user `job` with these rules, and returns options that log in as that user.
fn user(node: &Node, rules: &[&str]) -> RedisNode {
    let all = [&["ACL", "SETUSER", "job", "reset", "resetchannels", "on", ">job-secret"], rules].concat();
    node.cli(&all).unwrap();
    at(node.port()).username("job").password("job-secret").key_format("app:{}").unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn access_to_only_the_internal_keys_is_a_note() {
    let node = Node::start(&[]).unwrap();
    let limited = user(&node, &["+@all", "&*", "~app:pilotman:*"]);
    let refused = locks(limited.clone()).mutex("m").try_acquire().await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Misconfigured);
    let findings = checked_findings(limited).await;
    let rights = finding_by_code(&findings, "rights");
    assert_eq!(rights.severity, Note);
    assert!(rights.advice.as_ref().unwrap().ends_with("ACL SETUSER job ~app:*"), "{rights}");
}

#[tokio::test(flavor = "multi_thread")]
async fn too_few_replicas_are_reported_even_if_config_is_forbidden() {
    let node = Node::start(&["--repl-diskless-sync-delay", "0", "--min-replicas-to-write", "2"]).unwrap();
    let _replica = Node::start(&["--replicaof", "127.0.0.1", &node.port().to_string()]).unwrap();
    eventually("the replica is in sync", LONG, || node.info("min_slaves_good_slaves").unwrap() == "1").await;
    let limited = user(&node, &["+@all", "-config", "&*", "~*"]);
    assert_eq!(problems(&checked_findings(limited.clone()).await), ["min-replicas"]);
    node.cli(&["CONFIG", "SET", "min-replicas-to-write", "1"]).unwrap();
    assert_eq!(finding_by_code(&checked_findings(limited).await, "min-replicas").severity, Fine);
}

#[tokio::test(flavor = "multi_thread")]
async fn list_fails_without_the_rights_to_inspect_a_held_lock() {
    let node = Node::start(&[]).unwrap();
    let holder = locks(at(node.port()).key_format("app:{}").unwrap());
    let _guard = holder.mutex("m").acquire().await.unwrap();
    node.cli(&["SET", "app:data", "pm:data"]).unwrap();
    assert_eq!(holder.list().await.unwrap().len(), 1);
    let error = locks(user(&node, &["+@all", "-@scripting", "&*", "~*"])).list().await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["lacks a permission"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_rights_are_named_exactly() {
    assert_missing_rights_are_named(ServerVersion::Debian).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it starts the oldest and the newest servers"]
async fn missing_rights_are_named_exactly_on_all_server_versions() {
    for version in ServerVersion::available() {
        println!("{version:?}");
        assert_missing_rights_are_named(version).await;
    }
}

async fn assert_missing_rights_are_named(version: ServerVersion) {
    // Redis 6 can't forbid a subcommand. It also has to run a write to check whether it is permitted, so `doctor` gives
    // only a note there.
    let is_old = version == ServerVersion::OldestRedis;
    let is_supported = |rules: &[&str]| !is_old || !rules.iter().any(|rule| rule.contains('|') || *rule == "-getset");
    let node = Node::start_version(version, &[]).unwrap();
    let base_rules = ["~app:*", "&app:*", "+@all"];
    let user_with = |rules: &[&'static str]| user(&node, &[&base_rules[..], rules].concat());
    let rights = |findings: &[Finding]| {
        let found = findings.iter().find(|finding| finding.about == "rights" && finding.severity == Problem);
        found.map(|finding| (finding.what.clone(), finding.advice.clone().unwrap()))
    };
    assert_eq!(rights(&checked_findings(user_with(&[])).await), None);
    for (rules, lacks, advice) in [
        (&["-zadd", "-pubsub|numsub"][..], "run ZADD, PUBSUB NUMSUB", "+zadd +pubsub|numsub"),
        (&["-getset"], "run GETSET", "+getset"),
        (&["-evalsha"], "run EVALSHA", "+evalsha"),
        // Without scripts the server can't check rights, so `doctor` tries the commands.
        (&["-eval", "-hset", "-time"], "run EVAL, TIME, HSET", "+eval +time +hset"),
        (&["-subscribe", "-publish"], "run SUBSCRIBE, PUBLISH", "+subscribe +publish"),
        (&["resetkeys", "~other:*"], "read and write keys that begin with 'app:'", "~app:*"),
        (&["resetchannels"], "use channels that begin with 'app:pilotman:'", "&app:pilotman:*"),
        (
            &["-get", "resetkeys", "resetchannels"],
            "run GET; to read and write keys that begin with 'app:'; to use channels that begin with 'app:pilotman:'",
            "+get ~app:* &app:pilotman:*",
        ),
    ] {
        if !is_supported(rules) {
            continue;
        }
        let found = rights(&checked_findings(user_with(rules)).await);
        let expected = (format!("the user 'job' lacks permission to {lacks}"), format!("ACL SETUSER job {advice}"));
        assert_eq!(found, Some(expected), "{rules:?}");
    }
    let replicated = user_with(&["-wait"]).wait_replicas(1, ms(1000));
    let (message, _) = rights(&checked_findings(replicated).await).unwrap();
    assert!(message.ends_with("lacks permission to run WAIT"), "{message}");
    // A missing optional right is no problem.
    let optional = ["-scan", "-client|setname", "-script|load", "-client|kill"];
    if is_supported(&optional) {
        let findings = checked_findings(user_with(&optional)).await;
        let note = finding_by_code(&findings, "rights");
        assert_eq!(note.severity, Note);
        for name in ["SCAN", "CLIENT SETNAME", "SCRIPT LOAD", "CLIENT KILL"] {
            assert!(note.what.contains(name), "{note}");
        }
    }
    assert_eq!(node.cli(&["DBSIZE"]).unwrap(), Reply::Integer(0), "the permission checks left keys behind");
}

#[tokio::test(flavor = "multi_thread")]
async fn renamed_command_is_reported() {
    let node = Node::start(&["--rename-command", "ZREM", "", "--rename-command", "CONFIG", ""]).unwrap();
    let findings = checked_findings(at(node.port())).await;
    assert_eq!(problems(&findings), ["commands"]);
    assert!(finding_by_code(&findings, "commands").what.contains("has no ZREM, or"), "{findings:?}");
    assert_eq!(finding_by_code(&findings, "config").severity, Note);
}

#[tokio::test(flavor = "multi_thread")]
async fn server_that_refuses_time_in_scripts_is_misconfigured() {
    // Scripts may not call ROLE.
    let node = Node::start(&["--rename-command", "TIME", "", "--rename-command", "ROLE", "TIME"]).unwrap();
    let error = locks(at(node.port())).mutex("m").acquire().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Misconfigured, "{error}");
    let findings = checked_findings(at(node.port())).await;
    assert_eq!(problems(&findings), ["commands"]);
    assert!(finding_by_code(&findings, "commands").what.contains("scripts call TIME"), "{findings:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn forbidden_checks_are_notes() {
    let node = Node::start(&["--maxmemory", "100mb", "--maxmemory-policy", "allkeys-lru"]).unwrap();
    let base_rules = ["~app:*", "&app:*", "+@all"];
    let findings = checked_findings(user(&node, &[&base_rules[..], &["-config"]].concat())).await;
    assert_eq!(problems(&findings), ["eviction"], "INFO also shows the policy");
    assert_eq!(finding_by_code(&findings, "config").severity, Note);
    assert_eq!(finding_by_code(&findings, "persistence").severity, Warning);
    let findings = checked_findings(user(&node, &[&base_rules[..], &["-config", "-info", "-acl"]].concat())).await;
    assert_eq!(problems(&findings), [""; 0]);
    let info = finding_by_code(&findings, "info");
    assert!(info.severity == Note && info.what.contains("eviction"), "{info}");
    assert_eq!(finding_by_code(&findings, "rights").severity, Fine);
}

#[tokio::test(flavor = "multi_thread")]
async fn diagnosis_uses_the_configured_user_and_tls() {
    let tls = Tls::start(&[]).unwrap();
    let ca = std::fs::read(&tls.certificates.ca).unwrap();
    let locker = at(tls.node.port()).ca(ca).username(LOCKER).password(LOCKER_PASSWORD).key_format("lock:{}").unwrap();
    let findings = checked_findings(locker).await;
    assert_eq!(problems(&findings), [""; 0]);
    assert_eq!(finding_by_code(&findings, "config").severity, Note);
    assert!(findings.iter().all(|finding| !["tls", "default-user"].contains(&finding.about)), "{findings:?}");
    let open = Node::start(&["--bind", "127.0.0.1", "--protected-mode", "no"]).unwrap();
    let findings = checked_findings(at(open.port())).await;
    assert!(
        findings.iter().all(|finding| finding.about != "default-user"),
        "only local clients can connect: {findings:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn sentinels_must_have_a_quorum() {
    let mut set = Sentinels::start(&[]).unwrap();
    let options_for = |sentinels: &[Node]| {
        RedisNode::sentinel(sentinels.iter().map(|node| format!("127.0.0.1:{}", node.port())), SERVICE).unwrap()
    };
    wait_for_replica(set.primary().unwrap()).await;
    let findings = checked_findings(options_for(&set.sentinels)).await;
    assert_eq!(problems(&findings), [""; 0]);
    let sentinels = finding_by_code(&findings, "sentinels");
    assert!(sentinels.severity == Fine && sentinels.what.contains("3 Sentinels, of which 2"), "{sentinels}");
    assert_eq!(finding_by_code(&findings, "replicas").severity, Note);
    let few = checked_findings(options_for(&set.sentinels[..1])).await;
    assert!(few.iter().any(|finding| finding.what.contains("1 of 3 Sentinels")), "{few:?}");

    for sentinel in &mut set.sentinels[1..] {
        sentinel.kill().unwrap();
    }
    let check = ["SENTINEL", "CKQUORUM", SERVICE];
    let lost = || set.sentinels[0].cli(&check).is_err();
    eventually("the quorum is lost", LONG, lost).await;
    let findings = checked_findings(options_for(&set.sentinels)).await;
    assert_eq!(problems(&findings), ["sentinel-quorum"]);
    let unreachable = findings.iter().filter(|finding| (finding.about, finding.severity) == ("sentinel", Warning));
    assert_eq!(unreachable.count(), 2, "{findings:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn advice_grants_only_the_keys_with_the_prefix() {
    let node = Node::start(&[]).unwrap();
    let findings = checked_findings(user(&node, &["+@all", "&*"]).key_format("pilotman:{}").unwrap()).await;
    let rights = findings.iter().find(|finding| finding.severity == Problem).unwrap();
    assert!(rights.advice.as_ref().unwrap().ends_with(" ~pilotman:*"), "{rights}");
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_primary_that_is_down_is_a_problem() {
    // The other nodes don't notice the failure during the test.
    let mut cluster = Cluster::start(&["--cluster-node-timeout", "120000"]).unwrap();
    let down = format!("127.0.0.1:{}", cluster.nodes[0].port());
    cluster.nodes[0].kill().unwrap();
    let findings =
        checked_findings(RedisNode::cluster([format!("127.0.0.1:{}", cluster.nodes[1].port())]).unwrap()).await;
    assert_eq!(problems(&findings), ["answer"]);
    let about_it: Vec<_> = findings.iter().filter(|finding| finding.node.as_ref() == Some(&down)).collect();
    assert_eq!(about_it, [finding_by_code(&findings, "answer")]);
    assert_eq!(findings.iter().filter(|finding| finding.about == "version").count(), 2, "the others are checked");
}

#[tokio::test(flavor = "multi_thread")]
async fn every_cluster_primary_is_checked() {
    let mut cluster = Cluster::start(&[]).unwrap();
    cluster.add_replica(0).unwrap();
    wait_for_replica(&cluster.nodes[0]).await;
    let options_for = |cluster: &Cluster| {
        RedisNode::cluster(cluster.nodes.iter().map(|node| format!("127.0.0.1:{}", node.port()))).unwrap()
    };
    let evicting = &cluster.nodes[1];
    for setting in [["maxmemory", "50mb"], ["maxmemory-policy", "allkeys-lru"]] {
        evicting.cli(&[&["CONFIG", "SET"], &setting[..]].concat()).unwrap();
    }
    let findings = checked_findings(options_for(&cluster)).await;
    let evicts: Vec<_> = findings.iter().filter(|finding| finding.severity == Problem).collect();
    assert_eq!((evicts.len(), evicts[0].about), (1, "eviction"), "{findings:?}");
    assert_eq!(evicts[0].node.as_deref(), Some(&*format!("127.0.0.1:{}", evicting.port())));
    assert_eq!(finding_by_code(&findings, "cluster").severity, Fine);
    for code in ["rights", "version", "clock"] {
        let fine = findings.iter().filter(|finding| (finding.about, finding.severity) == (code, Fine));
        assert_eq!(fine.count(), 3, "{code}: {findings:?}");
    }
    let replicas = |severity| {
        findings.iter().filter(|finding| (finding.about, finding.severity) == ("replicas", severity)).count()
    };
    assert_eq!((replicas(Note), replicas(Warning)), (1, 2), "one has a replica, two have none");

    cluster.nodes[2].cli(&["CLUSTER", "DELSLOTS", "16383"]).unwrap();
    let seed = RedisNode::cluster([format!("127.0.0.1:{}", cluster.nodes[2].port())]).unwrap();
    let down = || cluster.nodes[2].cli(&["CLUSTER", "INFO"]).unwrap().to_string().contains("cluster_state:fail");
    eventually("the node notices the missing slot", LONG, down).await;
    // The change would take time to reach the other primaries, so apply it there too.
    cluster.nodes[0].cli(&["CLUSTER", "DELSLOTS", "16383"]).unwrap();
    cluster.nodes[1].cli(&["CLUSTER", "DELSLOTS", "16383"]).unwrap();
    let findings = checked_findings(seed).await;
    assert!(problems(&findings).contains(&"cluster-slots"), "{findings:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn existing_clients_are_checked() {
    let node = Node::start(&[]).unwrap();
    let client = redis_client(&node);
    let findings = checked_findings(RedisNode::client(client)).await;
    assert_eq!(problems(&findings), [""; 0]);
    assert_eq!(finding_by_code(&findings, "rights").severity, Fine);
    let cluster = Cluster::start(&[]).unwrap();
    let urls = cluster.nodes.iter().map(Node::url);
    let client = pilotman_redis::redis::cluster::ClusterClient::new(urls.collect::<Vec<_>>()).unwrap();
    let findings = checked_findings(RedisNode::cluster_client(client)).await;
    assert_eq!(finding_by_code(&findings, "cluster").severity, Fine);
    assert_eq!(problems(&findings), [""; 0]);
}

fn redis_client(node: &Node) -> pilotman_redis::redis::Client {
    pilotman_redis::redis::Client::open(node.url()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn unreachable_server_is_an_error() {
    keep_defaults();
    let mut node = Node::start(&[]).unwrap();
    node.cli(&["ACL", "SETUSER", "job", "on", ">right-secret", "~*", "&*", "+@all"]).unwrap();
    let wrong = locks(at(node.port()).username("job").password("wrong-secret")).diagnose().await.unwrap_err();
    assert_error(&wrong, ErrorKind::Misconfigured, &["user name or password"]);
    node.freeze().unwrap();
    let hung = locks(at(node.port()).connect_timeout(ms(300))).diagnose().await.unwrap_err();
    assert_error(&hung, ErrorKind::Unavailable, &["within 300ms"]);
    node.thaw().unwrap();
    let closed = locks(at(node.port()));
    closed.close().await;
    assert_eq!(closed.diagnose().await.unwrap_err().kind(), ErrorKind::Closed);
    node.kill().unwrap();
    let gone = locks(at(node.port())).diagnose().await.unwrap_err();
    assert_error(&gone, ErrorKind::Unavailable, &[&node.port().to_string()]);
}

#[tokio::test(flavor = "multi_thread")]
async fn server_that_is_still_loading_is_an_error() {
    let delay = ["--key-load-delay", "100000", "--loading-process-events-interval-bytes", "1024"];
    let node = Node::start(&[&delay[..], &["--enable-debug-command", "yes", "--rdbcompression", "no"]].concat());
    let node = node.unwrap();
    node.cli(&["DEBUG", "POPULATE", "1000", "key", "1024"]).unwrap();
    let mut reload = node.connect().unwrap();
    std::thread::spawn(move || reload.call(&["DEBUG", "RELOAD"]));
    eventually("the server loads", LONG, || node.info("loading").unwrap() == "1").await;
    let error = locks(at(node.port()).connect_timeout(LONG)).diagnose().await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, &["still loading"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn slot_that_is_being_moved_is_a_warning() {
    let cluster = Cluster::start(&[]).unwrap();
    let from = cluster.owner(16000).unwrap();
    cluster.begin_move(16000, from, (from + 1) % 3).unwrap();
    let findings = checked_findings(RedisNode::from_url(&cluster.url()).unwrap()).await;
    let moving = finding_by_code(&findings, "cluster-slots");
    assert!(moving.severity == Warning && moving.what.contains("1 slot"), "{moving}");
    assert_eq!(moving.node, Some(format!("127.0.0.1:{}", cluster.nodes[from].port())));
}

/// Users are not replicated.
#[tokio::test(flavor = "multi_thread")]
async fn replica_that_lacks_the_user_is_a_warning() {
    let set = Replicated::start(1, &[]).unwrap();
    wait_for_replica(&set.primary).await;
    set.primary.cli(&["ACL", "SETUSER", "job", "on", ">secret", "~*", "&*", "+@all"]).unwrap();
    let mut findings = checked_findings(at(set.primary.port()).username("job").password("secret")).await;
    findings.retain(|finding| finding.node == Some(format!("127.0.0.1:{}", set.replicas[0].port())));
    assert_eq!(finding_by_code(&findings, "rights").severity, Warning);
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_is_not_blamed_for_the_login_of_an_existing_client() {
    let set = Replicated::start(1, &[]).unwrap();
    wait_for_replica(&set.primary).await;
    for node in [&set.replicas[0], &set.primary] {
        node.cli(&["CONFIG", "SET", "requirepass", "secret"]).unwrap();
    }
    let client = redis::Client::open(format!("redis://:secret@127.0.0.1:{}", set.primary.port())).unwrap();
    let findings = checked_findings(RedisNode::client(client)).await;
    assert_eq!(finding_by_code(&findings, "rights").severity, Fine);
    assert_eq!(finding_by_code(&findings, "replica-clock").severity, Note);
}

#[tokio::test(flavor = "multi_thread")]
async fn advised_rules_cover_a_prefix_with_pattern_characters() {
    let node = Node::start(&[]).unwrap();
    node.cli(&["ACL", "SETUSER", "job", "on", ">secret", "resetchannels", "+@all"]).unwrap();
    let options = || at(node.port()).username("job").password("secret").key_format("[app]{}").unwrap();
    let advice = finding_by_code(&checked_findings(options()).await, "rights").advice.clone().unwrap();
    node.cli(&advice.split(' ').collect::<Vec<_>>()).unwrap();
    assert!(locks(options()).mutex("m").try_acquire().await.unwrap().is_some());
}

/// After a failover, the new primary's clock decides when leases end.
#[tokio::test(flavor = "multi_thread")]
async fn a_replica_whose_clock_is_ahead_is_a_problem() {
    let primary = Node::start(&[]).unwrap();
    let replica = Node::start_with_clock(&["--replicaof", "127.0.0.1", &primary.port().to_string()]).unwrap();
    wait_for_replica(&primary).await;
    let clock = async || finding_by_code(&checked_findings(at(primary.port())).await, "replica-clock").clone();
    let fine = clock().await;
    assert_eq!((fine.severity, fine.node), (Fine, Some(format!("127.0.0.1:{}", replica.port()))));
    replica.step_clock(60).unwrap();
    let ahead = clock().await;
    assert!(ahead.severity == Problem && ahead.what.contains("ahead of that of its primary"), "{ahead}");
    replica.step_clock(-120).unwrap();
    assert_eq!(clock().await.severity, Warning);
}

#[tokio::test]
#[ignore = "long: it starts a replica"]
async fn wait_on_disk_needs_append_only_files_on_replicas() {
    let set = Replicated::start(1, &[]).unwrap();
    wait_for_replica(&set.primary).await;
    let options = at(set.primary.port()).wait_on_disk(1, ms(1000));
    assert!(problems(&checked_findings(options.clone()).await).contains(&"replica-disk"));
    set.replicas[0].cli(&["CONFIG", "SET", "appendonly", "yes", "appendfsync", "no"]).unwrap();
    assert!(problems(&checked_findings(options.clone()).await).contains(&"replica-disk"));
    set.replicas[0].cli(&["CONFIG", "SET", "appendfsync", "everysec"]).unwrap();
    assert!(!problems(&checked_findings(options).await).contains(&"replica-disk"));
}

#[tokio::test]
#[ignore = "long: it starts a server"]
async fn skipped_syncs_during_rewrites_are_a_warning() {
    let node =
        Node::start(&["--appendonly", "yes", "--appendfsync", "always", "--no-appendfsync-on-rewrite", "yes"]).unwrap();
    assert_eq!(finding_by_code(&checked_findings(at(node.port())).await, "persistence").severity, Warning);
}

#[tokio::test]
#[ignore = "long: it starts a server"]
async fn missing_replicas_are_reported_even_if_config_is_forbidden() {
    let node = Node::start(&["--min-replicas-to-write", "1"]).unwrap();
    assert_eq!(problems(&checked_findings(user(&node, &["~*", "&*", "+@all", "-config"])).await), ["min-replicas"]);
}

#[tokio::test]
#[ignore = "long: it starts two servers"]
async fn node_that_would_refuse_its_vote_is_reported() {
    let quorum = TestNodes::start_initialized(2).await;
    let membership = async |redlock| {
        let findings = quorum_locks(redlock).diagnose().await.unwrap();
        findings.iter().find(|finding| finding.about == "membership").map(|finding| finding.severity)
    };
    assert_eq!(membership(quorum.redlock()).await, None);
    assert_eq!(membership(quorum.redlock().name("other")).await, Some(Problem));
    assert_eq!(membership(quorum.redlock().longest_lease(LONG * 20)).await, Some(Problem));
    // A record with another run id looks like a restart, which starts a quarantine.
    let node = &quorum.0[0];
    let record = node.cli(&["GET", "pilotman:quorum"]).unwrap().to_string();
    node.cli(&["SET", "pilotman:quorum", &record.replace(&node.info("run_id").unwrap(), "0")]).unwrap();
    assert_eq!(membership(quorum.redlock()).await, Some(Warning), "no client has noticed the restart yet");
    quorum.ready().await;
    assert_eq!(membership(quorum.redlock()).await, Some(Warning));
    assert_eq!(membership(quorum.redlock().quarantine(false)).await, None);
    node.cli(&["FLUSHALL"]).unwrap();
    assert_eq!(membership(quorum.redlock()).await, Some(Warning), "no client has noticed the flush yet");
    assert_eq!(membership(quorum.redlock().quarantine(false)).await, None);
    quorum.0.iter().for_each(|node| drop(node.cli(&["FLUSHALL"]).unwrap()));
    assert_eq!(membership(quorum.redlock()).await, None, "unused nodes vote at once");
}

/// Each finding, what triggers it, and what clears it. Some are tested here, the rest in unit tests with recorded
/// replies.
const FINDINGS: [(&str, &str, &str); 31] = [
    ("answer", "a listed replica is killed", "the replica is started"),
    ("clock", "the server's clock is minutes off", "it agrees with this machine's clock"),
    ("clock-difference", "the clocks of two nodes differ", "they agree"),
    ("cluster", "CLUSTER INFO says fail; only two primaries", "it says ok; three primaries"),
    ("cluster-slots", "CLUSTER DELSLOTS", "all slots have a server"),
    ("commands", "a needed command is renamed", "no --rename-command"),
    ("config", "a user with -config", "+@all"),
    ("default-user", "a server on another machine needs no password", "a password; or only this machine can connect"),
    ("eviction", "maxmemory with an eviction policy", "noeviction"),
    ("info", "a user with -info", "+@all"),
    ("keys", "ten keys without an expiry, and no prefix", "prefix=app:"),
    ("membership", "another list of nodes; a longer longest-lease; a quarantine", "the recorded settings"),
    ("memory", "nine tenths of maxmemory are used", "less memory is used"),
    ("min-replicas", "min-replicas-to-write 0 on a primary with a replica", "min-replicas-to-write 1"),
    ("persistence", "no append-only file", "appendfsync always, or wait_on_disk with an append-only file"),
    ("quorum", "one of three nodes is missing", "all nodes answer"),
    ("replica-clock", "the clock of a replica is set forward", "it is set back"),
    ("replica-disk", "wait-on-disk with a replica that has no append-only file", "appendonly yes"),
    ("replica-lag", "a replica is silent for five seconds", "the replica reports again"),
    ("replicas", "fewer replicas than wait_replicas requires", "one more than it requires"),
    ("rights", "a user without ZADD, without the keys, without the channels", "ACL SETUSER as advised"),
    ("role", "replica-read-only no on a primary that can be demoted", "replica-read-only yes"),
    ("same-machine", "nodes with the same IP address", "nodes with different addresses"),
    ("same-server", "two nodes with the same run id", "different run ids"),
    ("saving", "a snapshot that failed", "save \"\", or stop-writes-on-bgsave-error no"),
    ("sentinel", "two Sentinels are killed", "all Sentinels run"),
    ("sentinel-quorum", "two Sentinels are killed", "all Sentinels run"),
    ("sentinels", "only one of three Sentinels is listed", "all three are listed"),
    ("tls", "an unencrypted connection to another machine", "TLS, or a server on this machine"),
    ("version", "wait_on_disk on Redis 7.0", "Redis 7.2"),
    ("versions", "nodes of two versions", "one version"),
];

#[test]
fn every_finding_is_listed_with_its_trigger_and_fix() {
    assert_all_findings_listed(env!("CARGO_MANIFEST_DIR"), &["doctor"], &FINDINGS);
}

#[tokio::test]
#[ignore = "long: it starts a server"]
async fn lossy_restart_is_a_warning_in_a_quorum_without_quarantine() {
    let quorum = TestNodes::start_initialized(1).await;
    for (quarantine, severity) in [(true, Note), (false, Warning)] {
        let findings = quorum_locks(quorum.redlock().quarantine(quarantine)).diagnose().await.unwrap();
        assert_eq!(findings.iter().find(|found| found.about == "persistence").unwrap().severity, severity);
    }
}

#[tokio::test]
#[ignore = "long: it starts a server"]
async fn only_dotnet_rw_needs_set_commands() {
    let node = Node::start(&[]).unwrap();
    node.cli(&["ACL", "SETUSER", "default", "-@set"]).unwrap();
    let server = || at(node.port());
    for (options, severity) in [(server().dotnet_semaphore(true), Fine), (server().dotnet_rw(true), Problem)] {
        assert_eq!(
            checked_findings(options).await.iter().find(|found| found.about == "rights").unwrap().severity,
            severity
        );
    }
}
