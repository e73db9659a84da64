//! Creates and deletes the node of an attempt, even if replies get lost.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::{OptionFuture, join, join3};
use pilotman_core::backend::{AttemptId, BackendError, Budget, Effect, Holding, printable};
use pilotman_core::unstable::logs;
use pilotman_core::{Error, LossReason, Result};
use zookeeper_client::{CreateMode, Error as DriverError, Stat};

use crate::failure;
use crate::naming::zk_lock::{ZkLock, tag};
use crate::naming::{layout, path};
use crate::nodes::{dry_run, parents, reads};
use crate::session::node_state::NodeState;
use crate::session::state::Session;

/// If a node was last seen longer ago than this, the client checks that it still owns the node before deleting it or
/// handing it off. For a node seen more recently, a check gains nothing: the check's own result would be about as old
/// by the time the next request reaches the server.
const RECHECK_AFTER: Duration = Duration::from_millis(20);
/// The longest owner that is shown. It has room for a process id, a host name and all labels.
const MAX_OWNER_CHARS: usize = 400;

/// The children of a lock's node.
#[derive(Debug)]
pub(crate) struct Listing {
    pub(crate) children: Vec<String>,
    pub(crate) parent: Stat,
}

/// A newly created node.
#[derive(Debug)]
pub(crate) struct NewNode {
    pub(crate) path: String,
    /// The transaction that created it.
    pub(crate) zxid: i64,
    /// The children of its parent right after the creation. `None` if listing them failed or the reply was lost.
    pub(crate) listing: Option<Listing>,
}

/// The node of an attempt, with its session.
#[derive(Debug)]
pub(crate) struct AttemptNode {
    pub(crate) state: Arc<NodeState>,
    pub(crate) session: Arc<Session>,
}

/// The node of a hold. It doesn't keep the session open, because a caller can keep a hold's handles long after its end.
#[derive(Debug, Clone)]
pub(crate) struct HeldNode {
    state: Arc<NodeState>,
    session: Weak<Session>,
}

impl HeldNode {
    /// Returns the node with its session, or the reason for the loss if the session no longer exists.
    pub(crate) fn upgrade(&self) -> std::result::Result<AttemptNode, LossReason> {
        let session = self.session.upgrade().ok_or_else(|| self.state.loss().unwrap_or(LossReason::SessionEnded))?;
        Ok(AttemptNode { state: self.state.clone(), session })
    }
}

/// The result of a deletion.
pub(crate) enum Deletion {
    Done,
    /// The lock's node was deleted, too.
    DoneWithParent,
    /// The node didn't exist.
    Missing,
}

impl AttemptNode {
    /// Registers a node before its creation. Returns `None` if the session is closing.
    pub(crate) fn register(session: &Arc<Session>, id: AttemptId, lock: &Arc<ZkLock>) -> Result<Option<Arc<Self>>> {
        let state = Arc::new(NodeState::new(id, lock.clone()));
        Ok(session.register(&state)?.then(|| Arc::new(Self { state, session: session.clone() })))
    }

    /// Returns the node of a hold, like [`HeldNode::upgrade`].
    pub(crate) fn of(hold: &Holding) -> std::result::Result<Self, LossReason> {
        hold.state::<HeldNode>().ok_or(LossReason::Gone)?.upgrade()
    }

    pub(crate) fn downgrade(&self) -> HeldNode {
        HeldNode { state: self.state.clone(), session: Arc::downgrade(&self.session) }
    }

    /// Deletes an expired or abandoned node for the session's periodic cleanup (the *sweep*). If the deletion fails,
    /// the next sweep tries again.
    pub(crate) async fn sweep(&self) {
        if let Err(error) = self.remove().await {
            logs::debug!(%error, "can't delete an abandoned node yet");
        }
    }

    /// Returns the reason if the hold is known to be lost.
    pub(crate) fn loss(&self) -> Option<LossReason> {
        self.state.loss().or_else(|| self.session.has_ended().then_some(LossReason::SessionEnded))
    }

    /// Creates the node in a separate task, so that a cancelled caller can't leak it. Returns `None` if the node's name
    /// is already taken, which happens when the server has run out of sequence numbers.
    pub(crate) async fn create(self: &Arc<Self>) -> Result<Option<NewNode>> {
        let node = self.clone();
        let created = tokio::spawn(Budget::current().scope(async move {
            node.state.set_seen(node.session.now());
            let created = node.create_node().await;
            let new = created.as_ref().ok().and_then(Option::as_ref);
            let is_abandoned = node.state.end_creation(new.map(|new| (new.path.clone(), new.zxid)));
            if !matches!(created, Ok(Some(_))) {
                node.session.unregister(&node.state);
            } else if is_abandoned {
                node.remove_or_warn().await;
            }
            created
        }));
        // The checks of a new session share the round trip, and end before the node can become a hold.
        let (checked, created) = join(self.session.check_servers(), created).await;
        let created = created.unwrap_or_else(|_| {
            Err(Error::unavailable("the runtime of the session has ended").with_effect(Effect::Unknown))
        })?;
        checked.map(|()| created).map_err(|error| error.with_effect(Effect::Unknown))
    }

    async fn create_node(&self) -> Result<Option<NewNode>> {
        let lock = &*self.state.lock;
        let node_options = &*lock.node_options;
        let name = node_options.layout.new_name(lock.kind, self.state.id);
        let prefix = path::child(&lock.queue_path, &name);
        let data = node_options.data(self.state.id);
        let options = CreateMode::EphemeralSequential.with_acls(node_options.acls());
        let client = &self.session.client;
        let parent_options = node_options.layout.parent_mode().with_acls(node_options.acls());
        let mut new_parents = Vec::new();
        let mut is_parent_missing = false;
        loop {
            // Pipeline the requests; the server answers them in order.
            let parent = std::mem::take(&mut is_parent_missing)
                .then(|| client.create(&lock.queue_path, parents::LOCK_MARKER, &parent_options));
            let created = client.create(&prefix, data.as_bytes(), &options);
            let listed = client.get_children(&lock.queue_path);
            let sent = self.session.now();
            let (parent, created, listed) = join3(OptionFuture::from(parent), created, listed).await;
            if matches!(created, Ok(_) | Err(DriverError::NoNode)) {
                Budget::current().answered(sent);
            }
            let parent = parent.map(|parent| parent.map(|(stat, _)| stat.czxid));
            if let Some(Ok(_)) = parent {
                new_parents.push(lock.queue_path.clone());
            }
            let error = match (created, parent) {
                (Ok((stat, number)), parent) => {
                    let path = format!("{prefix}{number}");
                    if listed.as_ref().is_ok_and(|(_, listed)| parent == Some(Ok(listed.czxid))) {
                        self.state.set_own_parent();
                    }
                    // A new parent that can't be listed would block the name for other clients, too. Delete its child,
                    // so that the parent can be deleted below.
                    let is_unusable = !new_parents.is_empty() && matches!(listed, Err(DriverError::NoAuth));
                    if !is_unusable || client.delete(&path, None).await.is_err() {
                        let listing = listed.ok().map(|(children, parent)| Listing { children, parent });
                        return Ok(Some(NewNode { path, zxid: stat.czxid, listing }));
                    }
                    DriverError::NoAuth
                }
                (Err(DriverError::NoNode), Some(Err(DriverError::NoNode))) => {
                    let above = parents::missing_parent(&lock.queue_path)?;
                    parents::create(client, above, &parent_options, &mut new_parents).await?;
                    is_parent_missing = true;
                    continue;
                }
                (Err(DriverError::NoNode), Some(Err(error))) if error != DriverError::NodeExists => error,
                (Err(error), _) => error,
            };
            match error {
                DriverError::NoNode if node_options.assume_path_exists => {
                    return Err(Error::misconfigured(format!(
                        "the node {} does not exist",
                        failure::printable_path(&lock.queue_path)
                    ))
                    .with_advice("create it, or turn off assume-path-exists"));
                }
                // Nobody could release a lock whose node has this list, not even a client with a correct one. Ask the
                // servers before refusing, because lists don't apply to a superuser or with `skipACL`.
                DriverError::NoNode
                    if !node_options.grants_delete()
                        && dry_run::is_lock_denied(client, node_options, &lock.queue_path).await =>
                {
                    return Err(Error::misconfigured("the option acl lets nobody release a new lock")
                        .with_advice("grant the permissions cdrw in that option"));
                }
                DriverError::NoNode => is_parent_missing = true,
                DriverError::NodeExists => return Ok(None),
                error if failure::ends_session(&error) => return Err(failure::retry_in_new_session()),
                error if failure::is_uncertain(&error) => {
                    if let Some(created) = self.find_after_lost_reply().await? {
                        return Ok(Some(created));
                    }
                }
                error => {
                    parents::undo(client, &new_parents).await;
                    return Err(failure::map_request_error(error, &lock.queue_path));
                }
            }
        }
    }

    /// Searches for the node after a creation with an unknown outcome.
    async fn find_after_lost_reply(&self) -> Result<Option<NewNode>> {
        let client = &self.session.client;
        loop {
            match self.search_once().await {
                Ok(found) => return Ok(found),
                Err(error) if failure::ends_session(&error) => return Err(failure::retry_in_new_session()),
                Err(DriverError::NoNode) => return Ok(None),
                // No retry can find the node. If it exists, it ends with the session.
                Err(error @ DriverError::NoAuth) => {
                    return Err(
                        failure::map_request_error(error, &self.state.lock.queue_path).with_effect(Effect::Unknown)
                    );
                }
                // Retry after any other error, because giving up would leak the node.
                Err(error) => {
                    logs::debug!(%error, "retrying the search for a node after a lost reply");
                    self.session.pause().await;
                }
            }
            if client.state().is_terminated() {
                return Err(failure::retry_in_new_session());
            }
        }
    }

    async fn search_once(&self) -> std::result::Result<Option<NewNode>, DriverError> {
        let client = &self.session.client;
        let lock = &*self.state.lock;
        // The session may have moved to a server that hasn't applied the creation yet. Only a write is sure to wait
        // for it: a leader can answer `sync` while the creation is still uncommitted.
        self.session.ping_leader().await?;
        let mut candidates = client.list_children(&lock.queue_path).await?;
        let own_prefix = layout::attempt_prefix(self.state.id);
        let has_attempt_id_in_name = lock.node_options.layout.has_attempt_id_in_name();
        candidates.retain(|name| {
            if has_attempt_id_in_name {
                name.starts_with(&own_prefix)
            } else {
                lock.node_options.layout.parse(name).is_some_and(|(kind, _)| kind == lock.kind)
            }
        });
        let tag = tag(self.state.id);
        let paths: Vec<String> = candidates.iter().map(|name| path::child(&lock.queue_path, name)).collect();
        for (path, node) in paths.iter().zip(reads::read(&self.session, &paths).await?) {
            let Ok((data, stat)) = node else { continue };
            let is_ours = has_attempt_id_in_name || data.starts_with(tag.as_bytes());
            if is_ours && stat.ephemeral_owner == client.session_id().0 {
                return Ok(Some(NewNode { path: path.clone(), zxid: stat.czxid, listing: None }));
            }
        }
        Ok(None)
    }

    /// Deletes the node, and retries after lost connections. If the node is still being created, waits for that first.
    pub(crate) async fn remove(&self) -> Result<Deletion> {
        self.release(false).await
    }

    /// Like [`Self::remove`]. `with_parent` also tries to delete the lock's node, in the same round trip.
    pub(crate) async fn release(&self, with_parent: bool) -> Result<Deletion> {
        let _removal = self.state.removal.lock().await;
        let removed = match self.state.abandon().await {
            Some(path) => self.delete(&path, with_parent).await?,
            None => Deletion::Missing,
        };
        self.session.unregister(&self.state);
        Ok(removed)
    }

    async fn delete(&self, path: &str, with_parent: bool) -> Result<Deletion> {
        loop {
            let is_retry = self.state.is_deleting();
            match self.delete_if_own(path, is_retry, with_parent).await {
                Ok(deletion) => return Ok(deletion),
                Err(DriverError::NoNode) if is_retry => return Ok(Deletion::Done),
                Err(DriverError::NoNode) => return Ok(Deletion::Missing),
                Err(error) if failure::ends_session(&error) => return Ok(Deletion::Missing),
                Err(error) if failure::is_uncertain(&error) => self.session.pause().await,
                Err(error) => {
                    self.state.set_deleting(is_retry);
                    // The node still exists.
                    return Err(failure::map_deletion_error(error, path).with_effect(Effect::Unknown));
                }
            }
        }
    }

    /// Sends one deletion. Fails with `NoNode` if the path now belongs to a later holder.
    async fn delete_if_own(
        &self,
        path: &str,
        is_retry: bool,
        with_parent: bool,
    ) -> std::result::Result<Deletion, DriverError> {
        let client = &self.session.client;
        if is_retry {
            // The session may have moved to a server that hasn't applied the first deletion yet.
            client.sync(path).await?;
        }
        if is_retry || self.may_be_replaced() {
            self.check_own(path).await?;
        }
        // If this future is dropped, the next caller must know that a deletion was sent.
        self.state.set_deleting(true);
        let deleted = client.delete(path, None);
        // While this node exists, nobody can replace its parent. The server keeps a parent that has other children or
        // new data.
        let parent = with_parent.then(|| client.delete(&self.state.lock.queue_path, Some(0)));
        let (deleted, parent) = join(deleted, OptionFuture::from(parent)).await;
        deleted.map(|()| if parent == Some(Ok(())) { Deletion::DoneWithParent } else { Deletion::Done })
    }

    /// Returns whether the node's path may belong to a later holder by now.
    pub(crate) fn may_be_replaced(&self) -> bool {
        self.state.loss().is_some() || !self.state.was_seen_since(self.session.now().before(RECHECK_AFTER))
    }

    /// Fails with `NoNode` unless the node at `path` is still this one. The server can't make a deletion or a write
    /// depend on the owner, so this read must precede them.
    pub(crate) async fn check_own(&self, path: &str) -> std::result::Result<(), DriverError> {
        match failure::note_answer(self.session.client.check_stat(path).await) {
            Ok(Some(stat)) if self.state.is_same_node(&stat) => Ok(()),
            Ok(_) => Err(DriverError::NoNode),
            Err(DriverError::NoAuth) if self.state.loss() == Some(LossReason::Gone) => Err(DriverError::NoNode),
            // A client that can't read its own nodes must still be able to change them, so skip the check.
            Err(DriverError::NoAuth) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Deletes the node. Logs a warning if that fails.
    pub(crate) async fn remove_or_warn(&self) {
        if let Err(error) = self.remove().await {
            logs::warn!(%error, "can't delete a node; it ends with the session");
        }
    }
}

/// Returns the owner stored in a node's data, without the [`tag`], and escaped for printing.
pub(crate) fn owner(data: &[u8]) -> Option<String> {
    let text = std::str::from_utf8(data).ok()?;
    let is_tag = |word: &str| word.len() == 32 && word.bytes().all(|byte| byte.is_ascii_hexdigit());
    let owner = match text.split_once(' ') {
        Some((first, rest)) if is_tag(first) => rest,
        _ => text,
    };
    (!owner.is_empty()).then(|| printable(owner, MAX_OWNER_CHARS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owner_omits_the_tag() {
        let data = format!("{}pid 7 on h", tag(AttemptId(5)));
        assert_eq!(owner(data.as_bytes()).as_deref(), Some("pid 7 on h"));
        assert_eq!(owner(b"10.0.0.1").as_deref(), Some("10.0.0.1"));
        assert_eq!(owner(b""), None);
        assert_eq!(owner(b"\xff"), None);
        assert_eq!(owner(b"a\x1b").as_deref(), Some("a\\u{1b}"));
    }
}
