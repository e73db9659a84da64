//! Tests coexistence with other clients' nodes: Curator-style locks and plain data.

use pilotman_core::{ErrorKind, Primitive};
use pilotman_testkit::proxy::Proxy;
use pilotman_testkit::servers::zookeeper::ask;
use pilotman_zookeeper::zookeeper_client::{Acl, Acls, AuthId, CreateMode, LockOptions, LockPrefix, Permission};
use pilotman_zookeeper::{AccessControl, Layout};

use crate::common::{
    children, client, create_node, eventually, locks, locks_with, ms, options, unique, wait_for_grant, wait_for_queue,
    waiter, zookeeper,
};

#[tokio::test(flavor = "multi_thread")]
async fn curator_mutex_shares_the_queue() {
    let port = zookeeper();
    let (client, name) = (client(port).await, unique("curator"));
    let path = format!("/{name}");
    let ours = locks_with(options(port).layout(Layout::Curator));
    let theirs = || {
        let (client, path) = (client.clone(), path.clone());
        async move {
            let prefix = LockPrefix::new_curator(&path, "lock-").unwrap();
            let lock = client.lock(prefix, b"", LockOptions::new(Acls::anyone_all())).await.unwrap();
            lock.into_owned()
        }
    };
    let guard = ours.mutex(&name).acquire().await.unwrap();
    let node = children(&client, &path).await.remove(0);
    assert!(node.starts_with("_c_") && node.contains("-lock-"), "{node}");
    let waiting = tokio::spawn(theirs());
    wait_for_queue(&client, &path, 2).await;
    assert!(!waiting.is_finished());
    // Use another session, to avoid a local hand-off.
    let second = locks_with(options(port).layout(Layout::Curator));
    let next = waiter(&second.mutex(&name));
    wait_for_queue(&client, &path, 3).await;
    guard.release().await.unwrap();
    let lock = tokio::time::timeout(crate::common::WAIT_LIMIT, waiting).await.unwrap().unwrap();
    // The second waiter is still queued.
    wait_for_queue(&client, &path, 2).await;
    assert!(!next.is_finished());
    client.delete(lock.lock_path(), None).await.unwrap();
    let (guard, _) = wait_for_grant(next).await;
    guard.release().await.unwrap();
    ours.close().await;
    second.close().await;
}

/// To downgrade a write lock, Curator creates a reader node with the writer's sequence number. That puts the reader
/// ahead of existing waiters.
#[tokio::test(flavor = "multi_thread")]
async fn writer_waits_for_downgraded_writer() {
    let port = zookeeper();
    let (client, name) = (client(port).await, unique("downgrade"));
    let path = format!("/{name}");
    create_node(&client, &path).await;
    let writer = format!("{path}/_c_11111111-1111-1111-1111-111111111111-__WRIT__");
    let sequential = CreateMode::EphemeralSequential.with_acls(Acls::anyone_all());
    let number = client.create(&writer, b"", &sequential).await.unwrap().1;
    let ours = locks_with(options(port).layout(Layout::Curator));
    let waiting = waiter(ours.rw_lock(&name).writer());
    wait_for_queue(&client, &path, 2).await;
    let reader = format!("{path}/_c_22222222-2222-2222-2222-222222222222-__READ__{number}");
    client.create(&reader, b"", &CreateMode::Ephemeral.with_acls(Acls::anyone_all())).await.unwrap();
    client.delete(&format!("{writer}{number}"), None).await.unwrap();
    eventually("the writer watches the reader", || async {
        assert!(!waiting.is_finished(), "the writer must wait for the reader");
        ask(port, "wchp").unwrap().contains(&reader)
    })
    .await;
    client.delete(&reader, None).await.unwrap();
    wait_for_grant(waiting).await.0.release().await.unwrap();
    ours.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn data_named_like_a_lock_is_an_error_and_is_kept() {
    let port = zookeeper();
    let (client, name) = (client(port).await, unique("data"));
    let node = format!("/{name}/lock-0000000000");
    create_node(&client, &format!("/{name}")).await;
    client.create(&node, b"hunter2", &CreateMode::Persistent.with_acls(Acls::anyone_all())).await.unwrap();
    let locks = locks(port);
    let mutex = locks.mutex(&name);
    for error in [mutex.try_acquire().await.unwrap_err(), mutex.acquire().await.unwrap_err()] {
        assert_eq!(error.kind(), ErrorKind::Misconfigured, "{error}");
        assert!(error.to_string().contains("not a lock") && !error.to_string().contains("hunter2"), "{error}");
    }
    assert_eq!(locks.inspect(&name, Primitive::Mutex).await.unwrap().holders, []);
    assert_eq!(locks.force_release(&name, Primitive::Mutex).await.unwrap(), []);
    assert_eq!(client.get_data(&node).await.unwrap().0, b"hunter2");
    locks.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn force_release_spares_a_later_holder() {
    let port = zookeeper();
    let (name, locks, admin) = (unique("shown"), locks(port), locks_with(options(port)));
    let holders = || async { admin.inspect(&name, Primitive::Mutex).await.unwrap().holders };
    let first = locks.mutex(&name).acquire().await.unwrap();
    let shown = holders().await;
    first.release().await.unwrap();
    // Node timestamps have a resolution of one millisecond.
    tokio::time::sleep(ms(5)).await;
    let second = locks.mutex(&name).acquire().await.unwrap();
    assert_eq!(admin.force_release_of(&name, Primitive::Mutex, &shown).await.unwrap(), []);
    second.ensure_held().unwrap();
    let shown = holders().await;
    assert_eq!(admin.force_release_of(&name, Primitive::Mutex, &shown).await.unwrap(), shown);
    second.lost().await;
    locks.close().await;
    admin.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_with_data_outlives_a_lock_with_the_same_name() {
    let (client, locks, name) = (client(zookeeper()).await, locks(zookeeper()), unique("config"));
    let path = format!("/{name}");
    client.create(&path, b"settings", &CreateMode::Persistent.with_acls(Acls::anyone_all())).await.unwrap();
    locks.mutex(&name).acquire().await.unwrap().release().await.unwrap();
    locks.close().await;
    assert_eq!(client.get_data(&path).await.unwrap().0, b"settings");
}

#[tokio::test(flavor = "multi_thread")]
async fn data_named_like_a_permit_is_an_error() {
    let (client, locks, name) = (client(zookeeper()).await, locks(zookeeper()), unique("permit"));
    create_node(&client, &format!("/{name}")).await;
    create_node(&client, &format!("/{name}/semaphore-0000000000")).await;
    let semaphore = locks.semaphore(&name, 1);
    for error in [semaphore.try_acquire().await.unwrap_err(), semaphore.acquire_timeout(ms(20_000)).await.unwrap_err()]
    {
        assert!(error.to_string().contains("not a lock"), "{error}");
    }
    wait_for_queue(&client, &format!("/{name}"), 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unreadable_data_is_not_shown_as_a_lock() {
    let (client, locks, name) = (client(zookeeper()).await, locks(zookeeper()), unique("hidden"));
    let (node, acl) = (format!("/{name}/lock-0000000000"), [Acl::new(Permission::WRITE, AuthId::anyone())]);
    create_node(&client, &format!("/{name}")).await;
    client.create(&node, b"x", &CreateMode::Persistent.with_acls(Acls::new(&acl))).await.unwrap();
    let holders = locks.inspect(&name, Primitive::Mutex).await.unwrap().holders;
    match client.check_stat(&node).await {
        Ok(_) => assert_eq!(holders, []),
        // Newer servers hide that the node is persistent.
        Err(_) => assert!(holders[0].owner.contains("may not be a lock"), "{holders:?}"),
    }
}

/// Since ZooKeeper 3.8.4 and 3.9.2, `exists` needs the read permission. Debian's 3.8.0 allows the call without that
/// permission, but then sends no watch event.
#[tokio::test(flavor = "multi_thread")]
async fn unreadable_permit_is_shown_as_held() {
    let (port, name) = (zookeeper(), unique("permit"));
    create_node(&client(port).await, &format!("/{name}")).await;
    let private = locks_with(options(port).digest("me", "hunter2").acl([AccessControl::creator()]).unwrap());
    let _guard = private.semaphore(&name, 1).acquire().await.unwrap();
    let status = locks(port).inspect(&name, Primitive::Mutex).await.unwrap();
    assert_eq!((status.holders.len(), status.waiters), (1, Some(0)), "{status:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn waiter_gets_lock_after_unreadable_holder() {
    let (port, name) = (zookeeper(), unique("private"));
    let (client, path) = (client(port).await, format!("/{name}"));
    create_node(&client, &path).await;
    let private = locks_with(options(port).digest("me", "hunter2").acl([AccessControl::creator()]).unwrap());
    let (guard, others) = (private.mutex(&name).acquire().await.unwrap(), locks(port));
    others.check().await.unwrap();
    assert!(tokio::time::timeout(ms(900), others.mutex(&name).acquire()).await.is_err());
    wait_for_queue(&client, &path, 1).await;
    let waiting = waiter(&others.mutex(&name));
    wait_for_queue(&client, &path, 2).await;
    guard.release().await.unwrap();
    wait_for_grant(waiting).await.0.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: a waiter waits for more than a second"]
async fn inspect_counts_hold_time_from_the_grant() {
    let (ours, others, name) = (locks(zookeeper()), locks(zookeeper()), unique("since"));
    let guard = others.mutex(&name).acquire().await.unwrap();
    let waiting = waiter(&ours.mutex(&name));
    wait_for_queue(&client(zookeeper()).await, &format!("/{name}"), 2).await;
    tokio::time::sleep(ms(10)).await;
    let during_wait = std::time::SystemTime::now();
    tokio::time::sleep(ms(1100)).await;
    guard.release().await.unwrap();
    let _guard = wait_for_grant(waiting).await;
    assert!(ours.inspect(&name, Primitive::Mutex).await.unwrap().holders[0].since > Some(during_wait));
}

/// With `znode.container.maxNeverUsedIntervalMs`, the servers delete containers that never had a child.
#[tokio::test(flavor = "multi_thread")]
async fn records_are_not_containers() {
    const CREATE_CONTAINER: u32 = 19;
    let (proxy, name) = (Proxy::in_front_of(zookeeper()).unwrap(), unique("job"));
    let path = format!("/pilotman-records/job%2F{name}");
    // Only the create request shows the type of a node. To detect a `createContainer` request, tell the proxy to drop
    // the reply to it, and check later that no reply was dropped.
    let length = u32::try_from(path.len()).unwrap();
    proxy.lose_reply([&CREATE_CONTAINER.to_be_bytes(), &length.to_be_bytes(), path.as_bytes()].concat(), 0);
    let locks = locks_with(options(proxy.port()).layout(Layout::Curator));
    let outcome =
        locks.mutex(&name).job().at_least(ms(60_000)).run(async |_| Ok::<_, std::io::Error>(())).await.unwrap();
    assert!(!outcome.is_skipped());
    assert!(client(zookeeper()).await.check_stat(&path).await.unwrap().is_some());
    assert_eq!(proxy.lost_replies(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn data_named_like_a_semaphore_waiter_is_an_error() {
    let client = client(zookeeper()).await;
    for (layout, queue, marker) in [(Layout::DotNet, "", "semaphore"), (Layout::Curator, "/leases", "lease")] {
        let (locks, name) = (locks_with(options(zookeeper()).layout(layout)), unique("waiter"));
        for number in 0..2 {
            let path = format!("/{name}{queue}/{marker}-{number:010}");
            client.mkdir(&path, &CreateMode::Persistent.with_acls(Acls::anyone_all())).await.unwrap();
        }
        let error = locks.semaphore(&name, 1).acquire_timeout(ms(20_000)).await.unwrap_err();
        assert!(error.to_string().contains("not a lock"), "{error}");
    }
}

/// Jobs read the server's time by writing to a shared node. That node gets the first user's access control list, so the
/// second user can't write to it.
#[tokio::test(flavor = "multi_thread")]
async fn users_with_private_nodes_can_all_run_jobs() {
    let (client, chroot) = (client(zookeeper()).await, format!("/{}", unique("users")));
    create_node(&client, &chroot).await;
    create_node(&client, &format!("{chroot}/pilotman-records")).await;
    for user in ["first", "second"] {
        let ours = options(zookeeper()).chroot(&chroot).unwrap().digest(user, "hunter2");
        let locks = locks_with(ours.acl([AccessControl::creator()]).unwrap());
        let job = locks.mutex(user).job().at_least(ms(600_000));
        for is_skipped in [false, true] {
            assert_eq!(job.run(|_| async {}).await.unwrap().is_skipped(), is_skipped, "{user}");
        }
    }
}

/// An empty node can be another program's flag or chroot.
#[tokio::test(flavor = "multi_thread")]
async fn empty_node_is_deleted_only_if_a_lock_created_it() {
    let (client, locks) = (client(zookeeper()).await, locks(zookeeper()));
    let (flag, own) = (unique("flag"), unique("own"));
    create_node(&client, &format!("/{flag}")).await;
    for name in [&flag, &own] {
        locks.mutex(name).acquire().await.unwrap().release().await.unwrap();
    }
    locks.close().await;
    let own = format!("/{own}");
    eventually("the lock's node is deleted", || async { client.check_stat(&own).await.unwrap().is_none() }).await;
    assert!(client.check_stat(&format!("/{flag}")).await.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn owner_is_shown_whole_and_only_control_characters_are_escaped() {
    let (client, name) = (client(zookeeper()).await, unique("owner"));
    let labels = format!(r#"ticket="Bob's try" user=DOM\me long={}"#, "x".repeat(90));
    let owner = format!("pid 4194304 on {} {labels}", "h".repeat(64));
    create_node(&client, &format!("/{name}")).await;
    let ephemeral = CreateMode::EphemeralSequential.with_acls(Acls::anyone_all());
    client.create(&format!("/{name}/lock-"), format!("{owner}\x1b").as_bytes(), &ephemeral).await.unwrap();
    let holders = locks(zookeeper()).inspect(&name, Primitive::Mutex).await.unwrap().holders;
    assert_eq!(holders[0].owner, format!("{owner}\\u{{1b}}"));
}

#[tokio::test(flavor = "multi_thread")]
async fn client_with_too_few_permissions_leaves_no_unusable_node() {
    let client = client(zookeeper()).await;
    let check = async |layout: Layout| {
        let chroot = format!("/{}", unique("denied"));
        create_node(&client, &chroot).await;
        let with = |permissions: &str| {
            let acl = AccessControl::parse_list(&format!("world:anyone:{permissions}")).unwrap();
            locks_with(options(zookeeper()).layout(layout).chroot(&chroot).unwrap().acl(acl).unwrap())
        };
        let (unreadable, unwritable, correct) = (with("cdw"), with("cdr"), with("cdrw"));
        for lock in [&*unreadable.mutex("m"), &*unreadable.semaphore("s", 2)] {
            assert_eq!(lock.acquire().await.unwrap_err().kind(), ErrorKind::Misconfigured);
            assert_eq!(lock.try_acquire().await.unwrap_err().kind(), ErrorKind::Misconfigured);
            assert_eq!(children(&client, &chroot).await, [""; 0]);
        }
        let job = |locks: &pilotman_core::Locks| locks.mutex("m").job().at_least(ms(600_000));
        // Whether or not the job counts as failed, its record can't be written.
        let _ = job(&unwritable).run(|_| async {}).await;
        assert_eq!(children(&client, &format!("{chroot}/pilotman-records")).await, [""; 0]);
        assert!(!job(&correct).run(|_| async {}).await.unwrap().is_skipped());
        // The record exists now, so the next client creates a node to read the server's clock.
        assert!(job(&unwritable).run(|_| async {}).await.is_err());
        assert_eq!(children(&client, &format!("{chroot}/pilotman-records")).await, ["job%2Fm"]);
    };
    // Side by side, because a job repeats a refused write for two operation timeouts.
    tokio::join!(check(Layout::DotNet), check(Layout::Curator));
}

#[tokio::test(flavor = "multi_thread")]
async fn acl_without_delete_permission_creates_no_lock_node() {
    let client = client(zookeeper()).await;
    for layout in [Layout::DotNet, Layout::Curator] {
        let directory = format!("/{}", unique("undeletable"));
        let acl = AccessControl::parse_list("world:anyone:crw").unwrap();
        let locks = locks_with(options(zookeeper()).layout(layout).directory(&directory).unwrap().acl(acl).unwrap());
        for lock in [&*locks.mutex("m"), &*locks.semaphore("s", 2)] {
            let error = lock.acquire().await.unwrap_err();
            assert!(error.kind() == ErrorKind::Misconfigured && error.to_string().contains("option acl"), "{error}");
            assert!(client.check_stat(&directory).await.unwrap().is_none());
        }
        // An existing node has its own list.
        create_node(&client, &directory).await;
        create_node(&client, &format!("{directory}/m")).await;
        locks.mutex("m").acquire().await.unwrap().release().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_release_names_the_node_of_the_lock() {
    let (client, name) = (client(zookeeper()).await, unique("kept"));
    let acl = [Acl::new(Permission::CREATE | Permission::READ, AuthId::anyone())];
    client.create(&format!("/{name}"), b"", &CreateMode::Persistent.with_acls(Acls::new(&acl))).await.unwrap();
    let locks = locks_with(options(zookeeper()));
    let error = locks.mutex(&name).acquire().await.unwrap().release().await.unwrap_err().to_string();
    assert!(error.contains(&format!("the node /{name}")) && !error.contains("/lock-"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn many_locks_are_listed_in_order_under_load() {
    let locks = locks_with(options(zookeeper()).directory(format!("/{}", unique("many"))).unwrap());
    let (names, mut guards): (Vec<_>, Vec<_>) = ((0..40).map(|number| format!("{number:02}")).collect(), Vec::new());
    for name in &names {
        guards.push(locks.mutex(name).acquire().await.unwrap());
    }
    let listed: Vec<_> = locks.list().await.unwrap().into_iter().filter_map(|lock| lock.name).collect();
    assert_eq!(listed, names);
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_only_ends_like_a_curator_lock_is_flagged_and_its_data_is_hidden() {
    let port = zookeeper();
    let (client, name) = (client(port).await, unique("blocks"));
    create_node(&client, &format!("/{name}")).await;
    let mode = CreateMode::EphemeralSequential.with_acls(Acls::anyone_all());
    client.create(&format!("/{name}/block-"), b"secret", &mode).await.unwrap();
    let locks = locks_with(options(port).layout(Layout::Curator));
    let holders = locks.inspect(&name, Primitive::Mutex).await.unwrap().holders;
    assert!(holders[0].owner.contains("may not be a lock") && !holders[0].owner.contains("secret"), "{holders:?}");
}
