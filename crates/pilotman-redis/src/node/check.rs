//! Checks a primary for resets; see [`super::continuity`].
//!
//! While requests go to a server, it gets a full check once a second. While the process only has holds, the
//! [watcher](super::watcher) sends a glance instead, which is one command on most connections.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{OptionFuture, join};
use pilotman_core::clock::Time;
use pilotman_core::unstable::logs;
use redis::{Cmd, RedisResult, Value};
use tokio::time::timeout;

use super::continuity::{Change, Sighting};
use super::eviction::{self, Policy};
use super::identity::{ServerIdentity, identify, info};
use super::{CHECK_INTERVAL, Conn, Exchange, Live, Node, exchange};
use crate::failure;
use crate::incident::IncidentKind;

/// A check that has had no reply for this long looks for a better connection.
const SUSPICIOUS_SILENCE: Duration = Duration::from_millis(500);

/// The primary of a slot, reached through the lock connection.
pub(super) struct Primary<'a> {
    pub(super) node: &'a Arc<Node>,
    pub(super) live: &'a Arc<Live>,
    pub(super) slot: u16,
}

impl Exchange for Primary<'_> {
    fn is_ours(&self) -> bool {
        matches!(self.live.conn, Conn::SingleServer(_))
    }

    async fn request(&self, cmd: &Cmd) -> RedisResult<Value> {
        if self.is_ours() {
            // `Node::promptly` deals with a silence.
            return self.live.send(self.slot, cmd).await;
        }
        Box::pin(self.node.send(self.live, self.slot, cmd)).await
    }
}

/// Returns the id of the connection at its server, if the user may read it.
pub(super) async fn client_id(connection: &impl Exchange) -> Option<i64> {
    match exchange(connection, redis::cmd("CLIENT").arg("ID")).await {
        Ok(Value::Int(id)) => Some(id),
        _ => None,
    }
}

fn as_mark(reply: RedisResult<Value>) -> RedisResult<Option<Vec<u8>>> {
    match reply {
        Ok(Value::BulkString(mark)) => Ok(Some(mark)),
        // A user that only reads some keys can do without the mark.
        Err(error) if !failure::is_forbidden(&error) && failure::code(&error) != Some("WRONGTYPE") => Err(error),
        _ => Ok(None),
    }
}

impl Node {
    /// Sets a shard's mark unless it exists, and returns it.
    pub(super) async fn ensure_mark(&self, connection: &impl Exchange, shard: u16) -> RedisResult<Option<Vec<u8>>> {
        let key = self.spec.shared_key("mark", shard);
        let mut set = redis::cmd("SET");
        set.arg(&key).arg(format!("{:016x}", self.random())).arg("NX");
        // Unlike `tokio::join!`, this polls in order.
        let (set, get) = join(exchange(connection, &set), exchange(connection, &Cmd::get(&key))).await;
        if let Err(error) = set {
            // The server may be out of memory, for example.
            logs::debug!(%error, "can't write the mark");
        }
        as_mark(get)
    }

    async fn read_mark(&self, connection: &impl Exchange, shard: u16) -> RedisResult<Option<Vec<u8>>> {
        let key = self.spec.shared_key("mark", shard);
        // Reading the notes too keeps them young, so that `allkeys-lru` spares them.
        if self.takes_notes() {
            match exchange(connection, redis::cmd("MGET").arg(&key).arg(self.spec.shared_key("notes", shard))).await {
                Ok(Value::Array(values)) => return as_mark(Ok(values.into_iter().next().unwrap_or(Value::Nil))),
                Err(error) if !failure::is_forbidden(&error) => return Err(error),
                _ => {}
            }
        }
        as_mark(exchange(connection, &Cmd::get(&key)).await)
    }

    /// Starts what is due after a reply about this slot: a full check, and the watcher.
    pub(super) fn follow_reply(self: &Arc<Self>, live: &Arc<Live>, slot: u16, now: Time) {
        self.keep_watching();
        let is_due = match &live.conn {
            Conn::Cluster(cluster) => self.continuity.claim_full_check(cluster.shard(slot), now),
            Conn::SingleServer(_) | Conn::Existing { .. } => live.claim_full_check(now),
        };
        if is_due {
            let (node, live) = (self.clone(), live.clone());
            self.spawn(async move { drop(node.check(&live, slot).await) });
        }
    }

    /// Checks the primary of a slot in full.
    pub(super) async fn check(self: &Arc<Self>, live: &Arc<Live>, slot: u16) -> RedisResult<()> {
        self.health_checked.notify_one();
        let primary = Primary { node: self, live, slot };
        let sent = self.now();
        let (sighting, policy) = self.promptly(&primary, Box::pin(self.sight(&primary))).await?;
        if self.generation() != Some(live.generation) {
            // The next connection may lead to another server, and this sighting must not vouch for that.
            return Err(io::Error::from(io::ErrorKind::ConnectionAborted).into());
        }
        if !self.spec.is_clustered() {
            self.compare_identity(&live.server, sighting.identity.as_ref());
        }
        if sighting.identity.as_ref().is_some_and(|identity| !identity.primary) {
            // The server was demoted while the connection stayed open.
            let error = (redis::ErrorKind::Server(redis::ServerErrorKind::ReadOnly), "it is a replica").into();
            self.record_failure(live, slot, &error);
            return Err(error);
        }

        let replicas = sighting.identity.as_ref().and_then(|identity| identity.replicas);
        let change = self.continuity.record_sighting(live.shard(slot), sighting, sent, self.now());
        if change == Change::Flush {
            self.report(&live.server, IncidentKind::Flushed);
        }
        let has_begun_notes = self.eviction.record(policy);
        if change != Change::None || has_begun_notes {
            self.renew_all();
        }

        if let Conn::SingleServer(dispatcher) = &live.conn
            && live.needs_subscription.load(Ordering::Relaxed)
            && let Ok(Ok(())) = timeout(CHECK_INTERVAL, self.subscribe(&dispatcher.connection)).await
        {
            live.needs_subscription.store(false, Ordering::Relaxed);
        }
        self.recheck_trust(&primary, replicas).await;
        Ok(())
    }

    async fn sight(&self, primary: &Primary<'_>) -> RedisResult<(Sighting, Policy)> {
        let shard = primary.live.shard(primary.slot);
        let sent = self.now();
        let read_clock = async {
            if !self.spec.is_clustered()
                && let Ok(Value::Array(time)) = exchange(primary, &redis::cmd("TIME")).await
            {
                self.read_clock(&primary.live.server, &time, sent);
            }
        };
        let (identity, mark, policy, ()) =
            tokio::join!(identify(primary), self.read_mark(primary, shard), eviction::policy(primary), read_clock);
        let mark = match mark? {
            Some(mark) => Some(mark),
            None => self.ensure_mark(primary, shard).await?,
        };
        let identity = identity?;
        let client_id = if identity.is_none() && !primary.is_ours() { client_id(primary).await } else { None };
        Ok((Sighting { identity, client_id, mark }, policy?))
    }

    /// Checks the primary of a slot with as few commands as possible, and in full if anything has changed.
    pub(super) async fn glance(self: &Arc<Self>, live: &Arc<Live>, slot: u16) -> RedisResult<()> {
        let shard = live.shard(slot);
        let Some(last) = self.continuity.unbroken_sighting(shard) else { return self.check(live, slot).await };
        let primary = Primary { node: self, live, slot };
        // A connection of our own ends with its server. Any other may reconnect silently, and a snapshot has the mark.
        let reads_replication = last.has_run_id() && (!primary.is_ours() || self.spec.is_sentinel());
        let requests = async {
            let (mark, replication, client_id) = tokio::join!(
                self.read_mark(&primary, shard),
                OptionFuture::from(reads_replication.then(|| info(&primary, "replication"))),
                OptionFuture::from(last.client_id.map(|_| client_id(&primary)))
            );
            Ok((mark?, replication.transpose()?.flatten(), client_id.flatten()))
        };
        let (mark, replication, client_id) = self.promptly(&primary, Box::pin(requests)).await?;

        // Each restart and each promotion brings a new replication id.
        let identity = replication.map(|replication| ServerIdentity::parse("", &replication));
        let has_changed =
            |(now, last): (&ServerIdentity, &ServerIdentity)| !now.primary || now.replication_id != last.replication_id;
        let is_other_server = identity.as_ref().zip(last.identity.as_ref()).is_some_and(has_changed);
        if is_other_server || client_id != last.client_id || mark != last.mark {
            return self.check(live, slot).await;
        }
        self.recheck_trust(&primary, identity.and_then(|identity| identity.replicas)).await;
        Ok(())
    }

    /// Runs the requests of a check within a time limit. Replaces a connection that stays silent.
    async fn promptly<T>(
        self: &Arc<Self>,
        primary: &Primary<'_>,
        requests: impl Future<Output = RedisResult<T>>,
    ) -> RedisResult<T> {
        let live = primary.live;
        let mut requests = pin!(requests);
        let watched = async {
            match timeout(SUSPICIOUS_SILENCE, &mut requests).await {
                Ok(replies) => replies,
                // The connection stays in use until a server answers on another. A server that has only stalled then
                // still runs the release of a process that has exited meanwhile.
                Err(_) if primary.is_ours() => tokio::select! {
                    biased;
                    replies = &mut requests => replies,
                    Ok(_) = self.log_in_to_primary().boxed() => {
                        self.probe(live);
                        self.until_replaced(live, &mut requests).await
                    }
                },
                Err(_) if self.watch_silence(live) => self.until_replaced(live, &mut requests).await,
                Err(_) => requests.as_mut().await,
            }
        };
        let replies = timeout(self.operation_timeout().max(CHECK_INTERVAL), watched).await;
        replies.unwrap_or_else(|_| Err(io::Error::from(io::ErrorKind::TimedOut).into())).inspect_err(|error| {
            logs::debug!(%error, server = live.server, "a check failed");
            self.record_failure(live, primary.slot, error);
        })
    }

    /// Returns the number of resets so far. Read it before a request whose effect a reset could undo.
    pub(crate) fn resets(&self) -> u64 {
        self.continuity.resets()
    }

    /// Completes once there have been more resets than this.
    pub(crate) async fn next_reset(&self, resets: u64) {
        // Register before the check. In the other order, a reset in between would wake nobody.
        let on_reset = self.continuity.on_reset.notified();
        if self.resets() == resets {
            on_reset.await;
        }
    }

    /// Returns whether the primary of a slot may have been reset since there were this many resets. Call this when
    /// something is missing there. It asks the server, because the next check may be a second away.
    pub(crate) async fn may_have_reset_since(self: &Arc<Self>, slot: u16, resets: u64) -> bool {
        if self.resets() != resets {
            return true;
        }
        let Ok(live) = self.live().await else { return true };
        self.glance(&live, slot).await.is_err() || self.resets() != resets
    }
}
