//! The paths and options of a lock, prepared once for each name.

use std::sync::{Arc, OnceLock};

use pilotman_core::Primitive;
use pilotman_core::backend::{AttemptId, Environment};
use zookeeper_client::{Acl, Acls, Permission};

use crate::naming::layout::{GATE, Kind, LEASES, Layout};
use crate::naming::path;

/// The path and kind of a lock.
#[derive(Debug)]
pub(crate) struct ZkLock {
    /// The physical name.
    pub(crate) path: String,
    /// The parent path of the holder nodes.
    pub(crate) queue_path: String,
    /// The maximum encoded size of a holder node's path, without the chroot.
    pub(crate) node_path_bytes: usize,
    /// For Curator's semaphore, the mutex that a waiter must hold before it requests a permit.
    pub(crate) gate: Option<Arc<Self>>,
    pub(crate) kind: Kind,
    pub(crate) primitive: Primitive,
    pub(crate) node_options: Arc<NodeOptions>,
}

/// The options for new nodes.
#[derive(Debug)]
pub(crate) struct NodeOptions {
    pub(crate) layout: Layout,
    pub(crate) acl: Vec<Acl>,
    pub(crate) assume_path_exists: bool,
    /// A description of this process.
    owner: OnceLock<String>,
}

impl NodeOptions {
    pub(crate) fn new(layout: Layout, acl: Vec<Acl>, assume_path_exists: bool) -> Self {
        Self { layout, acl, assume_path_exists, owner: OnceLock::new() }
    }

    /// Records the description of this process when the backend starts.
    pub(crate) fn start(&self, environment: &Environment) {
        // A backend belongs to one engine. If a second engine starts it, keep the first description.
        let _ = self.owner.set(environment.process());
    }

    pub(crate) fn owner(&self) -> &str {
        self.owner.get().map_or("", String::as_str)
    }

    /// Returns the data of an attempt's node.
    pub(crate) fn data(&self, id: AttemptId) -> String {
        if self.layout.has_attempt_id_in_name() {
            self.owner().to_owned()
        } else {
            format!("{}{}", tag(id), self.owner())
        }
    }

    /// Returns whether the access control list lets anybody at all delete the children of a new node.
    pub(crate) fn grants_delete(&self) -> bool {
        self.acl.iter().any(|entry| entry.permission().has(Permission::DELETE))
    }

    pub(crate) fn acls(&self) -> Acls<'_> {
        Acls::new(&self.acl)
    }
}

impl ZkLock {
    pub(crate) fn new(path: String, kind: Kind, primitive: Primitive, node_options: Arc<NodeOptions>) -> Arc<Self> {
        let (queue_path, gate) = if node_options.layout.has_gate(kind) {
            let gate = Self::new(path::child(&path, GATE), Kind::Mutex, Primitive::Mutex, node_options.clone());
            (path::child(&path, LEASES), Some(gate))
        } else {
            (path.clone(), None)
        };
        let name = node_options.layout.new_name(kind, AttemptId(0));
        // The length prefix, the slash and the sequence number take up to 16 bytes.
        let node_path_bytes = queue_path.len() + name.len() + 16;
        Arc::new(Self { path, queue_path, node_path_bytes, gate, kind, primitive, node_options })
    }

    /// Returns a semaphore's number of permits, or 1 for other locks.
    pub(crate) fn permits(&self) -> usize {
        match self.primitive {
            Primitive::Permit(permits) => permits.get() as usize,
            _ => 1,
        }
    }
}

/// Returns the text that identifies an attempt at the start of its node's data.
pub(crate) fn tag(id: AttemptId) -> String {
    format!("{id} ")
}
