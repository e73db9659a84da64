//! Opens the connections to a cluster, and sends requests through them.
//!
//! The workarounds here are for `redis` 1.8.7. The deadlock that `MAX_IN_FLIGHT` avoids involves an async lock, which
//! `redis` 1.8.4 replaced with a synchronous one.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use pilotman_core::Result;
use pilotman_core::unstable::{lock, logs};
use redis::cluster_routing::{MultipleNodeRoutingInfo, Route, RoutingInfo, SingleNodeRoutingInfo, SlotAddr};
use redis::{Arg, Cmd, ConnectionAddr, PushInfo, PushKind, RedisError, RedisResult, Value};
use tokio::sync::{Semaphore, watch};
use tokio::time::{sleep, timeout};

use super::eviction::Policy;
use super::identity::{field, text};
use super::router::{Dialer, Router};
use super::silence::Silence;
use super::survey::parse_ranges;
use super::{CHECK_INTERVAL, Conn, Live, Node};
use crate::failure::{self, connect_error};
use crate::options::{RedisNode, Topology};
use crate::{dotnet, scripts, slots};

mod replace;

pub(super) use replace::Replacement;

/// The maximum number of commands in flight. This avoids a deadlock in the driver, which polls all commands in one
/// task. If that task exhausts its cooperative budget, a suspended command can go on holding an internal lock that the
/// driver needs after a slot migration.
const MAX_IN_FLIGHT: usize = 16;
/// The maximum number of renewals in flight to one primary. It leaves room for other commands if that primary hangs.
const MAX_RENEWALS_IN_FLIGHT: usize = MAX_IN_FLIGHT / 2;

/// A command counts as in flight for this long at most, so that a hung server doesn't block commands to the others.
const PERMIT_TIMEOUT: Duration = Duration::from_millis(50);

/// Two connections to each server of a cluster. The whole cluster is one [`Node`].
pub(super) struct Cluster {
    pub(super) commands: Router,
    /// The connection for subscriptions. It is separate because the server notifies subscribers when a slot moves, and
    /// the driver mistakes that notification for a reply. All later replies would then go to the wrong requests.
    pub(super) channels: Router,
    permits: Semaphore,
    /// Each primary's lane for renewals, by the first slot of each of its ranges. A command waits in its *lane* before
    /// it waits for a permit, so that thousands of commands in one lane don't hold up those in another.
    renewal_lanes: Mutex<BTreeMap<u16, Arc<Semaphore>>>,
    /// For each shard, lets one task identify its primary after a break.
    checking: Mutex<HashMap<u16, Arc<tokio::sync::Mutex<()>>>>,
    /// The lane for all other commands.
    main_lane: Arc<Semaphore>,
    /// Each server's address, with the `CLIENT INFO` of our command connection to it.
    clients: Mutex<Vec<(String, String)>>,
    /// The last known primaries. New connections start from them too, because the configured seeds may hang or be gone.
    primaries: Mutex<Vec<ConnectionAddr>>,
    /// The last known primary and the first slot of each range.
    ranges: Mutex<Vec<(String, u16)>>,
    is_replaced: watch::Sender<bool>,
}

/// The primaries through which new connections find the cluster.
enum Seeds {
    ConfiguredAnd(Vec<ConnectionAddr>),
    Only(Vec<ConnectionAddr>),
}

impl Cluster {
    pub(super) async fn send(&self, slot: u16, cmd: &Cmd) -> RedisResult<Value> {
        let request = async {
            let permit = (self.lane(slot, cmd).acquire_owned().await, self.permits.acquire().await);
            let route = SingleNodeRoutingInfo::SpecificNode(Route::new(slot, SlotAddr::Master));
            let mut answer = pin!(self.commands.route(cmd, RoutingInfo::SingleNode(route)));
            if let Ok(answer) = timeout(PERMIT_TIMEOUT, answer.as_mut()).await {
                return answer;
            }
            drop(permit);
            answer.await
        };
        let mut is_replaced = self.is_replaced.subscribe();
        tokio::select! {
            biased;
            // The old driver must not repeat the request: it could arrive after the release that undoes it.
            _ = is_replaced.wait_for(|is_replaced| *is_replaced) => Err(io::Error::from(io::ErrorKind::ConnectionAborted).into()),
            answer = request => answer,
        }
    }

    pub(super) fn primaries(&self) -> Vec<ConnectionAddr> {
        lock(&self.primaries).clone()
    }

    pub(super) async fn answers_ping(&self, server: ConnectionAddr) -> bool {
        let ConnectionAddr::Tcp(host, port) = server else { return false };
        let routing = RoutingInfo::SingleNode(SingleNodeRoutingInfo::ByAddress { host, port });
        self.commands.route(&redis::cmd("PING"), routing).await.is_ok()
    }

    /// Returns the first slot of the range that has this slot.
    pub(super) fn shard(&self, slot: u16) -> u16 {
        lock(&self.renewal_lanes).range(..=slot).next_back().map_or(0, |(first, _)| *first)
    }

    pub(super) fn checking(&self, slot: u16) -> Arc<tokio::sync::Mutex<()>> {
        let shard = self.shard(slot);
        lock(&self.checking).entry(shard).or_default().clone()
    }

    /// Returns the eviction policy of any server. The checks of each primary later show whether it has another.
    async fn policy(&self, limit: Duration) -> Policy {
        let any = RoutingInfo::SingleNode(SingleNodeRoutingInfo::Random);
        let answer = timeout(limit, self.commands.route(redis::cmd("INFO").arg("memory"), any)).await;
        let memory = answer.ok().and_then(Result::ok).map(text).unwrap_or_default();
        Policy::new(field(&memory, "maxmemory"), field(&memory, "maxmemory_policy"))
    }

    fn lane(&self, slot: u16, cmd: &Cmd) -> Arc<Semaphore> {
        let is_renewal = [&scripts::MUTEX_RENEW, &scripts::SHARED_RENEW, &dotnet::RENEW]
            .iter()
            .any(|script| matches!(cmd.args_iter().nth(1), Some(Arg::Simple(hash)) if hash == script.hash.as_bytes()));
        match lock(&self.renewal_lanes).range(..=slot).next_back() {
            Some((_, lane)) if is_renewal => lane.clone(),
            _ => self.main_lane.clone(),
        }
    }

    /// Records the current servers and the connections to them.
    async fn record_servers(&self, spec: &RedisNode, limit: Duration) {
        tokio::join!(self.record_primaries(spec, limit), self.record_client_info(limit.min(CHECK_INTERVAL)));
    }

    /// Records the primaries, and gives each a lane for renewals.
    async fn record_primaries(&self, spec: &RedisNode, limit: Duration) {
        let any = RoutingInfo::SingleNode(SingleNodeRoutingInfo::Random);
        let answer = timeout(limit, self.commands.route(redis::cmd("CLUSTER").arg("SLOTS"), any)).await;
        let Some(ranges) = answer.ok().and_then(|answer| parse_ranges(&answer.ok()?, spec)) else { return };
        lock(&self.ranges).clone_from(&ranges);
        let mut lanes = HashMap::new();
        let mut lane_of = |server| {
            Arc::clone(lanes.entry(server).or_insert_with(|| Arc::new(Semaphore::new(MAX_RENEWALS_IN_FLIGHT))))
        };
        *lock(&self.renewal_lanes) = ranges.into_iter().map(|(server, first)| (first, lane_of(server))).collect();
        let addresses = lanes.keys().filter_map(|server| host_and_port(server));
        *lock(&self.primaries) = addresses.map(|(host, port)| ConnectionAddr::Tcp(host, port)).collect();
    }

    /// Records each connection's `CLIENT INFO` in advance, so that the connection can be killed if it hangs.
    async fn record_client_info(&self, limit: Duration) {
        let all = RoutingInfo::MultiNode((MultipleNodeRoutingInfo::AllNodes, None));
        match timeout(limit, self.commands.route(redis::cmd("CLIENT").arg("INFO"), all)).await {
            Ok(Ok(Value::Map(clients))) => {
                *lock(&self.clients) = clients.into_iter().map(|(node, info)| (text(node), text(info))).collect();
            }
            answer => logs::debug!(?answer, "can't identify the connections to the cluster"),
        }
    }
}

impl Node {
    /// Finds the cluster, and connects to it.
    async fn open_cluster(self: &Arc<Self>, seeds: Seeds) -> Result<Arc<Live>> {
        let node = Arc::downgrade(self);
        let on_channel_push = move |push: PushInfo| {
            if let Some(node) = node.upgrade() {
                match push.kind {
                    // The server sends `SUnsubscribe` when a channel's slot moves to another server.
                    PushKind::Disconnection | PushKind::SUnsubscribe => node.resubscribe(),
                    _ => node.pushes.handle(&push),
                }
            }
            Ok::<_, !>(())
        };
        // The command connections have no subscriptions, so every push message on them reports a disconnection.
        let (disconnected, disconnections) = watch::channel(());
        let node = Arc::downgrade(self);
        let on_command_push = move |_: PushInfo| {
            // The message doesn't say which server it is about.
            if let Some(node) = node.upgrade() {
                node.record_break();
                node.watcher.wake.notify_one();
            }
            disconnected.send(())
        };
        let mut spec = self.spec.clone();
        let keeps_configured = matches!(seeds, Seeds::ConfiguredAnd(_));
        let (Seeds::ConfiguredAnd(primaries) | Seeds::Only(primaries)) = seeds;
        if let Topology::Cluster(seeds) = &mut spec.topology {
            seeds.retain(|seed| keeps_configured && !primaries.contains(seed));
            seeds.extend_from_slice(&primaries);
        }
        let dialer = Dialer::new(spec, self.resolver()?.clone());
        let (commands, channels) = tokio::try_join!(dialer.open(on_command_push), dialer.open(on_channel_push))
            .map_err(|error| {
                let cause = dialer.error().filter(|_| error.code().is_none());
                cause.unwrap_or_else(|| connect_error(error, "the cluster", self.spec.tls.is_some()))
            })?;
        let cluster = Cluster {
            commands,
            channels,
            permits: Semaphore::new(MAX_IN_FLIGHT),
            renewal_lanes: Mutex::default(),
            checking: Mutex::default(),
            main_lane: Arc::new(Semaphore::new(MAX_IN_FLIGHT)),
            clients: Mutex::default(),
            primaries: Mutex::new(primaries),
            ranges: Mutex::default(),
            is_replaced: watch::Sender::new(false),
        };
        if let Some(error) = dialer.error() {
            // It is fine if some servers are down. But the driver reports success even if no server is reachable at its
            // announced address, so check that one answers.
            let ping = redis::cmd("PING");
            let any = RoutingInfo::SingleNode(SingleNodeRoutingInfo::Random);
            match timeout(self.spec.connect_timeout.limit() / 4, cluster.commands.route(&ping, any)).await {
                Ok(reply) if reply.as_ref().err().is_none_or(|refusal| refusal.code().is_some()) => {}
                _ => return Err(error),
            }
        }
        let limit = self.spec.connect_timeout.limit() / 5;
        let ((), policy) = tokio::join!(cluster.record_servers(&self.spec, limit), cluster.policy(limit));
        self.eviction.record(policy);
        let live = Arc::new(Live {
            conn: Conn::Cluster(cluster),
            server: "the cluster".to_owned(),
            run_id: String::new(),
            generation: self.generation.fetch_add(1, Ordering::Relaxed) + 1,
            channels: Mutex::default(),
            needs_subscription: AtomicBool::new(false),
            accepts_scripts: false,
            confirmer: None,
            last_check: AtomicU64::new(self.now().as_nanos()),
            silence: Silence::default(),
        });
        self.spawn(follow_reconnects(Arc::downgrade(self), Arc::downgrade(&live), disconnections));
        Ok(live)
    }
}

fn host_and_port(server: &str) -> Option<(String, u16)> {
    server.rsplit_once(':').and_then(|(host, port)| Some((host.to_owned(), port.parse().ok()?)))
}

/// Returns a command that changes nothing, and that only the slot's primary answers.
pub(super) fn slot_probe(spec: &RedisNode, slot: u16) -> Cmd {
    Cmd::exists(format!("{}token:{{{}}}", spec.key_format.internal_prefix(), slots::tag(slot)))
}

/// Returns whether the right server failed to answer. That includes `MOVED`: when the driver can't reach the right
/// server, it asks another one, which replies `MOVED`.
pub(super) fn is_unanswered(error: &RedisError) -> bool {
    matches!(failure::code(error), None | Some("MOVED"))
}

/// Renews all holds and records the servers again, once the driver has had time to reconnect.
async fn follow_reconnects(node: Weak<Node>, live: Weak<Live>, mut disconnections: watch::Receiver<()>) {
    while disconnections.changed().await.is_ok() {
        sleep(CHECK_INTERVAL).await;
        let Some(node) = node.upgrade() else { return };
        node.renew_all();
        if let Some(Live { conn: Conn::Cluster(cluster), .. }) = live.upgrade().as_deref() {
            cluster.record_servers(&node.spec, CHECK_INTERVAL).await;
        }
    }
}
