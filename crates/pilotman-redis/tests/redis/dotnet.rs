//! Tests the .NET layouts for reader-writer locks and semaphores against a simulated DistributedLock client.

use pilotman_core::{ErrorKind, Locks, LossReason, Primitive, Release};
use pilotman_testkit::servers::redis::{Node, Reply};

use crate::common::layouts::{Layout, on_layouts};
use crate::common::{
    LONG, at, considers_held, eventually, get, granted, is_kept_out, keys, locks, ms, retrying_waiter, waiter, within,
};

const DOTNET_ID: &str = "web-1_3f2504e04f8911d39a0c0305e82c3301";

fn dotnet(node: &Node) -> Locks {
    locks(at(node.port()).dotnet_rw(true).dotnet_semaphore(true))
}

fn integer_reply(node: &Node, arguments: &[&str]) -> i64 {
    match node.cli(arguments).unwrap() {
        Reply::Integer(number) => number,
        other => panic!("{arguments:?}: {other}"),
    }
}

fn exists(node: &Node, key: &str) -> bool {
    integer_reply(node, &["EXISTS", key]) == 1
}

#[tokio::test(flavor = "multi_thread")]
async fn rw_locks_exclude_dotnet_clients() {
    let node = Node::start(&[]).unwrap();
    let catalogue = dotnet(&node).rw_lock("catalogue");
    // A .NET reader.
    node.cli(&["SADD", "catalogue.readers", DOTNET_ID]).unwrap();
    node.cli(&["PEXPIRE", "catalogue.readers", "30000"]).unwrap();
    assert!(catalogue.try_write().await.unwrap().is_none());
    let read = catalogue.try_read().await.unwrap().expect("readers share it");
    assert_eq!(integer_reply(&node, &["SCARD", "catalogue.readers"]), 2);
    // Our waiting writer keeps new .NET readers out, and leaves nothing behind.
    let waiting = waiter(catalogue.writer());
    eventually("the writer marks itself as waiting", LONG, || {
        get(&node, "catalogue.writer").is_some_and(|writer| writer.ends_with("_WRITERWAITING"))
    })
    .await;
    assert!(catalogue.try_read().await.unwrap().is_none());
    waiting.abort();
    eventually("the waiting mark is removed", LONG, || !exists(&node, "catalogue.writer")).await;
    let waiting = waiter(catalogue.writer());
    assert_eq!(read.release().await.unwrap(), Release::Released);
    node.cli(&["SREM", "catalogue.readers", DOTNET_ID]).unwrap();
    let write = within("the writer gets the lock after the readers", LONG, waiting).await.unwrap().unwrap();
    // .NET readers check this key.
    assert!(get(&node, "catalogue.writer").is_some_and(|writer| !writer.ends_with("_WRITERWAITING")));
    write.release().await.unwrap();
    assert!(!exists(&node, "catalogue.writer") && !exists(&node, "catalogue.readers"));
    // A .NET writer, first waiting and then holding.
    for writer in [format!("{DOTNET_ID}_WRITERWAITING"), DOTNET_ID.to_owned()] {
        node.cli(&["SET", "catalogue.writer", &writer, "PX", "30000"]).unwrap();
        assert!(catalogue.try_read().await.unwrap().is_none());
        assert!(catalogue.try_write().await.unwrap().is_none());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn holds_can_be_renewed_inspected_and_broken() {
    let node = Node::start(&[]).unwrap();
    let locks = dotnet(&node);
    let mut last_token = 0;
    for primitive in [Primitive::Read, Primitive::Write] {
        let lock = locks.lock("catalogue", primitive).lease(ms(3000)).fenced().unwrap();
        let guard = lock.acquire().await.unwrap();
        assert!(guard.token() > last_token);
        last_token = guard.token();
        let before = guard.renewals();
        eventually("the hold is renewed", LONG, || guard.renewals() > before + 2).await;
        guard.ensure_held().unwrap();
        let found = locks.inspect("catalogue", primitive).await.unwrap();
        assert_eq!((found.holders.len(), found.token), (1, Some(last_token)), "{found:?}");
        assert!(found.holders[0].owner.contains(&format!("pid {}", std::process::id())), "{found:?}");
        assert_eq!(locks.force_release("catalogue", primitive).await.unwrap().len(), 1);
        assert_eq!(within("the holder sees the loss", LONG, guard.lost()).await, LossReason::Gone);
    }
    node.cli(&["SADD", "catalogue.readers", DOTNET_ID]).unwrap();
    node.cli(&["PEXPIRE", "catalogue.readers", "30000"]).unwrap();
    let found = locks.inspect("catalogue", Primitive::Read).await.unwrap();
    assert!(found.holders[0].owner.starts_with("another program ("), "{found:?}");
    assert_eq!(locks.force_release("catalogue", Primitive::Read).await.unwrap().len(), 1);
    assert!(!exists(&node, "catalogue.readers"));
}

#[tokio::test(flavor = "multi_thread")]
async fn permits_are_shared_with_dotnet_clients() {
    let node = Node::start(&[]).unwrap();
    let locks = dotnet(&node);
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_millis();
    node.cli(&["ZADD", "smtp", &format!("{}.25", now + 60_000), DOTNET_ID]).unwrap();
    node.cli(&["ZADD", "smtp", &format!("{}.25", now - 1), "ended"]).unwrap();
    node.cli(&["PEXPIRE", "smtp", "180000"]).unwrap();
    let semaphore = locks.semaphore("smtp", 2);
    let permit = semaphore.try_acquire().await.unwrap().expect("one is free");
    assert!(semaphore.try_acquire().await.unwrap().is_none());
    assert_eq!(integer_reply(&node, &["ZCARD", "smtp"]), 2);
    assert_eq!(locks.inspect("smtp", Primitive::Permit(2.try_into().unwrap())).await.unwrap().holders.len(), 2);
    let waiting = waiter(&semaphore);
    node.cli(&["ZREM", "smtp", DOTNET_ID]).unwrap();
    within("the waiter gets the permit", LONG, waiting).await.unwrap().unwrap().release().await.unwrap();
    permit.release().await.unwrap();
    eventually("nothing is left", LONG, || keys(&node).is_empty()).await;
    // As in .NET, a mutex and a semaphore with the same name use the same key.
    let guard = locks.mutex("smtp").acquire().await.unwrap();
    assert_eq!(semaphore.try_acquire().await.unwrap_err().kind(), ErrorKind::Misconfigured);
    guard.release().await.unwrap();
}

fn is_dotnet_reader(layout: Layout) -> bool {
    layout.is_dotnet && layout.is_reader()
}

fn is_dotnet_writer(layout: Layout) -> bool {
    layout.is_dotnet && !layout.is_reader()
}

#[tokio::test]
async fn lost_reader_is_not_renewed_beside_another() {
    on_layouts(is_dotnet_reader, async |layout, node| {
        let lost = granted("a free lock", LONG, retrying_waiter(&layout.lock(node.port()).lease(ms(3000)))).await;
        layout.evict(node);
        let next = layout.lock(node.port()).acquire().await.unwrap();
        // The reply to one more renewal may be on its way.
        let renewals = lost.renewals() + 1;
        eventually("the loss is reported", LONG, || {
            assert!(lost.renewals() <= renewals, "{layout:?}: a lost hold was renewed");
            !considers_held(&lost.held())
        })
        .await;
        next.finish().await.unwrap();
    })
    .await;
}

/// The mark of a waiting writer goes into the key that also stores the holder.
#[tokio::test]
async fn waiting_writer_does_not_replace_the_holder() {
    on_layouts(is_dotnet_writer, async |layout, node| {
        let holder = layout.lock(node.port()).acquire().await.unwrap();
        let others = layout.client(at(node.port()));
        others.check().await.unwrap();
        assert!(is_kept_out(waiter(others.rw_lock("m").writer())).await, "{layout:?}: two holders");
        assert_eq!(holder.release().await.unwrap(), Release::Released, "{layout:?}");
    })
    .await;
}
