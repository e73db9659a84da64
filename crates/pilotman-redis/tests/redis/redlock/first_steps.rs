//! Tests what a new user of a quorum is told.

use std::fmt::Debug;
use std::sync::{Mutex, Once};

use pilotman_core::{ErrorKind, Locks};
use pilotman_redis::{RedisBackend, RedisNode};
use pilotman_testkit::servers::redis::Node;
use tracing::field::Field;
use tracing::{Event, Level, Metadata, Subscriber, span};

use crate::common::{LONG, assert_error, eventually, ms};
use crate::redlock::quorum::{TestNodes, quorum_locks};

static WARNINGS: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Collects the warnings of the whole process, because a backend logs on its own threads.
struct Collector;

impl Subscriber for Collector {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() == Level::WARN
    }

    fn event(&self, event: &Event<'_>) {
        let mut fields = Vec::new();
        event.record(&mut |field: &Field, value: &dyn Debug| fields.push(format!("{field}={value:?}")));
        WARNINGS.lock().unwrap().push(fields.join(" "));
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}

/// The warnings from some moment on. Earlier ones may be about another test's node on the same port.
struct Warnings {
    first: usize,
}

impl Warnings {
    fn from_now() -> Self {
        static INSTALL: Once = Once::new();
        INSTALL.call_once(|| tracing::subscriber::set_global_default(Collector).unwrap());
        Self { first: WARNINGS.lock().unwrap().len() }
    }

    fn report_loss_on(&self, node: &Node) -> bool {
        let server = format!("server=\"127.0.0.1:{}\"", node.port());
        let warnings = WARNINGS.lock().unwrap();
        warnings[self.first..].iter().any(|line| line.contains(&server) && line.contains("may have lost locks"))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn new_quorum_grants_without_a_warning_of_lost_locks() {
    let nodes = TestNodes::start(3);
    let warnings = Warnings::from_now();
    let locks = quorum_locks(nodes.redlock());
    let _guard = locks.mutex("m").acquire().await.unwrap();
    assert!(!nodes.0.iter().any(|node| warnings.report_loss_on(node)), "{WARNINGS:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn new_client_warns_of_each_emptied_node() {
    let nodes = TestNodes::start_initialized(3).await;
    let warnings = Warnings::from_now();
    let emptied = &nodes.0[..2];
    for node in emptied {
        node.cli(&["FLUSHALL"]).unwrap();
    }

    let locks = quorum_locks(nodes.redlock());
    locks.mutex("m").try_acquire().await.unwrap_err();
    eventually("both are reported", LONG, || emptied.iter().all(|node| warnings.report_loss_on(node))).await;
    assert!(!warnings.report_loss_on(&nodes.0[2]), "{WARNINGS:?}");
}

/// The nodes then look like a new quorum, and only a client that has used them knows better.
#[tokio::test(flavor = "multi_thread")]
async fn running_client_warns_if_all_nodes_are_emptied() {
    let nodes = TestNodes::start(3);
    let locks = quorum_locks(nodes.redlock());
    locks.check().await.unwrap();
    let warnings = Warnings::from_now();
    for node in &nodes.0 {
        node.cli(&["FLUSHALL"]).unwrap();
    }

    // Whatever its result, the attempt makes the client notice.
    let _attempt = locks.mutex("m").try_acquire().await;
    eventually("all are reported", LONG, || nodes.0.iter().all(|node| warnings.report_loss_on(node))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_lease_that_is_too_long_is_told_of_longest_lease() {
    let nodes = TestNodes::start(3);
    let locks = quorum_locks(nodes.redlock());
    let too_long = locks.mutex("m").lease(ms(300_000)).acquire().await.unwrap_err();
    assert_error(&too_long, ErrorKind::Misconfigured, &["5 minutes", "longest-lease"]);
    let too_short = locks.mutex("m").lease(ms(1)).acquire().await.unwrap_err();
    assert_eq!(too_short.advice(), None);

    let advised = quorum_locks(nodes.redlock().longest_lease(ms(300_000)));
    let _guard = advised.mutex("m").lease(ms(300_000)).acquire().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn list_of_independent_servers_is_told_of_redlock() {
    let nodes = TestNodes::start(3);
    let hosts: Vec<_> = nodes.0.iter().map(|node| format!("127.0.0.1:{}", node.port())).collect();
    let list = RedisNode::from_url(&format!("redis://{}", hosts.join(","))).unwrap();
    let locks = Locks::new(RedisBackend::new(list).unwrap());
    let error = locks.mutex("m").try_acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, &["redlock://", "a replica"]);
}
