//! Lists holders, and force-releases locks.

use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use pilotman_core::backend::{BackendError, Effect, Holder, Inspection};
use pilotman_core::{Error, NameRule, Result, Target};
use zookeeper_client::{Error as DriverError, Stat};

use crate::acquire::grant::ACQUIRED;
use crate::failure;
use crate::naming::layout::{self, GATE, Kind, LEASES, Layout};
use crate::naming::queue::{self, Sibling};
use crate::naming::zk_lock::ZkLock;
use crate::naming::{names, path};
use crate::nodes::{attempt_node, reads};
use crate::session::state::Session;

/// One kind for each queue of a lock. `Write` stands for the queue that readers and writers share.
const QUEUES: [Kind; 3] = [Kind::Mutex, Kind::Write, Kind::Permit];
/// The number of locks that [`list`] reads at once.
const LIST_BATCH_SIZE: usize = 32;

/// The data and metadata of a node. `None` if this client has no permission to read it.
type Content = Option<(Vec<u8>, Stat)>;

/// The nodes of one queue, holders first.
struct Queue {
    nodes: Vec<(Sibling, Content)>,
    /// The number of holders.
    holders: usize,
}

fn request_error(error: DriverError, path: &str) -> Error {
    failure::map_request_error(error, path).with_effect(Effect::None)
}

/// Returns the holders and waiters of one primitive. `names` are the children of `path`.
async fn queue(session: &Session, layout: Layout, path: &str, kind: Kind, names: &[String]) -> Result<Queue> {
    if !layout.has_gate(kind) {
        return read_queue(session, layout, path, kind, names).await;
    }
    // Curator's semaphore keeps its permits in `LEASES`. Its waiters queue on a separate mutex, the *gate*.
    let read = |child: &'static str, kind| async move {
        let path = path::child(path, child);
        let exists = names.iter().any(|name| name == child);
        let nodes = if exists { children(session, &path).await? } else { Vec::new() };
        read_queue(session, layout, &path, kind, &nodes).await
    };
    let mut nodes = read(LEASES, kind).await?.nodes;
    let waiters = read(GATE, Kind::Mutex).await?.nodes;
    // The first waiter also has a node in `LEASES`, which must not count as a holder. That node is the newest one of
    // the waiter's session there, and was created after the waiter's node in the gate.
    if let Some((_, Some((_, gate)))) = waiters.first() {
        let is_waiting = |stat: &Stat| stat.ephemeral_owner == gate.ephemeral_owner && stat.czxid > gate.czxid;
        if let Some(index) =
            nodes.iter().rposition(|(_, content)| content.as_ref().is_some_and(|(_, stat)| is_waiting(stat)))
        {
            nodes.remove(index);
        }
    }
    let holders = nodes.len();
    nodes.extend(waiters);
    Ok(Queue { nodes, holders })
}

/// Reads one queue. The number of permits is not stored, so in the .NET layout a permit counts as held if its data is
/// [`ACQUIRED`].
async fn read_queue(
    session: &Session,
    layout: Layout,
    directory: &str,
    kind: Kind,
    children: &[String],
) -> Result<Queue> {
    let (siblings, is_sorted) = match queue::sorted(layout, kind, children) {
        Ok(siblings) => (siblings, true),
        Err(siblings) => (siblings, false),
    };
    let paths: Vec<String> = siblings.iter().map(|sibling| path::child(directory, &sibling.name)).collect();
    let read = reads::read(session, &paths).await.map_err(|error| request_error(error, directory))?;
    let mut nodes: Vec<(Sibling, Content)> = Vec::with_capacity(siblings.len());
    for ((sibling, node), path) in siblings.into_iter().zip(read).zip(&paths) {
        // Before ZooKeeper 3.8.4 and 3.9.2, reading the metadata of a node needs no permission.
        let node = match node {
            Err(DriverError::NoAuth) => session
                .client
                .check_stat(path)
                .await
                .and_then(|stat| Ok((Vec::new(), stat.ok_or(DriverError::NoNode)?))),
            node => node,
        };
        match node {
            // A persistent node is not a lock but somebody's data, which must not be shown or deleted.
            Ok((_, stat)) if !layout::is_ephemeral(&stat) => {}
            Ok(content) => nodes.push((sibling, Some(content))),
            Err(DriverError::NoNode) => {}
            Err(DriverError::NoAuth) => nodes.push((sibling, None)),
            Err(error) => return Err(request_error(error, path)),
        }
    }
    if !is_sorted {
        nodes.sort_by_key(|(_, content)| content.as_ref().map(|(_, stat)| stat.czxid));
    }
    let holders = match kind {
        Kind::Permit if layout.has_gate(kind) => nodes.len(),
        Kind::Permit => {
            // Of an unreadable node, older servers show the length of the data, and newer ones show nothing.
            let has_permit = |content: &Content| {
                content.as_ref().is_none_or(|(data, stat)| {
                    data == ACQUIRED || data.is_empty() && usize::try_from(stat.data_length) == Ok(ACQUIRED.len())
                })
            };
            // A newer node can be marked `ACQUIRED` while an older one is not yet, so move the holders to the front.
            nodes.sort_by_key(|(_, content)| !has_permit(content));
            nodes.iter().filter(|(_, content)| has_permit(content)).count()
        }
        _ => {
            let siblings: Vec<Sibling> = nodes.iter().map(|(sibling, _)| sibling.clone()).collect();
            queue::holders(&siblings, 1)
        }
    };
    Ok(Queue { nodes, holders })
}

/// Returns whether a lock has any holder or waiter, with one request. The server has at least the state of this
/// session's last write, so it needs no [`sync`] after a grant.
pub(crate) async fn has_nodes(session: &Session, lock: &ZkLock) -> Result<bool> {
    let names = children(session, &lock.queue_path).await?;
    let mut kinds = names.iter().filter_map(|name| lock.node_options.layout.parse(name));
    Ok(kinds.any(|(kind, _)| lock.kind.shares_queue_with(kind)))
}

/// Waits until the session's server has caught up with the ensemble's leader. A lagging server answers reads from its
/// old state.
async fn sync(session: &Session, path: &str) -> Result<()> {
    session.client.sync(path).await.map_err(|error| request_error(error, path))
}

async fn children(session: &Session, path: &str) -> Result<Vec<String>> {
    match session.client.list_children(path).await {
        Ok(children) => Ok(children),
        Err(DriverError::NoNode) => Ok(Vec::new()),
        Err(error) => Err(request_error(error, path)),
    }
}

fn holder(sibling: &Sibling, content: &Content) -> Holder {
    let mut holder = Holder::default();
    holder.primitive = Some(sibling.kind.as_str());
    holder.owner = format!("the unreadable node number {}, which may not be a lock", sibling.number);
    if let Some((data, stat)) = content {
        let owner = if layout::has_marker_inside_word(&sibling.name, sibling.kind) {
            let number = sibling.number;
            let session = stat.ephemeral_owner;
            Some(format!("node number {number} of session 0x{session:x}, which may not be a lock"))
        } else if data == ACQUIRED {
            None
        } else {
            attempt_node::owner(data)
        };
        holder.set_process(owner.as_deref().unwrap_or_default());
        holder.owner = owner.unwrap_or_else(|| format!("session 0x{:x}", stat.ephemeral_owner));
        // Use the time of the node's last change, not of its creation. The holder writes to the node at a local
        // hand-off, after a long wait, and for most grants of a read lock or permit.
        let since = u64::try_from(stat.mtime).ok().map(Duration::from_millis);
        holder.since = since.and_then(|since| SystemTime::UNIX_EPOCH.checked_add(since));
    }
    holder
}

/// Returns the holders and waiters of all primitives at this path.
async fn inspect_path(session: &Session, layout: Layout, path: &str) -> Result<Option<Inspection>> {
    let names = children(session, path).await?;
    let mut inspection = Inspection::default();
    inspection.physical = path.to_owned();
    let mut waiters = 0;
    let mut is_lock = false;
    for kind in QUEUES {
        let queue = queue(session, layout, path, kind, &names).await?;
        is_lock |= !queue.nodes.is_empty();
        waiters += queue.nodes.len() - queue.holders;
        inspection
            .holders
            .extend(queue.nodes.iter().take(queue.holders).map(|(sibling, content)| holder(sibling, content)));
    }
    inspection.waiters = Some(waiters);
    Ok(is_lock.then_some(inspection))
}

/// Returns the state of one lock.
pub(crate) async fn inspect(session: &Session, lock: &ZkLock, target: &Target) -> Result<Inspection> {
    sync(session, &lock.path).await?;
    let mut inspection = inspect_path(session, lock.node_options.layout, &lock.path).await?.unwrap_or_else(|| {
        let mut free = Inspection::default();
        free.physical.clone_from(&lock.path);
        free.waiters = Some(0);
        free
    });
    inspection.name = Some(target.name.as_str().to_owned());
    Ok(inspection)
}

/// Returns the locks in the directory that have holders or waiters.
pub(crate) async fn list(
    session: &Session,
    layout: Layout,
    directory: &str,
    rule: NameRule,
) -> Result<Vec<Inspection>> {
    sync(session, directory).await?;
    let mut found = Vec::new();
    let mut names = children(session, directory).await?;
    names.sort_unstable();
    for batch in names.chunks(LIST_BATCH_SIZE) {
        let paths: Vec<String> = batch.iter().map(|name| path::child(directory, name)).collect();
        let inspections = join_all(paths.iter().map(|path| inspect_path(session, layout, path))).await;
        for (name, inspection) in batch.iter().zip(inspections) {
            // Skip nodes that this client has no permission to read.
            match inspection {
                Ok(Some(mut inspection)) => {
                    inspection.name = names::lock_name(name, directory, rule);
                    found.push(inspection);
                }
                Ok(None) => {}
                Err(error) if error.kind() == pilotman_core::ErrorKind::Misconfigured => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(found)
}

/// Deletes the nodes of the holders in `selected`, or of all holders if `selected` is `None`.
pub(crate) async fn force_release(
    session: &Session,
    lock: &ZkLock,
    selected: Option<&[Holder]>,
) -> Result<Vec<Holder>> {
    sync(session, &lock.path).await?;
    let names = children(session, &lock.path).await?;
    let queue = queue(session, lock.node_options.layout, &lock.path, lock.kind, &names).await?;
    let mut released = Vec::new();
    for (sibling, content) in queue.nodes.iter().take(queue.holders) {
        let holder = holder(sibling, content);
        if selected.is_some_and(|selected| !selected.contains(&holder)) {
            continue;
        }
        let path = path::child(&lock.queue_path, &sibling.name);
        match session.client.delete(&path, None).await {
            Ok(()) => released.push(holder),
            Err(DriverError::NoNode) => {}
            Err(error) => return Err(failure::map_deletion_error(error, &path)),
        }
    }
    Ok(released)
}
