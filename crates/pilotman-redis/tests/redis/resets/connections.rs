//! A holder notices a reset on each kind of connection, also on those that reconnect without a word.

use pilotman_redis::RedisNode;
use pilotman_testkit::proxy::{Cut, Proxy};
use pilotman_testkit::servers::redis::{Cluster, Node, Replicated};
use redis::aio::{ConnectionLike, ConnectionManager};
use redis::{Cmd, Pipeline, RedisFuture, Value};

use super::assert_blocks_until_dropped;
use crate::common::setups::{on_each, user_without_info, without_info};
use crate::common::*;

/// A connection of a program that repeats failed commands, so that the locks never see it end.
#[derive(Clone)]
pub(super) struct Retrying(ConnectionManager);

impl Retrying {
    pub(super) async fn node(port: u16, has_info: bool) -> RedisNode {
        let login = if has_info { "" } else { "locks:word@" };
        let client = redis::Client::open(format!("redis://{login}127.0.0.1:{port}")).unwrap();
        RedisNode::connection(Self(client.get_connection_manager().await.unwrap()))
    }
}

impl ConnectionLike for Retrying {
    fn req_packed_command<'a>(&'a mut self, cmd: &'a Cmd) -> RedisFuture<'a, Value> {
        Box::pin(async move {
            loop {
                match self.0.req_packed_command(cmd).await {
                    Err(error) if error.is_io_error() => tokio::time::sleep(ms(10)).await,
                    reply => return reply,
                }
            }
        })
    }

    fn req_packed_commands<'a>(
        &'a mut self,
        all: &'a Pipeline,
        at: usize,
        count: usize,
    ) -> RedisFuture<'a, Vec<Value>> {
        self.0.req_packed_commands(all, at, count)
    }

    fn get_db(&self) -> i64 {
        self.0.get_db()
    }
}

/// The snapshot has the mark, so only the server's identity or the connection's end shows the restart.
#[test]
fn restart_from_a_snapshot_is_noticed_with_and_without_info() {
    on_each([(true, true), (true, false), (false, true), (false, false)], async |(is_own, has_info)| {
        let mut node = Node::start(&user_without_info()).unwrap();
        // The client ids of the first run then differ from those of the second.
        for _ in 0..50 {
            node.cli(&["PING"]).unwrap();
        }
        let holder = locks(match (is_own, has_info) {
            (true, true) => at(node.port()),
            (true, false) => without_info(at(node.port())),
            (false, _) => Retrying::node(node.port(), has_info).await,
        });
        holder.check().await.unwrap();
        node.cli(&["SAVE"]).unwrap();
        let guard = holder.mutex("m").acquire().await.unwrap();
        node.restart().unwrap();
        assert_blocks_until_dropped(guard, &locks_at(node.port()).mutex("m")).await;
    });
}

#[test]
fn promotion_behind_one_address_is_noticed_also_if_the_old_connection_stays_open() {
    on_each([true, false], async |is_closed| {
        let mut set = Replicated::start(1, &[]).unwrap();
        let address = Proxy::in_front_of(set.primary.port()).unwrap();
        let holder = setups::plain(at(address.port()));
        holder.check().await.unwrap();
        eventually("the replica has the mark", LONG, || get(&set.replicas[0], "pilotman:mark").is_some()).await;
        let old_primary = set.primary.port();
        set.promote(0).unwrap();
        let guard = holder.mutex("m").acquire().await.unwrap();
        assert_eq!((set.replicas[0].port(), get(&set.primary, "m")), (old_primary, None));

        address.redirect(set.primary.port());
        if is_closed {
            address.cut(Cut::Reset);
        } else {
            address.stall_existing();
        }
        assert_blocks_until_dropped(guard, &locks_at(set.primary.port()).mutex("m")).await;
    });
}

/// The holder's first attempt to reconnect waits for the old primary until the connect timeout.
#[tokio::test(flavor = "multi_thread")]
async fn promotion_beside_a_primary_that_hangs_is_noticed_before_the_connect_timeout_in_real_time() {
    let mut set = Replicated::start(1, &[]).unwrap();
    let holder = setups::plain(replica_set(&[set.primary.port(), set.replicas[0].port()]).connect_timeout(LONG));
    set.replicas[0].cli(&["REPLICAOF", "127.0.0.1", "1"]).unwrap();
    let guard = holder.mutex("m").acquire().await.unwrap();
    set.primary.freeze().unwrap();
    tokio::time::sleep(ms(2500)).await;
    set.promote(0).unwrap();
    assert_blocks_until_dropped(guard, &locks_at(set.primary.port()).mutex("m")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn flush_and_takeover_in_a_cluster_are_noticed() {
    let mut cluster = Cluster::start(&["--cluster-node-timeout", "15000"]).unwrap();
    let owner = cluster.owner(cluster.slot("m").unwrap()).unwrap();
    let replica = cluster.add_replica(owner).unwrap();
    let seed = cluster.nodes[(owner + 1) % 3].port();
    let mutex = || locks(cluster_at(seed)).mutex("m");
    let holder = mutex();

    let guard = holder.acquire().await.unwrap();
    let has_mark = || !cluster.nodes[owner].cli(&["KEYS", "pilotman:mark:*"]).unwrap().items().is_empty();
    eventually("the holder has set its mark", LONG, has_mark).await;
    tokio::time::sleep(ms(500)).await;
    cluster.nodes[owner].cli(&["FLUSHALL"]).unwrap();
    assert_blocks_until_dropped(guard, &mutex()).await;

    // The replica stops following, and no connection of the holder ends.
    cluster.nodes[replica].cli(&["CONFIG", "SET", "masteruser", "nobody", "masterauth", "wrong"]).unwrap();
    cluster.nodes[owner].cli(&["WAIT", "1", "5000"]).unwrap();
    cluster.nodes[owner].cli(&["CLIENT", "KILL", "TYPE", "replica"]).unwrap();
    let guard = holder.acquire().await.unwrap();
    cluster.nodes[replica].cli(&["CLUSTER", "FAILOVER", "TAKEOVER"]).unwrap();
    super::noticed(&guard).await;
    assert_blocks_until_dropped(guard, &mutex()).await;
}
