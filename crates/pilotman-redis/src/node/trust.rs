//! Makes sure that the Sentinels haven't replaced the primary, even if their message can't reach this process.
//!
//! A primary that is cut off together with its clients goes on granting locks, while the other side promotes a replica.
//! So a primary is *trusted* only while all its replicas are in touch, or while most Sentinels name it. One replica
//! isn't enough, because it may be cut off too.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use pilotman_core::backend::{BackendError, Effect, within};
use pilotman_core::clock::Time;
use pilotman_core::unstable::{lock, logs};
use pilotman_core::{Error, Result};
use redis::aio::MultiplexedConnection;
use redis::{ConnectionAddr, Value};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::check::Primary;
use super::identity::Replicas;
use super::watcher::RECONNECT_INTERVAL;
use super::{Exchange, Live, Node, Notice, exchange, sentinel};
use crate::options::Topology;

/// How long a check vouches for the primary. Checks come once a second while it is in use.
const VALIDITY: Duration = Duration::from_secs(3);
/// How long a process has to find a trusted primary before its holds count as lost. Waiting for their deadlines would
/// be too late, because the latest grants and renewals have reached no replica.
const GRACE: Duration = Duration::from_secs(3);
/// How long a replica has to answer a user that may not run `INFO`. The connection is blocked for that time.
const REPLICA_TIMEOUT_MILLIS: u64 = 200;

/// Ends with a check that [`Node::renew_stale_trust`] has started.
pub(crate) type TrustCheck = oneshot::Receiver<()>;

#[derive(Default)]
pub(super) struct Trust {
    /// The most replicas that each server has listed so far.
    most_replicas: Mutex<HashMap<String, usize>>,
    /// The connections to the Sentinels, while they have to be asked.
    sentinels: Mutex<HashMap<String, MultiplexedConnection>>,
    /// When the last check passed, as a [`Time`].
    passed_at: AtomicU64,
    /// Lets one task renew stale trust for all callers.
    renewing: tokio::sync::Mutex<()>,
}

impl Trust {
    /// Returns whether this Sentinel has no connection, and enough others have one.
    fn can_do_without(&self, sentinel: &ConnectionAddr, majority: usize) -> bool {
        let connections = lock(&self.sentinels);
        connections.len() >= majority && !connections.contains_key(&sentinel.to_string())
    }

    /// Closes the connections to the Sentinels.
    pub(super) fn close(&self) {
        lock(&self.sentinels).clear();
    }
}

impl Node {
    /// Fails if this server may have been replaced. Does nothing without Sentinels.
    pub(super) async fn ensure_trusted(
        self: &Arc<Self>,
        server: &str,
        connection: &impl Exchange,
        replicas: Option<Replicas>,
    ) -> Result<()> {
        let Topology::Sentinel { sentinels, .. } = &self.spec.topology else { return Ok(()) };
        if replicas.is_some_and(|replicas| self.has_all_replicas(server, replicas)) {
            self.trust.close();
        } else if !self.is_confirmed(sentinels, server, replicas.is_none().then_some(connection)).await {
            return Err(Error::unsent(format!(
                "the primary {server} may have been replaced: it lacks replicas, and most Sentinels don't confirm it"
            ))
            .with_advice("check the network between this machine, the Sentinels and the replicas"));
        }
        self.trust.passed_at.store(self.now().as_nanos(), Ordering::Release);
        Ok(())
    }

    fn has_all_replicas(&self, server: &str, replicas: Replicas) -> bool {
        let mut most_replicas = lock(&self.trust.most_replicas);
        let most = most_replicas.entry(server.to_owned()).or_insert(1);
        *most = replicas.listed.max(*most);
        replicas.in_touch >= *most
    }

    /// Returns whether most Sentinels name this server. `without_info` is its connection if the user can't count its
    /// replicas. One replica will then do, but only if the Sentinels hesitate, because asking for it blocks the connection.
    async fn is_confirmed(
        self: &Arc<Self>,
        sentinels: &[ConnectionAddr],
        server: &str,
        without_info: Option<&impl Exchange>,
    ) -> bool {
        let reaches_a_replica = async {
            let Some(connection) = without_info else { return false };
            sleep(RECONNECT_INTERVAL).await;
            self.reaches_a_replica(connection).await
        };
        tokio::select! {
            biased;
            is_named = self.is_named_by_most(sentinels, server) => is_named,
            true = reaches_a_replica => true,
        }
    }

    async fn is_named_by_most(self: &Arc<Self>, sentinels: &[ConnectionAddr], server: &str) -> bool {
        let majority = sentinels.len() / 2 + 1;
        let agreement = |address| async move {
            // A connection that is opened in vain would be opened again at each check.
            if self.trust.can_do_without(address, majority) {
                sleep(RECONNECT_INTERVAL).await;
            }
            // The news of a failover takes a moment to reach all Sentinels, so ask again.
            while self.ask_for_primary(address).await.as_deref() != Some(server) {
                sleep(RECONNECT_INTERVAL).await;
            }
        };
        let agreements: FuturesUnordered<_> = sentinels.iter().map(agreement).collect();
        timeout(self.operation_timeout(), agreements.take(majority).count()).await == Ok(majority)
    }

    async fn ask_for_primary(self: &Arc<Self>, address: &ConnectionAddr) -> Option<String> {
        let name = address.to_string();
        let kept = lock(&self.trust.sentinels).get(&name).cloned();
        let ask = async {
            let connection = match kept {
                Some(connection) => connection,
                None => sentinel::connect(self, address.clone()).await?.0,
            };
            self.keep_sentinel(name.clone(), connection.clone());
            sentinel::query_primary(self, &connection).await
        };
        let answer = ask.await.inspect_err(|error| {
            logs::debug!(%error, sentinel = name, "a Sentinel can't be asked");
            lock(&self.trust.sentinels).remove(&name);
        });
        answer.ok().map(|primary| primary.to_string())
    }

    /// Keeps a connection for the next question, which a primary with all its replicas makes needless.
    pub(super) fn keep_sentinel(&self, address: String, connection: MultiplexedConnection) {
        lock(&self.trust.sentinels).insert(address, connection);
    }

    /// Returns whether a replica acknowledges a message now. A user that may not run `INFO` can learn no more.
    async fn reaches_a_replica(&self, connection: &impl Exchange) -> bool {
        let mut publish = redis::cmd("PUBLISH");
        publish.arg(self.channel()).arg("");
        let mut wait = redis::cmd("WAIT");
        wait.arg(1).arg(REPLICA_TIMEOUT_MILLIS);
        let replies = join(exchange(connection, &publish), exchange(connection, &wait)).await;
        matches!(replies, (Ok(_), Ok(Value::Int(1..))))
    }

    /// Leaves a primary that can no longer be trusted, as if it had been demoted.
    pub(super) async fn recheck_trust(self: &Arc<Self>, primary: &Primary<'_>, replicas: Option<Replicas>) {
        let Err(error) = self.ensure_trusted(&primary.live.server, primary, replicas).boxed().await else { return };
        if !self.invalidate(primary.live.generation) {
            return;
        }
        logs::warn!(lock.backend = "redis", %error, "leaving a primary");
        let node = self.clone();
        self.spawn(async move {
            let reconnect = async {
                while node.live().await.is_err() {
                    sleep(RECONNECT_INTERVAL).await;
                }
            };
            if timeout(GRACE, reconnect).await.is_err() {
                node.notice(Notice::CutOff);
            }
        });
    }

    pub(super) fn is_trust_stale(&self) -> bool {
        self.spec.is_sentinel()
            && self.now() >= Time::from_nanos(self.trust.passed_at.load(Ordering::Acquire)).after(VALIDITY)
    }

    /// Starts a check if the primary has been idle, so that it travels with the acquire that is sent next. Pass the
    /// result to [`Self::ensure_still_trusted`] before relying on a grant.
    pub(super) fn renew_stale_trust(self: &Arc<Self>) -> Option<TrustCheck> {
        let live = self.is_trust_stale().then(|| self.current())??;
        let (done, is_done) = oneshot::channel();
        let node = self.clone();
        self.spawn(async move {
            let _only_caller = node.trust.renewing.lock().await;
            if node.is_trust_stale() && node.generation() == Some(live.generation) {
                drop(node.glance(&live, 0).await);
            }
            drop(done);
        });
        Some(is_done)
    }

    /// Fails unless the check of [`Self::renew_stale_trust`] has passed, and the grant came from that primary.
    pub(crate) async fn ensure_still_trusted(&self, check: TrustCheck, live: &Live) -> Result<()> {
        // The rest of the caller's time limit is for undoing the grant.
        within(&self.environment()?.clock, self.operation_timeout() / 2, check).await;
        if self.is_trust_stale() || self.generation() != Some(live.generation) {
            return Err(Error::unavailable(format!("the primary {} may have been replaced", live.server))
                .with_advice("check the network between this machine, the Sentinels and the replicas")
                .with_effect(Effect::Unknown));
        }
        Ok(())
    }
}
