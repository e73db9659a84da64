//! Tests `rw=dotnet` on a quorum against a simulated DistributedLock client.

use pilotman_core::{Locks, LossReason, Primitive, Release};
use pilotman_testkit::servers::redis::{Node, Reply};

use crate::common::{LONG, SAFE_LEASE, eventually, get, waiter, within};
use crate::redlock::quorum::{TestNodes, quorum_locks};

const DOTNET_ID: &str = "web-1_3f2504e04f8911d39a0c0305e82c3301";
const READ: &str = "if redis.call('EXISTS', KEYS[2]) == 1 then return 0 end
    redis.call('SADD', KEYS[1], ARGV[1])
    return redis.call('PEXPIRE', KEYS[1], 60000)";
const WRITE: &str = "local writer = redis.call('GET', KEYS[2])
    if writer and writer ~= ARGV[1] .. '_WRITERWAITING' or redis.call('SCARD', KEYS[1]) > 0 then return 0 end
    return redis.call('SET', KEYS[2], ARGV[1], 'PX', 60000) and 1";
const WAIT: &str = "return redis.call('SET', KEYS[2], ARGV[1] .. '_WRITERWAITING', 'PX', 60000, 'NX') and 1";
const RELEASE: &str = "if redis.call('GET', KEYS[2]) == ARGV[1] then return redis.call('DEL', KEYS[2]) end
    return redis.call('SREM', KEYS[1], ARGV[1])";

/// Runs a step of the .NET client on all nodes. If the step doesn't succeed on a majority, releases the lock and
/// returns `false`.
fn run_as_dotnet(quorum: &TestNodes, script: &str) -> bool {
    let run = |script: &str| {
        let reply = |node: &Node| node.cli(&["EVAL", script, "2", "c.readers", "c.writer", DOTNET_ID]).unwrap();
        quorum.0.iter().filter(|node| reply(node) == Reply::Integer(1)).count()
    };
    let has_majority = run(script) > quorum.0.len() / 2;
    if !has_majority {
        run(RELEASE);
    }
    has_majority
}

/// Returns the number of nodes on which a writer has marked itself as waiting.
fn count_marks(quorum: &TestNodes) -> usize {
    quorum.0.iter().filter_map(|node| get(node, "c.writer")).filter(|id| id.ends_with("_WRITERWAITING")).count()
}

async fn start() -> (TestNodes, Locks) {
    let quorum = TestNodes::start_initialized(3).await;
    let locks = quorum_locks(quorum.redlock().dotnet_rw(true));
    locks.check().await.unwrap();
    (quorum, locks)
}

#[tokio::test(flavor = "multi_thread")]
async fn our_writer_waits_for_a_dotnet_reader_and_keeps_new_readers_out() {
    let (quorum, locks) = start().await;
    let lock = locks.rw_lock("c");
    assert!(run_as_dotnet(&quorum, READ));
    assert!(lock.try_write().await.unwrap().is_none());
    assert_eq!(count_marks(&quorum), 0, "a single attempt leaves no mark");
    lock.try_read().await.unwrap().expect("readers share the lock").release().await.unwrap();
    let waiting = waiter(lock.writer());
    eventually("the writer leaves its mark", LONG, || count_marks(&quorum) == 3).await;
    assert!(lock.try_read().await.unwrap().is_none());
    waiting.abort();
    eventually("cancelling removes the mark", SAFE_LEASE / 2, || count_marks(&quorum) == 0).await;
    let waiting = waiter(lock.writer());
    eventually("the writer leaves its mark", LONG, || count_marks(&quorum) == 3).await;
    // The failed attempt also releases the earlier .NET read lock, which has the same id.
    assert!(!run_as_dotnet(&quorum, READ));
    let write = within("the writer gets the lock", LONG, waiting).await.unwrap().unwrap();
    assert!(!run_as_dotnet(&quorum, READ) && !run_as_dotnet(&quorum, WRITE));
    assert_eq!(write.release().await.unwrap(), Release::Released);
    quorum.nothing_left(SAFE_LEASE / 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dotnet_writer_waits_for_our_reader_and_keeps_new_readers_out() {
    let (quorum, locks) = start().await;
    let lock = locks.rw_lock("c");
    let read = lock.read().await.unwrap();
    assert!(!run_as_dotnet(&quorum, WRITE) && run_as_dotnet(&quorum, WAIT));
    assert!(lock.try_read().await.unwrap().is_none());
    read.release().await.unwrap();
    assert!(lock.try_write().await.unwrap().is_none());
    assert!(run_as_dotnet(&quorum, WRITE));
    assert!(lock.try_read().await.unwrap().is_none() && lock.try_write().await.unwrap().is_none());
    let waiting = waiter(lock.reader());
    assert!(run_as_dotnet(&quorum, RELEASE));
    within("the reader gets the lock", LONG, waiting).await.unwrap().unwrap().release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn own_and_dotnet_holds_can_be_inspected_and_force_released() {
    let (quorum, locks) = start().await;
    let mut last = 0;
    for (primitive, script) in [(Primitive::Read, READ), (Primitive::Write, WRITE)] {
        let guard = locks.lock("c", primitive).fenced().unwrap().acquire().await.unwrap();
        assert!(guard.token() > last);
        last = guard.token();
        let found = locks.with_physical_names().inspect("c.readers", primitive).await.unwrap();
        assert_eq!((found.holders.len(), found.token), (1, Some(last)), "{found:?}");
        assert_eq!(locks.force_release("c", primitive).await.unwrap().len(), 1);
        assert_eq!(within("the loss is reported", LONG, guard.lost()).await, LossReason::Gone);
        assert!(run_as_dotnet(&quorum, script));
        assert!(locks.force_release("c", primitive).await.unwrap()[0].owner.starts_with("another program ("));
        quorum.nothing_left(LONG).await;
    }
    assert!(!locks.capabilities().fifo);
    assert_eq!(locks.diagnose().await.unwrap().iter().filter(|finding| finding.about == "dotnet").count(), 1);
}
