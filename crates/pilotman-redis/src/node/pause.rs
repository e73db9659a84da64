//! Keeps an acquire back until the server is fit for it; see [`super::continuity`].

use std::io;
use std::sync::Arc;

use pilotman_core::Result;
use pilotman_core::backend::{BoxFuture, Budget};
use pilotman_core::clock::{Sleep, Time};
use redis::RedisResult;

use super::continuity::Obstacle;
use super::trust::TrustCheck;
use super::{Conn, Live, Node, Use};

impl Node {
    /// Returns what an acquire on this slot must await before its time limit starts, which is usually nothing.
    pub(crate) fn prepare_acquire(self: &Arc<Self>, slot: u16) -> Option<BoxFuture<'_, Result<Option<TrustCheck>>>> {
        if self.accepts_policy(Use::Locks) && !self.continuity.may_have_obstacle() && !self.is_trust_stale() {
            return None;
        }
        Some(Box::pin(async move {
            self.ensure_safe_from_eviction(Use::Locks).await?;
            self.end_of_pause(slot).await;
            Ok(self.renew_stale_trust())
        }))
    }

    /// Returns whether acquires have to wait, outside a cluster.
    pub(crate) fn is_paused(&self) -> bool {
        self.continuity.may_have_obstacle() && self.continuity.obstacle(0, self.now()).is_some()
    }

    /// Waits for the end of a pause that has already begun.
    pub(crate) async fn end_of_pause(&self, slot: u16) {
        if self.continuity.may_have_obstacle()
            && let Some(live) = self.current()
            && let Some(Obstacle::PauseUntil(end)) = self.continuity.obstacle(live.shard(slot), self.now())
        {
            self.pause_until(end).await;
        }
    }

    async fn pause_until(&self, end: Time) {
        let Ok(environment) = self.environment() else { return };
        Budget::current().allow_pause(end.since(self.now()));
        Sleep::until(environment.clock.clone(), end).await;
    }

    /// Waits until an acquire for this slot may be sent on this connection.
    pub(super) async fn clear_obstacles(self: &Arc<Self>, live: &Arc<Live>, slot: u16) -> RedisResult<()> {
        let obstacle = || self.continuity.obstacle(live.shard(slot), self.now());
        loop {
            match (obstacle(), &live.conn) {
                (None, _) => return Ok(()),
                (Some(Obstacle::PauseUntil(end)), _) => self.pause_until(end).await,
                (Some(Obstacle::Check), Conn::Cluster(cluster)) => {
                    let checking = cluster.checking(slot);
                    let _only_caller = checking.lock().await;
                    if obstacle() == Some(Obstacle::Check) {
                        self.check(live, slot).await?;
                    }
                }
                // Connecting identifies the server, so this connection has ended.
                (Some(Obstacle::Check), _) => return Err(io::Error::from(io::ErrorKind::ConnectionAborted).into()),
            }
        }
    }
}
