//! Tracks the position of a node in its queue. A waiter watches only its predecessor.

use std::time::Duration;

use futures_util::future::{join_all, try_join};
use pilotman_core::Result;
use pilotman_core::backend::{BackendError, Effect, within};
use pilotman_core::clock::Sleep;
use zookeeper_client::{Error as DriverError, EventType, OneshotWatcher};

use crate::acquire::grant::{ACQUIRED, GrantSource, node_deleted};
use crate::failure;
use crate::naming::queue::{self, QueuePosition, Sibling};
use crate::naming::{layout, path};
use crate::nodes::attempt_node::{AttemptNode, Listing, NewNode};
use crate::session::reconnection::Reconnection;

/// The first pause of a waiter that has no watch. Each further pause is twice as long.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a waiter relies on its watch before it checks the queue again.
const MAX_WATCH_TIME: Duration = Duration::from_secs(30);

/// A node in the queue of its lock.
pub(crate) struct QueueEntry<'a> {
    node: &'a AttemptNode,
    name: String,
    /// The id of the transaction that created the node.
    zxid: i64,
    /// The first listing of the queue. It was requested together with the node's creation.
    first_listing: Option<Listing>,
    /// The clients queued on the mutex in front of a Curator semaphore (the *gate*). A non-waiting attempt must not
    /// overtake them.
    gate_waiters: Vec<String>,
}

impl<'a> QueueEntry<'a> {
    pub(crate) fn new(node: &'a AttemptNode, created: NewNode) -> Self {
        Self {
            node,
            name: path::name(&created.path).to_owned(),
            zxid: created.zxid,
            first_listing: created.listing,
            gate_waiters: Vec::new(),
        }
    }

    /// Reserves a permit for each of these gate waiters.
    pub(crate) fn with_gate_waiters(self, gate_waiters: Vec<String>) -> Self {
        Self { gate_waiters, ..self }
    }

    /// Waits until the node holds the lock.
    pub(crate) async fn wait(mut self) -> Result<GrantSource> {
        let AttemptNode { state, session } = self.node;
        let mut poll_interval = MIN_POLL_INTERVAL;
        // List again after each event: Curator's downgrade inserts a reader ahead of existing waiters. Also list again
        // after a failed watch, because the next one may fail too.
        loop {
            let (position, source) = self.check().await?;
            let mut reservation = None;
            if !matches!(position, QueuePosition::Holder | QueuePosition::Missing) {
                session.report_contended(state.id);
                reservation = session.watches.reserve(&self.sibling_path(position.blocker().unwrap_or_default()));
            }
            match position {
                QueuePosition::Holder => return Ok(source),
                QueuePosition::Missing => {
                    state.set_gone();
                    return Err(node_deleted());
                }
                _ if reservation.is_none() => {
                    self.reject_if_persistent(position.blocker())
                        .await
                        .map_err(|error| error.with_effect(Effect::Unknown))?;
                    Sleep::new(session.clock().clone(), poll_interval).await;
                    poll_interval = MAX_POLL_INTERVAL.min(poll_interval * 2);
                }
                QueuePosition::Behind { name } => self.wait_until_deleted(&name).await?,
                // Only semaphores without a gate mark a node as acquired. Curator semaphores have a gate.
                QueuePosition::BehindWaiter { name } if state.lock.gate.is_none() => {
                    self.wait_until_marked(&name).await?
                }
                QueuePosition::BehindWaiter { name } => self.wait_behind(Some(&name)).await?,
                QueuePosition::First { oldest } => self.wait_behind(oldest.as_deref()).await?,
            }
        }
    }

    /// Waits for the queue to change. Fails if the sibling `name` is persistent. That check runs concurrently with the
    /// wait, so it adds no delay.
    async fn wait_behind(&self, name: Option<&str>) -> Result<()> {
        let waited = try_join(self.reject_if_persistent(name), self.wait_for_change()).await;
        waited.map(drop).map_err(|error| error.with_effect(Effect::Unknown))
    }

    fn sibling_path(&self, name: &str) -> String {
        path::child(&self.node.state.lock.queue_path, name)
    }

    /// Returns the current position.
    pub(crate) async fn check(&mut self) -> Result<(QueuePosition, GrantSource)> {
        let (listing, source) = match self.first_listing.take() {
            Some(listing) => {
                let source = GrantSource::FirstListing { created: self.zxid, changed: listing.parent.pzxid };
                (listing, source)
            }
            None => {
                let sent = self.node.session.now();
                let listing = self.list().await?;
                self.node.state.set_seen(sent);
                let source = GrantSource::LaterListing { changed: listing.parent.pzxid };
                (listing, source)
            }
        };
        Ok((self.position(&listing.children).await?, source))
    }

    /// Returns this node's position among `children`.
    async fn position(&self, children: &[String]) -> Result<QueuePosition> {
        let lock = &self.node.state.lock;
        let queue = match queue::sorted(lock.node_options.layout, lock.kind, children) {
            Ok(queue) => queue,
            Err(queue) => self.sort_by_age(queue).await?,
        };
        // The gate's first waiter might also have a node in this queue. Count that waiter only once.
        let earlier = || queue.iter().take_while(|sibling| sibling.name != self.name);
        let is_counted = |waiter: &str| earlier().any(|sibling| layout::is_same_attempt(waiter, &sibling.name));
        let reserved = self.gate_waiters.iter().filter(|waiter| !is_counted(waiter)).count();
        Ok(queue::position(&queue, &self.name, lock.permits().saturating_sub(reserved)))
    }

    async fn list(&self) -> Result<Listing> {
        loop {
            match self.node.session.client.get_children(&self.node.state.lock.queue_path).await {
                Ok((children, parent)) if parent.czxid < self.zxid => return Ok(Listing { children, parent }),
                // In a recreated parent, a child with the same name belongs to another client.
                Ok(_) | Err(DriverError::NoNode) => {
                    self.node.state.set_gone();
                    return Err(node_deleted());
                }
                Err(error) => self.pause_or_fail(error).await?,
            }
        }
    }

    async fn pause_or_fail(&self, error: DriverError) -> Result<()> {
        self.node.session.pause_or_fail(error, &self.node.state.lock.queue_path).await
    }

    /// Sorts nodes by the transactions that created them, and omits those that no longer exist.
    async fn sort_by_age(&self, queue: Vec<Sibling>) -> Result<Vec<Sibling>> {
        let client = &self.node.session.client;
        let paths: Vec<String> = queue.iter().map(|sibling| self.sibling_path(&sibling.name)).collect();
        let stats: Vec<_> = loop {
            let stats = join_all(paths.iter().map(|path| client.check_stat(path))).await;
            match stats.into_iter().collect::<std::result::Result<_, _>>() {
                Ok(stats) => break stats,
                Err(error) => self.pause_or_fail(error).await?,
            }
        };
        let existing = stats.into_iter().zip(queue).filter_map(|(stat, sibling)| Some((stat?.czxid, sibling)));
        let mut existing: Vec<(i64, Sibling)> = existing.collect();
        existing.sort_by_key(|(created, _)| *created);
        Ok(existing.into_iter().map(|(_, sibling)| sibling).collect())
    }

    /// Fails if the sibling `name` is persistent, because it would never be released.
    pub(crate) async fn reject_if_persistent(&self, name: Option<&str>) -> Result<()> {
        let Some(path) = name.map(|name| self.sibling_path(name)) else { return Ok(()) };
        match self.node.session.client.check_stat(&path).await {
            Ok(Some(stat)) if !layout::is_ephemeral(&stat) => Err(failure::not_a_lock(&path)),
            _ => Ok(()),
        }
    }

    /// Waits until the sibling `name` is deleted, or until its deletion may have been missed.
    async fn wait_until_deleted(&self, name: &str) -> Result<()> {
        let path = self.sibling_path(name);
        loop {
            let reconnection = Reconnection::of(&self.node.session.client);
            // Watch with a read, which fails on an unreadable node. Some servers accept an `exists` watch on such a
            // node, but never send its event.
            match self.node.session.client.get_and_watch_data(&path).await {
                Err(DriverError::NoNode) => return Ok(()),
                Ok((_, stat, _)) if !layout::is_ephemeral(&stat) => {
                    self.node.remove().await?;
                    return Err(failure::not_a_lock(&path));
                }
                Ok((_, _, watcher)) => match self.event(watcher, reconnection).await? {
                    Some(EventType::NodeDeleted) | None => return Ok(()),
                    // The sibling's holder wrote to the node.
                    Some(_) => continue,
                },
                Err(DriverError::NoAuth) => return self.wait_behind(Some(name)).await,
                Err(error) => return self.pause_or_fail(error).await,
            }
        }
    }

    /// Waits until the sibling `name` is deleted or marked as a held permit.
    async fn wait_until_marked(&self, name: &str) -> Result<()> {
        let path = self.sibling_path(name);
        let reconnection = Reconnection::of(&self.node.session.client);
        match self.node.session.client.get_and_watch_data(&path).await {
            Ok((data, stat, watcher)) if data != ACQUIRED && layout::is_ephemeral(&stat) => {
                return self.event(watcher, reconnection).await.map(drop);
            }
            Err(DriverError::NoNode) => return Ok(()),
            Ok(_) | Err(DriverError::NoAuth) => {}
            Err(error) => return self.pause_or_fail(error).await,
        }
        // No mark will come: the sibling is unreadable, persistent or already marked. The last case arises if the
        // sibling's client allows more permits than this client: the sibling then holds a permit, although this client
        // counts it as a waiter.
        self.wait_behind(Some(name)).await
    }

    /// Waits until a node is added or deleted.
    async fn wait_for_change(&self) -> Result<()> {
        let reconnection = Reconnection::of(&self.node.session.client);
        match self.node.session.client.get_and_watch_children(&self.node.state.lock.queue_path).await {
            Ok((children, _, watcher)) => {
                // The watch doesn't report changes made before it was set, so check the position again first.
                if !matches!(self.position(&children).await?, QueuePosition::Holder | QueuePosition::Missing) {
                    self.event(watcher, reconnection).await?;
                }
                Ok(())
            }
            Err(DriverError::NoNode) => Ok(()),
            Err(error) => self.pause_or_fail(error).await,
        }
    }

    /// Waits for the event of a watch. Returns `None` after a reconnection or [`MAX_WATCH_TIME`]: the event may be
    /// lost, so the caller must check the queue again.
    async fn event(&self, watcher: OneshotWatcher, reconnection: Reconnection) -> Result<Option<EventType>> {
        let event = within(self.node.session.clock(), MAX_WATCH_TIME, reconnection.or_event(watcher)).await;
        let Some(event) = event.flatten() else { return Ok(None) };
        if event.event_type == EventType::Session && event.session_state.is_terminated() {
            return Err(failure::retry_in_new_session());
        }
        Ok(Some(event.event_type))
    }
}
