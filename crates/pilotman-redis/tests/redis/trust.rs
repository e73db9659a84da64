//! A primary that is cut off from its replicas and its Sentinels, together with some clients.

use futures_util::future::join_all;
use pilotman_core::{ErrorKind, HoldState, Locks};
use pilotman_redis::RedisNode;
use pilotman_testkit::proxy::{Flow, Proxy};
use pilotman_testkit::servers::redis::{Node, SERVICE, Sentinels};

use crate::common::setups::{on_each, plain, user_without_info, without_info};
use crate::common::*;

/// The servers, as a client sees them that can be cut off from all Sentinels but one.
struct Side {
    set: Sentinels,
    links: Vec<Proxy>,
}

impl Side {
    fn start() -> Self {
        let set = Sentinels::start(&user_without_info()).unwrap();
        // No failover takes place on this side.
        for sentinel in &set.sentinels {
            sentinel.cli(&["SENTINEL", "SET", SERVICE, "down-after-milliseconds", "600000"]).unwrap();
        }
        let links = set.sentinels.iter().map(|sentinel| Proxy::in_front_of(sentinel.port()).unwrap()).collect();
        Self { set, links }
    }

    fn client(&self, has_info: bool) -> Locks {
        let addresses = self.links.iter().map(|link| format!("127.0.0.1:{}", link.port()));
        let options = RedisNode::sentinel(addresses, SERVICE).unwrap();
        plain(if has_info { options } else { without_info(options) })
    }

    fn cut_off(&mut self) {
        self.set.nodes[1].freeze().unwrap();
        for link in &self.links[1..] {
            link.requests(Flow::Hold);
        }
    }
}

#[test]
fn holders_stop_and_nobody_gets_a_lock_in_real_time() {
    on_each([(true, false), (false, false), (true, true)], async |(has_info, keeps_one_replica)| {
        let mut side = Side::start();
        let primary = &side.set.nodes[0];
        let follow = ["--replicaof", "127.0.0.1", &primary.port().to_string()];
        let _near_replica = keeps_one_replica.then(|| Node::start(&follow).unwrap());
        let replicas = (1 + u8::from(keeps_one_replica)).to_string();
        eventually("all replicas follow", LONG, || primary.info("connected_slaves").unwrap() == replicas).await;
        let (holder, idle) = (side.client(has_info), side.client(has_info));
        idle.mutex("other").acquire().await.unwrap().release().await.unwrap();
        let guard = holder.mutex("m").acquire().await.unwrap();

        side.cut_off();
        within("the holder stops long before its lease ends", ms(14_000), guard.lost()).await;
        let error = idle.mutex("other").try_acquire().await.unwrap_err();
        assert_error(&error, ErrorKind::Unavailable, &["may have been replaced"]);
        let clients = [holder.clone(), side.client(has_info)];
        for attempt in join_all(clients.iter().map(async |locks| locks.mutex("other").try_acquire().await)).await {
            assert_eq!(attempt.unwrap_err().kind(), ErrorKind::Unavailable);
        }

        for link in &side.links {
            link.pass().unwrap();
        }
        let next = holder.mutex("third").acquire().await.unwrap();
        assert_eq!(next.state(), HoldState::Held);
    });
}
