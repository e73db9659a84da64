//! Tests the `doctor` findings.

use pilotman_core::backend::{Finding, Severity};
use pilotman_testkit::findings::assert_all_findings_listed;
use pilotman_testkit::net::free_address;
use pilotman_testkit::servers::zookeeper::ZooKeeper as Server;
use pilotman_zookeeper::AccessControl;
use pilotman_zookeeper::zookeeper_client::{Acl, Acls, AuthId, CreateMode, Permission};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::common::{client, create_node, locks_with, ms, options, unique, zookeeper};

#[track_caller]
fn find<'a>(findings: &'a [Finding], about: &str) -> &'a Finding {
    findings.iter().find(|finding| finding.about == about).unwrap_or_else(|| panic!("{about}: {findings:#?}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_open_server_is_fine_with_notes() {
    let port = zookeeper();
    let findings = locks_with(options(port)).diagnose().await.unwrap();
    assert!(findings.iter().all(|finding| finding.severity <= Severity::Note), "{findings:#?}");
    assert!(find(&findings, "members").what.contains("standalone, version 3."), "{findings:#?}");
    assert_eq!(find(&findings, "ensemble").severity, Severity::Note);
    assert!(find(&findings, "bounds").what.contains("400ms to 60s"), "{findings:#?}");
    assert_eq!(find(&findings, "session time-out").severity, Severity::Fine);
    assert_eq!(find(&findings, "rights").severity, Severity::Fine);
    assert_eq!(find(&findings, "access").severity, Severity::Note);
}

#[tokio::test(flavor = "multi_thread")]
async fn timeout_below_server_minimum_is_a_warning() {
    let server = Server::start(&["minSessionTimeout=9000", "tickTime=4000"]).unwrap();
    let findings = locks_with(options(server.port()).session_timeout(ms(3000))).diagnose().await.unwrap();
    let finding = find(&findings, "session time-out");
    assert_eq!(finding.severity, Severity::Warning);
    assert!(finding.what.contains("9s at least"), "{finding}");
    assert!(findings.iter().all(|finding| finding.about != "tick"), "no follower is polled: {findings:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn long_tick_of_an_ensemble_is_a_problem() {
    for (tick, severity) in [(6000, Severity::Problem), (200, Severity::Fine)] {
        let member = tokio::net::TcpListener::bind(free_address()).await.unwrap();
        let hosts = [member.local_addr().unwrap().to_string(), format!("127.0.0.1:{}", zookeeper())];
        let answer = format!("Mode: follower\ntickTime={tick}\nminSessionTimeout=400\nmaxSessionTimeout=60000\n");
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = member.accept().await {
                if stream.read_u32().await.is_ok_and(|word| matches!(&word.to_be_bytes(), b"srvr" | b"conf")) {
                    let _ = stream.write_all(answer.as_bytes()).await;
                }
            }
        });
        let findings = locks_with(pilotman_zookeeper::ZooKeeper::hosts(hosts).unwrap()).diagnose().await.unwrap();
        assert_eq!(find(&findings, "tick").severity, severity, "{findings:#?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn byte_quota_without_room_for_a_lock_is_a_problem() {
    let server = Server::start(&["enforceQuota=true"]).unwrap();
    let (client, mode) = (client(server.port()).await, CreateMode::Persistent.with_acls(Acls::anyone_all()));
    for (bytes, has_room) in [(20, false), (2000, true)] {
        let (directory, quota) = (format!("/q{bytes}"), format!("/zookeeper/quota/q{bytes}"));
        create_node(&client, &directory).await;
        create_node(&client, &quota).await;
        let limits = format!("count=-1,bytes=-1=;byteHardLimit={bytes}");
        client.create(&format!("{quota}/zookeeper_limits"), limits.as_bytes(), &mode).await.unwrap();
        client.create(&format!("{quota}/zookeeper_stats"), b"count=0,bytes=0", &mode).await.unwrap();
        let locks = locks_with(options(server.port()).directory(directory).unwrap());
        let findings = locks.diagnose().await.unwrap();
        // ZooKeeper 3.5 has no hard quotas.
        let works = has_room || find(&findings, "members").what.contains("version 3.5.");
        assert_eq!(find(&findings, "rights").what.contains("quota"), !works, "{findings:#?}");
        assert_eq!(locks.mutex("m").acquire().await.is_ok(), works);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_rights_are_a_problem() {
    let port = zookeeper();
    let (client, name) = (client(port).await, unique("rights"));
    create_node(&client, &format!("/{name}")).await;
    let closed = [Acl::new(Permission::READ, AuthId::anyone())];
    let node_options = CreateMode::Persistent.with_acls(Acls::new(&closed));
    client.create(&format!("/{name}/closed"), b"", &node_options).await.unwrap();
    let zookeeper = options(port).directory(format!("/{name}/closed")).unwrap();
    let findings = locks_with(zookeeper).diagnose().await.unwrap();
    let finding = find(&findings, "rights");
    assert_eq!(finding.severity, Severity::Problem);
    assert!(finding.what.contains("no permission to create"), "{finding}");
    // A missing directory is fine if the client may create it.
    let findings = locks_with(options(port).directory(format!("/{name}/new/deep")).unwrap()).diagnose().await.unwrap();
    assert_eq!(find(&findings, "rights").severity, Severity::Fine, "{findings:#?}");
}

/// zookeeper.md requires create and delete permission (`cd`) on the directory, and also read and write (`cdrw`) on the
/// lock nodes.
#[tokio::test(flavor = "multi_thread")]
async fn documented_permissions_suffice() {
    let port = zookeeper();
    let (client, name) = (client(port).await, unique("least"));
    let minimal_acl =
        [Acl::new(Permission::CREATE | Permission::DELETE, AuthId::new("digest", "me:CkqrY5jjJBnObUhMNbd4/OO0J9Y="))];
    client.create(&format!("/{name}"), b"", &CreateMode::Persistent.with_acls(Acls::new(&minimal_acl))).await.unwrap();
    let zookeeper = options(port).digest("me", "hunter2").directory(format!("/{name}")).unwrap();
    let locks = locks_with(zookeeper.acl([AccessControl::parse("auth::cdrw").unwrap()]).unwrap());
    assert_eq!(find(&locks.diagnose().await.unwrap(), "rights").severity, Severity::Fine);
    for guard in [
        locks.mutex("m").acquire().await.unwrap(),
        locks.rw_lock("r").read().await.unwrap(),
        locks.rw_lock("w").write().await.unwrap(),
        locks.semaphore("s", 2).acquire().await.unwrap(),
    ] {
        guard.ensure_held().unwrap();
        guard.release().await.unwrap();
    }
    locks.close().await;
    locks_with(options(port).digest("me", "hunter2").chroot(format!("/{name}")).unwrap()).check().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn each_permission_is_checked() {
    let (port, client) = (zookeeper(), client(zookeeper()).await);
    for (directory_rights, node_rights, severity, text) in [
        (Permission::ALL, "cdw", Severity::Problem, "no permission to read"),
        (Permission::ALL, "cdr", Severity::Warning, "can't write"),
        (Permission::ALL, "crw", Severity::Problem, "no permission to delete"),
        (Permission::CREATE, "cdrw", Severity::Warning, "empty node"),
    ] {
        let (path, acl) = (format!("/{}", unique("each")), [Acl::new(directory_rights, AuthId::anyone())]);
        client.create(&path, b"", &CreateMode::Persistent.with_acls(Acls::new(&acl))).await.unwrap();
        let acl = AccessControl::parse_list(&format!("world:anyone:{node_rights}")).unwrap();
        let findings = locks_with(options(port).directory(path).unwrap().acl(acl).unwrap()).diagnose().await.unwrap();
        let rights = find(&findings, "rights");
        assert!(rights.severity == severity && rights.what.contains(text), "{node_rights}: {rights}");
        assert_eq!(find(&findings, "access").severity == Severity::Note, node_rights.contains('d'), "{node_rights}");
    }
}

/// Access control lists don't apply to the superuser.
#[tokio::test(flavor = "multi_thread")]
async fn the_superuser_has_all_rights() {
    let server =
        Server::start(&["DigestAuthenticationProvider.superDigest=super:V1o6/gHR24bI2f+NOZanWPgr+eg="]).unwrap();
    let client = client(server.port()).await;
    let read_only = [Acl::new(Permission::READ, AuthId::anyone())];
    client.create("/closed", b"", &CreateMode::Persistent.with_acls(Acls::new(&read_only))).await.unwrap();
    let closed = |zookeeper: pilotman_zookeeper::ZooKeeper| locks_with(zookeeper.directory("/closed").unwrap());
    let findings = closed(options(server.port()).digest("super", "hunter2")).diagnose().await.unwrap();
    assert_eq!(find(&findings, "rights").severity, Severity::Fine, "{findings:#?}");
    let superuser = options(server.port()).digest("super", "hunter2");
    let locks = closed(superuser.acl([AccessControl::parse("world:anyone:r").unwrap()]).unwrap());
    locks.mutex("m").acquire().await.unwrap().release().await.unwrap();
    let findings = closed(options(server.port())).diagnose().await.unwrap();
    assert_eq!(find(&findings, "rights").severity, Severity::Problem, "{findings:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn digest_without_tls_is_a_warning() {
    let port = zookeeper();
    let name = unique("auth");
    let ours = || options(port).digest("me", "hunter2").directory(format!("/{name}")).unwrap();
    let locks = locks_with(ours().acl([AccessControl::creator()]).unwrap());
    let guard = locks.mutex("m").acquire().await.unwrap();
    let findings = locks.diagnose().await.unwrap();
    assert_eq!(find(&findings, "secrets").severity, Severity::Warning);
    assert_eq!(find(&findings, "rights").severity, Severity::Fine, "{findings:#?}");
    assert_eq!(find(&findings, "access").severity, Severity::Fine);
    assert!(!format!("{findings:?}").contains("hunter2"));
    let stranger = locks_with(options(port).directory(format!("/{name}")).unwrap()).diagnose().await.unwrap();
    assert_eq!(find(&stranger, "rights").severity, Severity::Problem, "{stranger:#?}");
    guard.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn two_standalone_servers_are_a_problem() {
    let port = zookeeper();
    let other = Server::start(&[]).unwrap();
    let hosts = [format!("127.0.0.1:{port}"), other.address()];
    let zookeeper = pilotman_zookeeper::ZooKeeper::hosts(hosts).unwrap().session_timeout(ms(3000));
    let findings = locks_with(zookeeper).diagnose().await.unwrap();
    assert_eq!(find(&findings, "ensemble").severity, Severity::Problem, "{findings:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn one_server_under_two_names_is_no_problem() {
    let hosts = ["127.0.0.1", "localhost"].map(|name| format!("{name}:{}", zookeeper()));
    let findings = locks_with(pilotman_zookeeper::ZooKeeper::hosts(hosts).unwrap()).diagnose().await.unwrap();
    assert_eq!(find(&findings, "ensemble").severity, Severity::Note, "{findings:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_does_not_answer_is_a_warning() {
    let port = zookeeper();
    // Port 1 is reserved, so nobody listens there.
    let hosts = [format!("127.0.0.1:{port}"), "127.0.0.1:1".to_owned()];
    let zookeeper = pilotman_zookeeper::ZooKeeper::hosts(hosts).unwrap().session_timeout(ms(3000));
    let findings = locks_with(zookeeper).diagnose().await.unwrap();
    let with_severity =
        |severity: Severity| findings.iter().find(|finding| finding.about == "members" && finding.severity == severity);
    assert!(with_severity(Severity::Warning).unwrap().to_string().contains("127.0.0.1:1"), "{findings:#?}");
    assert!(with_severity(Severity::Fine).unwrap().to_string().contains(&port.to_string()), "{findings:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn read_only_member_is_a_warning() {
    let member = tokio::net::TcpListener::bind(free_address()).await.unwrap();
    let hosts = [member.local_addr().unwrap().to_string(), format!("127.0.0.1:{}", zookeeper())];
    // A read-only member answers four-letter commands, and closes the connections of clients that want to write.
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = member.accept().await {
            if stream.read_u32().await.is_ok_and(|word| &word.to_be_bytes() == b"srvr") {
                stream.write_all(b"Mode: read-only\n").await.unwrap();
            }
        }
    });
    let findings = locks_with(pilotman_zookeeper::ZooKeeper::hosts(hosts).unwrap()).diagnose().await.unwrap();
    let finding = find(&findings, "members");
    assert!(finding.severity == Severity::Warning && finding.what.contains("read-only"), "{finding}");
}

/// Each finding, the setups that trigger it, and the setup that clears it. Some findings are tested in the modules
/// `ensemble` and `bad_input`.
const TESTED_FINDINGS: [(&str, &str, &str); 8] = [
    ("access", "a list that lets everybody do everything; assume-path-exists", "auth::cdrwa"),
    ("bounds", "a member with a shorter maxSessionTimeout; TLS", "a member with the same limits"),
    ("ensemble", "two standalone servers; one server", "all members of one ensemble"),
    ("members", "a port where nobody listens; TLS", "a running server on that port"),
    ("rights", "a node without the right to create; local sessions; assume-path-exists", "another user"),
    ("secrets", "a digest without TLS", "TLS, or no digest"),
    ("session time-out", "minSessionTimeout above the requested timeout", "minSessionTimeout below it"),
    ("tick", "a follower with a tick of 6 s for a session of 10 s", "a tick of 0.2 s"),
];

#[test]
fn each_finding_has_a_test() {
    assert_all_findings_listed(env!("CARGO_MANIFEST_DIR"), &["admin/doctor"], &TESTED_FINDINGS);
}

/// The permission to delete a node comes from its parent's access control list. The option `acl` doesn't change the
/// list of an existing parent.
#[tokio::test(flavor = "multi_thread")]
async fn existing_parents_are_not_reported_as_protected() {
    let (client, name) = (client(zookeeper()).await, unique("open"));
    create_node(&client, &format!("/{name}")).await;
    let ours = options(zookeeper()).digest("me", "hunter2").assume_path_exists(true);
    let locks = locks_with(ours.acl([AccessControl::creator()]).unwrap());
    let _guard = locks.mutex(&name).acquire().await.unwrap();
    client.delete(&format!("/{name}/lock-0000000000"), None).await.unwrap();
    assert_eq!(find(&locks.diagnose().await.unwrap(), "access").severity, Severity::Note);
}

/// Curator's layout uses container nodes, which the servers delete themselves.
#[tokio::test(flavor = "multi_thread")]
async fn curator_layout_needs_no_delete_permission_on_the_directory() {
    let (path, acl) = (format!("/{}", unique("containers")), [Acl::new(Permission::CREATE, AuthId::anyone())]);
    client(zookeeper()).await.create(&path, b"", &CreateMode::Persistent.with_acls(Acls::new(&acl))).await.unwrap();
    let locks = locks_with(options(zookeeper()).directory(path).unwrap().layout(pilotman_zookeeper::Layout::Curator));
    assert_eq!(find(&locks.diagnose().await.unwrap(), "rights").severity, Severity::Fine);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mask_that_matches_any_address_is_no_protection() {
    for (entry, severity) in [("ip:0.0.0.0/0:cdrwa", Severity::Note), ("ip:127.0.0.0/10:cdrwa", Severity::Fine)] {
        let locks = locks_with(options(zookeeper()).acl([AccessControl::parse(entry).unwrap()]).unwrap());
        assert_eq!(find(&locks.diagnose().await.unwrap(), "access").severity, severity, "{entry}");
    }
}
