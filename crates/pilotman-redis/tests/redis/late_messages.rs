//! Tests requests and notifications that arrive after the lock has changed hands.

use std::io::{Read, Write};
use std::net::TcpStream;

use futures_util::FutureExt;
use pilotman_core::{Primitive, Release};
use pilotman_testkit::proxy::{Flow, Proxy};
use pilotman_testkit::servers::redis::{Node, Replicated};

use crate::common::gate::Gate;
use crate::common::layouts::{Layout, on_layouts};
use crate::common::{LONG, at, eventually, get, granted, is_kept_out, ms, retrying_waiter};

/// The prefix of the holders' channels. Only a forced release has it as an argument.
const FORCED_RELEASE: &str = "pilotman:push:\r\n";

fn is_quorum_mutex(layout: Layout) -> bool {
    layout.is_quorum && layout.is_mutex()
}

/// Returns the key of the only queue, and its first entry.
fn first_entry(node: &Node) -> (String, String) {
    let first = |command: &[&str]| node.cli(command).unwrap().items()[0].text().unwrap().to_owned();
    let queue = first(&["KEYS", "*:queue:*"]);
    let entry = first(&["ZRANGE", &queue, "0", "0"]);
    (queue, entry)
}

/// A queue keeps the release from its fast path.
#[tokio::test]
async fn release_of_a_lost_hold_lets_no_waiter_in() {
    on_layouts(Layout::has_queue, async |layout, node| {
        let lost = layout.hold(node).await;
        layout.evict(node);
        let next = layout.rival(node.port()).acquire().await.unwrap();
        let waiting = layout.enqueue(node, &layout.lock(node.port())).await;
        assert_ne!(lost.release().await.unwrap(), Release::Released, "{layout:?}");
        assert_eq!(next.release().await.unwrap(), Release::Released, "{layout:?}");
        drop(granted("the hand-off", LONG, waiting).await);
    })
    .await;
}

#[tokio::test]
async fn forced_release_spares_the_next_holder() {
    let is_any = |_| true;
    on_layouts(is_any, async |layout, node| {
        let gate = Gate::new(node.port(), FORCED_RELEASE);
        let breaker = layout.client(at(gate.port()));
        let lock = layout.lock(node.port());
        let first = lock.acquire().await.unwrap();
        let breaking = tokio::spawn(async move { breaker.force_release("m", layout.primitive).await });
        gate.reached().await;
        first.finish().await.unwrap();
        let next = lock.acquire().await.unwrap();
        gate.open();
        breaking.await.unwrap().unwrap();
        assert_eq!(next.release().await.unwrap(), Release::Released, "{layout:?}");
    })
    .await;
}

/// A local hand-off changes only the token. Quorums and the .NET layout don't compare that.
#[tokio::test]
async fn forced_release_spares_the_next_task() {
    let compares_tokens = |layout: Layout| !layout.is_quorum && !layout.is_dotnet && !layout.is_reader();
    on_layouts(compares_tokens, async |layout, node| {
        let gate = Gate::new(node.port(), FORCED_RELEASE);
        let breaker = layout.client(at(gate.port()));
        let lock = layout.lock(node.port());
        let first = lock.acquire().await.unwrap();
        let mut next = Box::pin(lock.acquire_timeout(LONG));
        assert!(next.as_mut().now_or_never().is_none());
        let breaking = tokio::spawn(async move { breaker.force_release("m", layout.primitive).await });
        gate.reached().await;
        drop(first);
        let next = next.await.unwrap();
        gate.open();
        breaking.await.unwrap().unwrap();
        assert_eq!(next.release().await.unwrap(), Release::Released, "{layout:?}");
    })
    .await;
}

/// Such a grant has expired, and the waiter has joined the queue again.
#[tokio::test]
async fn grant_for_an_earlier_queue_entry_is_ignored() {
    on_layouts(Layout::is_mutex, async |layout, node| {
        let holder = layout.rival(node.port()).acquire().await.unwrap();
        let waiting = layout.enqueue(node, &layout.lock(node.port())).await;
        let (_, entry) = first_entry(node);
        let id = entry.split('|').next().unwrap();
        let channel = entry.split('|').find(|part| part.starts_with("pilotman:push:")).unwrap();
        let grant = format!("granted {id} 0 {}", holder.token().unwrap() - 1);
        // A waiter of a quorum reads no grants before its first reply.
        for _ in 0..5 {
            node.cli(&["PUBLISH", channel, &grant]).unwrap();
            tokio::time::sleep(ms(20)).await;
        }
        assert!(is_kept_out(waiting).await, "{layout:?}: two holders");
    })
    .await;
}

/// The new primary doesn't count a subscriber on its replica, but its messages reach that subscriber.
#[tokio::test]
async fn waiter_on_a_demoted_primary_is_told_of_no_grant() {
    for primitive in [Primitive::Mutex, Primitive::Write] {
        let layout = Layout { primitive, is_quorum: false, is_dotnet: false };
        let set = Replicated::start(1, &[]).unwrap();
        let (old, new) = (&set.primary, &set.replicas[0]);
        let proxy = Proxy::in_front_of(old.port()).unwrap();
        let _holder = layout.lock(old.port()).acquire().await.unwrap();
        let waiting = layout.enqueue(old, &layout.lock(proxy.port())).await;
        proxy.requests(Flow::Hold);
        let has_queue = || !new.cli(&["KEYS", "*:queue:*"]).unwrap().items().is_empty();
        eventually("the queue is replicated", LONG, has_queue).await;
        new.cli(&["REPLICAOF", "NO", "ONE"]).unwrap();
        old.cli(&["REPLICAOF", "127.0.0.1", &new.port().to_string()]).unwrap();
        eventually("the old primary follows", LONG, || old.info("master_link_status").unwrap() == "up").await;

        layout.evict(new);
        let _next = layout.lock(new.port()).acquire_timeout(LONG).await.unwrap();
        assert!(is_kept_out(waiting).await, "{layout:?}: two holders");
    }
}

/// A waiter's request can be stuck in an old connection until that waiter holds the lock.
#[tokio::test]
async fn request_of_a_former_waiter_does_not_yield_its_hold() {
    on_layouts(is_quorum_mutex, async |layout, node| {
        let gate = Gate::new(node.port(), "|pilotman:push:");
        gate.open();
        let first = layout.lock(node.port()).acquire().await.unwrap();
        let waiting = layout.enqueue(node, &layout.lock(gate.port())).await;
        let request = gate.reached().await;
        first.finish().await.unwrap();
        let holder = granted("the hand-off", LONG, waiting).await;

        // This client has waited for longer, but reaches the node only now.
        let _earlier = layout.enqueue(node, &layout.lock(node.port())).await;
        let (queue, entry) = first_entry(node);
        node.cli(&["ZADD", &queue, "1", &entry]).unwrap();
        let mut old_connection = TcpStream::connect(("127.0.0.1", node.port())).unwrap();
        old_connection.set_read_timeout(Some(LONG)).unwrap();
        old_connection.write_all(&[request, b"QUIT\r\n"].concat()).unwrap();
        old_connection.read_to_end(&mut Vec::new()).unwrap();
        assert_eq!(holder.release().await.unwrap(), Release::Released);
    })
    .await;
}

/// A holder corrects a node's token when a renewal finds a wrong one.
#[tokio::test]
async fn correction_of_a_token_spares_the_next_holder() {
    const WRONG_TOKEN: &str = "1234567890123456";
    on_layouts(is_quorum_mutex, async |layout, node| {
        let gate = Gate::new(node.port(), WRONG_TOKEN);
        let lost = granted("a free lock", LONG, retrying_waiter(&layout.lock(gate.port()).lease(ms(6000)))).await;
        let value = get(node, "m").unwrap().replace(&lost.token().unwrap().to_string(), WRONG_TOKEN);
        node.cli(&["SET", "m", &value, "KEEPTTL"]).unwrap();
        gate.reached().await;
        layout.evict(node);
        let next = layout.lock(node.port()).acquire().await.unwrap();
        gate.open();
        lost.release().await.unwrap();
        assert_eq!(next.release().await.unwrap(), Release::Released);
    })
    .await;
}
