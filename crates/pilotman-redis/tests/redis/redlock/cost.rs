//! Tests how much work locks cause on the nodes.

use futures_util::future::join_all;

use crate::common::{LONG, eventually, get, waiter, within};
use crate::redlock::quorum::{TestNodes, queued, scripts_run};

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_acquires_share_the_checks_of_a_new_connection() {
    let quorum = TestNodes::start_initialized(1).await;
    let (locks, before) = (quorum.locks(), scripts_run(&quorum.0[0]));
    let mutexes: Vec<_> = (0..50).map(|nth| locks.mutex(format!("m{nth}"))).collect();
    let guards = join_all(mutexes.iter().map(|mutex| mutex.try_acquire())).await;
    assert!(guards.iter().all(|guard| matches!(guard, Ok(Some(_)))), "{guards:?}");
    let scripts = scripts_run(&quorum.0[0]) - before;
    assert!(scripts < 75, "{scripts} scripts for 50 locks");
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_without_a_token_is_exclusive_and_writes_no_counter() {
    let quorum = TestNodes::start_initialized(3).await;
    let (locks, other) = (quorum.ready().await, quorum.ready().await);
    let mutex = locks.mutex("m").without_token();
    let guard = mutex.try_acquire().await.unwrap().unwrap();
    quorum.held_on("m", 3).await;
    assert!(quorum.0.iter().all(|node| get(node, "pilotman:quorum:token:mutex:{m}").is_none()));
    let found = other.inspect("m", pilotman_core::Primitive::Mutex).await.unwrap();
    assert_eq!((found.holders.len(), found.token), (1, None));
    assert!(other.mutex("m").try_acquire().await.unwrap().is_none());
    guard.release().await.unwrap();
    // Tokens keep increasing when a holder without a token comes in between.
    let fenced = other.mutex("m").fenced().unwrap();
    let first = fenced.acquire().await.unwrap();
    let (token, waiting) = (first.token(), waiter(&mutex));
    queued(&quorum.0[0], "m", 1).await;
    first.release().await.unwrap();
    within("the hand-off", LONG, waiting).await.unwrap().unwrap().release().await.unwrap();
    assert!(fenced.acquire().await.unwrap().token() > token);
}

#[tokio::test(flavor = "multi_thread")]
async fn uncontended_acquire_and_release_take_the_fast_path() {
    let quorum = TestNodes::start_initialized(1).await;
    let (mutex, node) = (quorum.ready().await.mutex("m"), &quorum.0[0]);
    let stats = || node.cli(&["INFO", "commandstats"]).unwrap().to_string();
    node.cli(&["CONFIG", "RESETSTAT"]).unwrap();
    mutex.try_acquire().await.unwrap().unwrap().release().await.unwrap();
    // The fast paths call EXISTS once for the acquire and once for the release. The slow paths would add calls.
    assert!(stats().contains("cmdstat_exists:calls=2,") && stats().contains("cmdstat_mget:calls=1,"), "{}", stats());
    // Locking must work without `MGET`, because that permission is optional.
    node.cli(&["ACL", "SETUSER", "default", "-mget"]).unwrap();
    drop(mutex.try_acquire().await.unwrap().unwrap());
    eventually("the release", LONG, || get(node, "m").is_none()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it starts a server"]
async fn first_acquire_of_a_client_takes_one_round() {
    let quorum = TestNodes::start_initialized(1).await;
    quorum.0[0].cli(&["CONFIG", "RESETSTAT"]).unwrap();
    let _guard = quorum.locks().mutex("m").acquire().await.unwrap();
    let stats = quorum.0[0].cli(&["INFO", "commandstats"]).unwrap().to_string();
    // An uncontended acquire request calls EXISTS once.
    assert!(stats.contains("cmdstat_exists:calls=1,"), "{stats}");
}
