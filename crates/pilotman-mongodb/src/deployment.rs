//! Tells a standalone server from a replica set, also if a restart turns one into the other.
//!
//! A standalone server has no linearizable reads, and needs none, because nobody can replace it. But a member that was
//! restarted alone looks the same, while the rest of its set grants the same locks. The driver refuses that member if
//! the URL names a set or several hosts. This module refuses it if anything else gives it away.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use mongodb::bson::{Document, doc};
use pilotman_core::{Error, Result};

use crate::connection::Connection;
use crate::failure;
use crate::store::first_batch;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Standalone,
    /// A replica set or a sharded cluster.
    Replicated,
}

/// What this process knows about the server that it talks to.
#[derive(Default)]
pub(crate) struct Deployment {
    /// `None` if the server must be asked before the next command.
    kind: Mutex<Option<Kind>>,
    was_replicated: AtomicBool,
}

impl Deployment {
    fn known_kind(&self) -> MutexGuard<'_, Option<Kind>> {
        self.kind.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn was_replicated(&self) -> bool {
        self.was_replicated.load(Ordering::Relaxed)
    }

    /// Notes that the server may have restarted.
    pub(crate) fn forget(&self) {
        *self.known_kind() = None;
    }

    /// Returns the kind of the server, and asks for it if necessary.
    pub(crate) async fn kind(&self, connection: &Connection) -> Result<Kind> {
        if let Some(kind) = *self.known_kind() {
            return Ok(kind);
        }
        let hello = connection.run(doc! { "hello": 1 }).await?;
        self.accept(connection, &hello).await
    }

    /// Fails unless the server that sent this `hello` can keep locks.
    pub(crate) async fn accept(&self, connection: &Connection, hello: &Document) -> Result<Kind> {
        if hello.contains_key("isreplicaset") {
            return Err(failure::not_initiated(""));
        }
        if !hello.get_bool("isWritablePrimary").unwrap_or(false) {
            return Err(failure::not_primary());
        }
        let kind = if hello.contains_key("setName") || is_router(hello) {
            self.was_replicated.store(true, Ordering::Relaxed);
            Kind::Replicated
        } else if self.was_replicated() || shows_configuration_of_set(connection).await? {
            return Err(lone_member());
        } else {
            Kind::Standalone
        };
        *self.known_kind() = Some(kind);
        Ok(kind)
    }

    /// Fails unless `reply` comes from a server of the `expected` kind. An idle client misses a restart.
    pub(crate) async fn verify(&self, connection: &Connection, expected: Kind, reply: &Document) -> Result<()> {
        let apparent = if reply.contains_key("operationTime") { Kind::Replicated } else { Kind::Standalone };
        if apparent == expected {
            return Ok(());
        }
        self.forget();
        if self.kind(connection).await? == expected {
            return Ok(());
        }
        Err(failure::transient(Error::unavailable("this MongoDB server has just joined a replica set")))
    }
}

pub(crate) fn is_router(hello: &Document) -> bool {
    hello.get_str("msg").is_ok_and(|message| message == "isdbgrid")
}

async fn shows_configuration_of_set(connection: &Connection) -> Result<bool> {
    let query = doc! { "find": "system.replset", "projection": { "_id": 1 }, "singleBatch": true };
    match connection.send_to("local", query).await {
        Ok(reply) => Ok(!first_batch(&reply)?.is_empty()),
        // Few users may read it, and the others must be able to use a standalone server too.
        Err(cause) if failure::is_denied(&cause) => Ok(false),
        Err(cause) => Err(failure::convert(&cause, &connection.options)),
    }
}

fn lone_member() -> Error {
    Error::misconfigured("this MongoDB server runs alone, but belongs to a replica set that may grant the same locks")
        .with_advice(
            "list the set's members in the URL, or start the server with --replSet; if the set is gone for good, drop \
             the server's database 'local' and restart this program",
        )
}
