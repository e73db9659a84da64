//! Sends requests through a connection of the program.
//!
//! Such a connection delivers no notifications, and must keep its state: no `SUBSCRIBE`, `HELLO`, `SELECT` or
//! `CLIENT SETNAME` goes to it. It can also reconnect silently. So on a quorum, each script first checks that it runs on the
//! server that its [`Live`] describes. If not, the node replaces that `Live`, as it would for a new connection.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use futures_util::future::OptionFuture;
use pilotman_core::backend::{BackendError, Effect};
use pilotman_core::{Error, ErrorKind, Result};
use redis::{Cmd, RedisError, RedisResult, Value};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::check::client_id;
use super::connect::{load_scripts, usable_mark};
use super::continuity::Sighting;
use super::eviction;
use super::identity::{ServerIdentity, identify};
use super::silence::Silence;
use super::{Conn, Exchange, Live, Node};
use crate::failure::{code, failed, is_broken, with_source};
use crate::forwarder::Forwarder;
use crate::options::Existing;

impl Exchange for Forwarder {
    fn is_ours(&self) -> bool {
        false
    }

    async fn request(&self, cmd: &Cmd) -> RedisResult<Value> {
        let (reply, receiver) = oneshot::channel();
        // If the task has ended, the receiver reports it.
        let _ = self.queue.send((cmd.clone(), reply));
        receiver.await.unwrap_or_else(|_| Err(std::io::Error::from(std::io::ErrorKind::BrokenPipe).into()))
    }
}

/// Returns whether a script didn't run, because the server has restarted or was promoted; see `check_server.lua`.
pub(super) fn is_other_server(error: &RedisError) -> bool {
    code(error) == Some("NEWSERVER")
}

impl Node {
    /// Identifies the server behind an existing connection, and makes the connection ready for use.
    pub(super) async fn adopt(self: &Arc<Self>, existing: &Existing) -> Result<Arc<Live>> {
        let server = existing.label();
        let started = self.now();
        let (forwarder, identity) = existing.connect().await?;
        if identity.as_ref().is_some_and(|identity| !identity.primary) {
            return Err(Error::unsent("the existing connection leads to a read-only replica")
                .with_advice("connect it to the primary"));
        }
        let run_id = identity.as_ref().map(|identity| identity.run_id.clone()).unwrap_or_default();
        if self.spec.checks_server() && run_id.is_empty() {
            return Err(Error::misconfigured("a quorum can't detect a restart behind this connection without INFO")
                .with_advice("allow its user +info"));
        }
        let sent = self.now();
        let (missing_scripts, mark, policy, client_id) = tokio::join!(
            self.missing_scripts(&forwarder),
            self.ensure_mark(&forwarder, 0),
            eviction::policy(&forwarder),
            OptionFuture::from(identity.is_none().then(|| client_id(&forwarder)))
        );
        let silence = Silence::new(self.now().since(sent));
        let has_scripts = load_scripts(&forwarder, &missing_scripts).await;
        let sighting =
            Sighting { identity: identity.clone(), client_id: client_id.flatten(), mark: usable_mark(mark)? };
        self.record_connection(
            &server,
            sighting,
            policy.map_err(|error| failed(error).with_effect(Effect::None))?,
            started,
        );
        let expected_server = identity.filter(|_| self.spec.checks_server()).map(|identity| identity.for_scripts());
        Ok(Arc::new(Live {
            conn: Conn::Existing { forwarder, expected_server, has_scripts },
            server,
            run_id,
            generation: self.generation.fetch_add(1, Ordering::Relaxed) + 1,
            channels: Mutex::default(),
            needs_subscription: AtomicBool::new(false),
            // The acquire without a script relies on seeing each reconnect.
            accepts_scripts: false,
            confirmer: None,
            last_check: AtomicU64::new(self.now().as_nanos()),
            silence,
        }))
    }
}

impl Existing {
    /// Gets the connection and the identity of its server.
    pub(super) async fn connect(&self) -> Result<(Forwarder, Option<ServerIdentity>)> {
        // A `ConnectionManager` starts to reconnect only after it has failed a request.
        let mut may_retry = true;
        loop {
            let forwarder = self.start_forwarder().await?;
            match identify(&forwarder).await {
                Ok(identity) => return Ok((forwarder, identity)),
                Err(error) if is_broken(&error) && std::mem::take(&mut may_retry) => {}
                Err(error) if is_broken(&error) && !self.reconnects() => {
                    let ended = Error::unavailable("the MultiplexedConnection has ended, and it never reconnects")
                        .with_advice("use a ConnectionManager or RedisNode::connection_from");
                    return Err(with_source(ended, error).retryable(false).with_effect(Effect::None));
                }
                Err(error) => return Err(failed(error).with_effect(Effect::None)),
            }
        }
    }

    async fn start_forwarder(&self) -> Result<Forwarder> {
        let open = self.open.clone();
        // Dropping the set at the connect timeout cancels the program's function.
        let mut task = JoinSet::new();
        task.spawn_on(async move { open().await }, &self.runtime.clone().unwrap_or_else(Handle::current));
        match task.join_next().await {
            Some(Ok(opened)) => opened,
            Some(Err(error)) if error.is_panic() => {
                Err(Error::new(ErrorKind::Internal, "the function that provides the Redis connection panicked"))
            }
            _ => Err(Error::new(ErrorKind::Closed, "the runtime of the existing Redis connection has ended")
                .with_advice("close the locks before that runtime ends")),
        }
    }
}
