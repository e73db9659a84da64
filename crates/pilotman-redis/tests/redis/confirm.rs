//! Tests `wait_replicas` and `wait_on_disk`, which confirm a grant before it counts.

use futures_util::future::join_all;
use pilotman_core::{ErrorKind, HoldState, Primitive, Release};
use pilotman_redis::RedisBackend;
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::servers::redis::{Node, Replicated, ServerVersion};

use crate::common::layouts::{Layout, on_layouts};
use crate::common::{
    LONG, Records, assert_error, at, eventually, get, granted, is_kept_out, keys, locks, locks_at, ms, queued,
    retrying_waiter, waiter,
};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it starts the newest servers"]
async fn frozen_replica_prevents_confirmation_on_all_versions() {
    keep_defaults();
    for version in ServerVersion::available() {
        let mut set = Replicated::start_version(version, 1, &[]).unwrap();
        let locks = locks(at(set.primary.port()).wait_replicas(1, ms(500)));
        // Open the connection that confirms grants before freezing the replica.
        drop(locks.mutex("first").acquire().await.unwrap());
        set.replicas[0].freeze().unwrap();
        let error = locks.mutex("m").try_acquire().await.unwrap_err();
        assert_error(&error, ErrorKind::Unavailable, &["0 of 1 replicas"]);
        eventually("the unconfirmed grant is released", LONG, || get(&set.primary, "m").is_none()).await;
        set.replicas[0].thaw().unwrap();
        eventually("the replica catches up", LONG, || set.primary.info("slave0").unwrap().contains("lag=0")).await;
        let guard = locks.mutex("m").acquire().await.unwrap();
        assert!(get(&set.replicas[0], "m").is_some(), "{version:?}: the replica has it");
        assert_eq!(guard.release().await.unwrap(), Release::Released);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it starts the newest servers"]
async fn unsynced_grant_is_not_confirmed() {
    keep_defaults();
    // WAITAOF needs Redis 7.2.
    let too_old = [ServerVersion::OldestRedis, ServerVersion::Debian];
    for version in ServerVersion::available().into_iter().filter(|version| !too_old.contains(version)) {
        let node = Node::start_version(version, &["--appendonly", "yes", "--appendfsync", "no"]).unwrap();
        let locks = locks(at(node.port()).wait_on_disk(0, ms(500)));
        let error = locks.mutex("m").try_acquire().await.unwrap_err();
        assert_error(&error, ErrorKind::Unavailable, &["not on disk"]);
        node.cli(&["CONFIG", "SET", "appendfsync", "always"]).unwrap();
        let guard = locks.mutex("m").acquire().await.unwrap();
        assert_eq!(guard.release().await.unwrap(), Release::Released);
    }
}

/// The connection for confirmations is idle while its client waits for a lock, so the server might close it.
#[tokio::test(flavor = "multi_thread")]
async fn grant_is_confirmed_after_a_long_wait() {
    let set = Replicated::start(1, &[]).unwrap();
    let (holder, waiting) = (locks_at(set.primary.port()), locks(at(set.primary.port()).wait_replicas(1, ms(2000))));
    drop(waiting.mutex("first").acquire().await.unwrap());
    let confirmation_clients = || {
        let list = set.primary.cli(&["CLIENT", "LIST", "TYPE", "normal"]).unwrap().to_string();
        list.lines().filter(|line| line.contains("cmd=wait")).count()
    };
    assert_eq!(confirmation_clients(), 1);
    set.primary.cli(&["CONFIG", "SET", "timeout", "1"]).unwrap();
    let guard = holder.mutex("m").acquire().await.unwrap();
    let next = waiter(&waiting.mutex("m"));
    queued(&set.primary, "m", 1).await;
    eventually("the server closes the idle connection", LONG, || confirmation_clients() == 0).await;
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    let next = granted("the grant is confirmed over a new connection", LONG, next).await;
    assert_eq!(next.release().await.unwrap(), Release::Released);
    eventually("nothing is left", LONG, || keys(&set.primary).is_empty()).await;
}

#[tokio::test]
#[ignore = "long: it starts a replica"]
async fn confirmation_reconnects_with_the_rotated_password() {
    let set = Replicated::start(1, &[]).unwrap();
    let file = set.primary.directory().join("password");
    let rotate = |password: &str| {
        set.primary
            .cli(&["ACL", "SETUSER", "job", "on", "resetpass", &format!(">{password}"), "~*", "&*", "+@all"])
            .unwrap();
        std::fs::write(&file, password).unwrap();
    };
    rotate("first");
    let url = format!("{}?username=job&password-file={}", set.primary.url(), file.display());
    let locks = locks(pilotman_redis::RedisNode::from_url(&url).unwrap().wait_replicas(1, ms(2000)));
    let _first = locks.mutex("first").acquire().await.unwrap();
    rotate("second");
    assert_eq!(set.primary.cli(&["CLIENT", "KILL", "USER", "job", "TYPE", "normal"]).unwrap().integer(), Some(1));
    assert!(locks.mutex("second").try_acquire().await.unwrap().is_some());
}

/// With `appendfsync everysec`, a grant that first waited for an earlier confirmation would need two syncs, and time
/// out.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it starts the newest servers"]
async fn wait_for_the_disk_does_not_delay_later_grants() {
    let too_old = [ServerVersion::OldestRedis, ServerVersion::Debian];
    for version in ServerVersion::available().into_iter().filter(|version| !too_old.contains(version)) {
        let node = Node::start_version(version, &["--appendonly", "yes", "--appendfsync", "no"]).unwrap();
        let locks = locks(at(node.port()).wait_on_disk(0, LONG * 2));
        for (name, blocked) in [("first", "1"), ("second", "2")] {
            waiter(&locks.mutex(name));
            eventually("the grant waits for the disk", LONG, || {
                node.info("blocked_clients").unwrap().as_str() >= blocked
            })
            .await;
        }
    }
}

/// With the default timeouts, two waits would outlast the attempt, and its error would not name the replicas.
#[tokio::test(flavor = "multi_thread")]
async fn first_confirmation_waits_only_once_for_a_missing_replica() {
    let node = Node::start(&[]).unwrap();
    let error = locks(at(node.port()).wait_replicas(1, ms(200))).mutex("m").try_acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, &["0 of 1 replicas"]);
    let statistics = node.cli(&["INFO", "commandstats"]).unwrap().to_string();
    assert!(statistics.contains("cmdstat_wait:calls=1,"), "{statistics}");
}

#[tokio::test]
async fn hand_off_needs_a_confirmation() {
    on_layouts(Layout::is_mutex, async |layout, node| {
        let holder = layout.lock(node.port()).acquire().await.unwrap();
        let confirming = layout.client(at(node.port()).wait_replicas(1, ms(50)));
        let waiting = layout.enqueue(node, &confirming.mutex("m")).await;
        holder.finish().await.unwrap();
        assert!(is_kept_out(waiting).await, "{layout:?}: no replica has the grant");
    })
    .await;
}

#[tokio::test]
async fn renewal_needs_a_confirmation() {
    let sets = [false, true].map(|is_quorum| (is_quorum, Replicated::start(1, &[]).unwrap()));
    join_all(sets.map(async |(is_quorum, mut set)| {
        let layout = Layout { primitive: Primitive::Mutex, is_quorum, is_dotnet: false };
        let mutex = layout.client(at(set.primary.port()).wait_replicas(1, ms(300))).mutex("m").lease(ms(3000));
        let guard = granted("a confirmed grant", LONG, retrying_waiter(&mutex)).await;
        set.replicas[0].kill().unwrap();
        // One more renewal may have been confirmed already.
        let confirmed = guard.renewals() + 1;
        eventually("the hold is at risk", LONG, || {
            assert!(guard.renewals() <= confirmed, "{layout:?}: no replica has the renewal");
            guard.state() != HoldState::Held
        })
        .await;
    }))
    .await;
}

#[tokio::test]
async fn record_needs_a_confirmation() {
    let node = Node::start(&[]).unwrap();
    let records = Records::new(RedisBackend::new(at(node.port()).wait_replicas(1, ms(50))).unwrap());
    assert_error(&records.write(1, "started").await.unwrap_err(), ErrorKind::Unavailable, &["0 of 1 replicas"]);
}
