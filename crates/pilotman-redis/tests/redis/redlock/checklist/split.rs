//! Tests split votes: a free lock goes to one of the clients that try at once, even while nodes are silent.

use futures_util::future::join_all;
use pilotman_core::{ErrorKind, Guard, Lock, LockOptions, Locks};
use pilotman_redis::RedlockBackend;
use pilotman_testkit::proxy::{Flow, Proxy};

use crate::common::{LONG, THEIRS, assert_error, eventually, get, ms, within};
use crate::redlock::quorum::{Proxies, TestNodes, checked};

#[derive(Debug, Clone, Copy)]
enum Silence {
    Down,
    Hung,
}

impl Silence {
    fn begin(self, quorum: &mut TestNodes, node: usize) {
        match self {
            Self::Down => _ = quorum.0[node].kill().unwrap(),
            Self::Hung => quorum.0[node].freeze().unwrap(),
        }
    }
}

/// A client's lock, and the nodes that its first request reaches before those of the other clients.
type Contender = (fn(&Locks) -> Lock, &'static [usize]);

/// Forces a split vote among single attempts, with the last `silent` of `count` nodes silent. Returns the winners.
async fn winners(count: usize, silent: usize, silence: Silence, contenders: &[Contender]) -> Vec<Guard> {
    let mut quorum = TestNodes::start_initialized(count).await;
    let mut clients: Vec<(Proxies, Lock, &[usize])> = Vec::new();
    for (lock, near) in contenders {
        let proxies = quorum.proxies();
        // A loser may need the whole timeout, so the test kit's is too long. The default is too short for a stall.
        let locks = Locks::builder(RedlockBackend::new(proxies.redlock().semaphores(true)).unwrap())
            .options(LockOptions::default().operation_timeout(ms(6000)))
            .runtime(tokio::runtime::Handle::current());
        let lock = lock(&checked(locks.build()).await);
        clients.push((proxies, lock, near));
    }
    let live = count - silent;
    (live..count).for_each(|node| silence.begin(&mut quorum, node));
    let links = |is_near: bool| -> Vec<(&Proxy, usize)> {
        let all = clients.iter().flat_map(|(proxies, _, near)| {
            (0..live).filter(move |node| near.contains(node) == is_near).map(|node| &proxies.0[node])
        });
        all.map(|link| (link, link.reply_bytes())).collect()
    };
    let have_replied = |links: &[(&Proxy, usize)]| links.iter().all(|(link, before)| link.reply_bytes() > *before);
    let set = |links: &[(&Proxy, usize)], flow| links.iter().for_each(|(link, _)| link.requests(flow));
    let (near, far) = (links(true), links(false));
    set(&far, Flow::Hold);
    let attempts = join_all(clients.iter().map(|(_, lock, _)| lock.try_acquire()));
    let network = async {
        eventually("the near nodes grant", LONG, || have_replied(&near)).await;
        // No release can arrive before every client has been refused.
        set(&near, Flow::Hold);
        set(&far, Flow::Pass);
        eventually("the far nodes refuse", LONG, || have_replied(&far)).await;
        set(&near, Flow::Pass);
    };
    let (results, ()) = tokio::join!(within("all attempts end", LONG, attempts), network);
    results.into_iter().filter_map(|result| result.unwrap()).collect()
}

fn mutex(locks: &Locks) -> Lock {
    Lock::clone(&locks.mutex("m"))
}

#[tokio::test(flavor = "multi_thread")]
async fn one_of_two_clients_wins_while_a_node_is_silent() {
    for silence in [Silence::Down, Silence::Hung] {
        assert_eq!(winners(3, 1, silence, &[(mutex, &[0]), (mutex, &[1])]).await.len(), 1, "{silence:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_of_four_clients_wins_while_two_of_five_nodes_are_silent() {
    let contenders: [Contender; 4] = [(mutex, &[0]), (mutex, &[1]), (mutex, &[2]), (mutex, &[])];
    for silence in [Silence::Down, Silence::Hung] {
        assert_eq!(winners(5, 2, silence, &contenders).await.len(), 1, "{silence:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_or_a_writer_win_while_a_node_is_down() {
    let reader = |locks: &Locks| locks.rw_lock("rw").reader().clone();
    let writer = |locks: &Locks| locks.rw_lock("rw").writer().clone();
    let won = winners(3, 1, Silence::Down, &[(reader, &[0]), (reader, &[0]), (writer, &[1])]).await;
    assert!(matches!(won.len(), 1 | 2), "{won:?}");
}

/// Each client has two nodes, and needs all three.
#[tokio::test(flavor = "multi_thread")]
async fn free_permits_are_taken_after_a_split() {
    let permit = |locks: &Locks| Lock::clone(&locks.semaphore("s", 2));
    let won = winners(3, 0, Silence::Down, &[(permit, &[0, 1]), (permit, &[1, 2]), (permit, &[2, 0])]).await;
    assert_eq!(won.len(), 2);
}

/// Nothing shows whether the owner of the key has the third node too.
#[tokio::test(flavor = "multi_thread")]
async fn minority_key_of_a_foreign_or_dead_client_is_no_quorum_and_is_kept() {
    let mut quorum = TestNodes::start_initialized(3).await;
    quorum.0[2].kill().unwrap();
    let locks = quorum.ready().await;
    let keys = [("foreign", THEIRS), ("dead", "pq:0123456789abcdef0123456789abcdef:1700000000000000:a:1:f")];
    let (quorum, locks) = (&quorum, &locks);
    join_all(keys.map(|(name, value)| async move {
        quorum.0[0].cli(&["SET", name, value, "PX", "600000"]).unwrap();
        let mutex = locks.mutex(name);
        assert_error(&mutex.try_acquire().await.unwrap_err(), ErrorKind::NoQuorum, &["votes are split"]);
        assert_error(&mutex.try_acquire_for(ms(1500)).await.unwrap_err(), ErrorKind::NoQuorum, &[]);
        eventually("our grant is released", LONG, || get(&quorum.0[1], name).is_none()).await;
        assert_eq!(get(&quorum.0[0], name).as_deref(), Some(value));
    }))
    .await;
}

/// The holder can't reach the second node, so its quorum includes the node that falls silent.
#[tokio::test(flavor = "multi_thread")]
async fn holder_whose_quorum_includes_a_silent_node_is_contention() {
    let trial = async |silence: Silence| {
        let mut quorum = TestNodes::start_initialized(3).await;
        let proxies = quorum.proxies();
        let (holder, rival) = (proxies.ready().await, quorum.ready().await);
        proxies.cut(1);
        let rw = holder.rw_lock("rw");
        let _guards = [
            holder.mutex("m").acquire().await.unwrap(),
            holder.mutex("plain").without_token().acquire().await.unwrap(),
            rw.read().await.unwrap(),
            rw.read().await.unwrap(),
        ];
        silence.begin(&mut quorum, 2);
        let locks = [mutex(&rival), rival.rw_lock("rw").writer().clone(), Lock::clone(&rival.mutex("plain"))];
        for result in join_all(locks.iter().map(Lock::try_acquire)).await {
            assert!(matches!(result, Ok(None)), "{silence:?}: {result:?}");
        }
        let result = locks[0].try_acquire_for(ms(5000)).await;
        assert!(matches!(result, Ok(None)), "{silence:?}: {result:?}");
    };
    tokio::join!(trial(Silence::Down), trial(Silence::Hung));
}

/// The attempt gives up its grant before the slow node answers, but that answer still counts.
#[tokio::test(flavor = "multi_thread")]
async fn slow_node_decides_a_split() {
    let quorum = TestNodes::start_initialized(3).await;
    let proxies = quorum.proxies();
    let locks = proxies.ready().await;
    for (node, name) in [(0, "free"), (0, "taken"), (2, "taken")] {
        quorum.0[node].cli(&["SET", name, THEIRS, "PX", "600000"]).unwrap();
    }
    proxies.0[2].delay(ms(0), ms(150));
    assert!(locks.mutex("free").try_acquire().await.unwrap().is_some());
    assert!(locks.mutex("taken").try_acquire().await.unwrap().is_none());
}
