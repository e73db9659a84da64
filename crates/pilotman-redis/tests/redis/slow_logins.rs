//! Tests the further logins that get past a silent load balancer.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use pilotman_core::Locks;
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::net::free_address;
use pilotman_testkit::servers::redis::Node;
use tokio::io::{copy, copy_bidirectional, sink};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;

use crate::common::{LONG, SHORT_TIMEOUT, at, eventually, locks, ms};

/// What the balancer does with a connection.
#[derive(Clone, Copy)]
enum Action {
    Ignore,
    Close,
    ForwardAfter(u64),
}

const PROMPT: Action = Action::ForwardAfter(0);

/// A load balancer before a server. It ends with the test's runtime.
struct Balancer {
    node: Node,
    port: u16,
    accepted: AtomicUsize,
    open: AtomicUsize,
}

impl Balancer {
    /// Applies the actions to one connection after another, and repeats the last.
    async fn start(actions: &'static [Action]) -> Arc<Self> {
        keep_defaults();
        let address = free_address();
        let listener = TcpListener::bind(address).await.unwrap();
        let node = Node::start(&[]).unwrap();
        let balancer = Arc::new(Self { node, port: address.port(), accepted: 0.into(), open: 0.into() });
        let shared = balancer.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let nth = shared.accepted.fetch_add(1, SeqCst);
                tokio::spawn(shared.clone().serve(client, actions[nth.min(actions.len() - 1)]));
            }
        });
        balancer
    }

    async fn serve(self: Arc<Self>, mut client: TcpStream, action: Action) {
        self.open.fetch_add(1, SeqCst);
        // A reset ends a connection just as well as a close.
        match action {
            Action::Close => {}
            Action::Ignore => drop(copy(&mut client, &mut sink()).await),
            Action::ForwardAfter(millis) => {
                sleep(ms(millis)).await;
                let mut server = TcpStream::connect(("127.0.0.1", self.node.port())).await.unwrap();
                drop(copy_bidirectional(&mut client, &mut server).await);
            }
        }
        self.open.fetch_sub(1, SeqCst);
    }

    async fn connect(&self) -> Locks {
        let locks = locks(at(self.port).connect_timeout(LONG / 2));
        locks.check().await.unwrap();
        locks
    }

    /// Connects, loses that connection, and connects again.
    async fn reconnect(&self) -> Locks {
        let locks = self.connect().await;
        self.node.cli(&["CONFIG", "RESETSTAT"]).unwrap();
        self.node.cli(&["CLIENT", "KILL", "TYPE", "pubsub"]).unwrap();
        // The first call may still use the broken connection, but no login may fail.
        if let Err(error) = locks.check().await {
            assert!(!error.to_string().contains("can't connect"), "{error}");
            locks.check().await.unwrap();
        }
        locks
    }

    async fn assert_only_the_winner_is_left(&self, locks: &Locks) {
        eventually("the other logins end", SHORT_TIMEOUT, || self.open.load(SeqCst) == 1).await;
        locks.mutex("m").acquire().await.unwrap().finish().await.unwrap();
        let statistics = self.node.cli(&["INFO", "commandstats"]).unwrap().to_string();
        assert!(statistics.contains("cmdstat_subscribe:calls=1,"), "{statistics}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn third_login_gets_past_two_silent_ones() {
    let balancer = Balancer::start(&[PROMPT, Action::Ignore, Action::Ignore, PROMPT]).await;
    let locks = balancer.reconnect().await;
    balancer.assert_only_the_winner_is_left(&locks).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_server_is_left_with_one_connection() {
    let balancer = Balancer::start(&[PROMPT, Action::ForwardAfter(3000)]).await;
    let locks = balancer.reconnect().await;
    balancer.assert_only_the_winner_is_left(&locks).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_further_logins_do_not_end_the_first() {
    let balancer = Balancer::start(&[PROMPT, Action::ForwardAfter(5000), Action::Close]).await;
    let locks = balancer.reconnect().await;
    assert!(balancer.accepted.load(SeqCst) > 2);
    balancer.assert_only_the_winner_is_left(&locks).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn prompt_server_sees_one_login_in_real_time() {
    let balancer = Balancer::start(&[PROMPT, Action::ForwardAfter(1000)]).await;
    let _locks = balancer.reconnect().await;
    sleep(ms(1500)).await;
    assert_eq!(balancer.accepted.load(SeqCst), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn new_client_sends_one_login_to_a_slow_server() {
    let balancer = Balancer::start(&[Action::ForwardAfter(3000)]).await;
    let _locks = balancer.connect().await;
    assert_eq!(balancer.accepted.load(SeqCst), 1);
}
