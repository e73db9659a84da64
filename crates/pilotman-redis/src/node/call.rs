//! Calls a script, and repeats the call if its connection breaks or a cluster redirects it.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use pilotman_core::Result;
use pilotman_core::backend::{Attempt, BackendError, Budget, Effect, before_timeout};
use pilotman_core::clock::Time;
use pilotman_core::unstable::logs;
use redis::{Cmd, RedisResult, Value};

use super::unanswered::AcquireGuard;
use super::{Conn, Live, Node, batcher, existing};
use crate::failure;
use crate::scripts::Script;

/// The delay before retrying after a transient cluster error.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// A script with its input.
#[derive(Clone, Copy)]
pub(crate) struct ScriptCall<'a> {
    pub(crate) script: &'a Script,
    pub(crate) slot: u16,
    pub(crate) keys: &'a [&'a str],
    pub(crate) arguments: &'a [&'a str],
}

impl Live {
    fn has_scripts_behind_existing(&self) -> bool {
        matches!(self.conn, Conn::Existing { has_scripts: true, .. })
    }
}

impl<'a> ScriptCall<'a> {
    pub(crate) fn new(script: &'a Script, slot: u16, keys: &'a [&'a str], arguments: &'a [&'a str]) -> Self {
        Self { script, slot, keys, arguments }
    }

    /// Returns the number of keys and arguments.
    pub(super) fn columns(&self) -> usize {
        self.keys.len() + self.arguments.len()
    }

    /// Returns a key or an argument. The keys come first.
    pub(super) fn word(&self, column: usize) -> &[u8] {
        self.keys.get(column).unwrap_or_else(|| &self.arguments[column - self.keys.len()]).as_bytes()
    }

    fn command(&self, name: &str, script: &str, live: &Live) -> Cmd {
        let mut cmd = Cmd::with_capacity(4 + self.keys.len() + self.arguments.len(), 512);
        cmd.arg(name).arg(script).arg(self.keys.len()).arg(self.keys).arg(self.arguments).arg(live.expected_server());
        cmd
    }
}

/// The answer of a script.
pub(crate) struct Answer {
    pub(crate) value: Value,
    /// Whether this was a retry, which may have seen the effects of the first request.
    pub(crate) repeated: bool,
    /// When the caller took the reply.
    pub(crate) received: Time,
    /// The connection that delivered the reply.
    pub(crate) live: Arc<Live>,
}

impl Node {
    /// Runs a script that grants the caller no lock.
    pub(crate) async fn run(
        self: &Arc<Self>,
        script: &Script,
        slot: u16,
        keys: &[&str],
        arguments: &[&str],
    ) -> Result<Answer> {
        self.call(&ScriptCall::new(script, slot, keys, arguments), None).await
    }

    /// Runs a script, which may grant a lock to `acquirer`. A repeatable script is retried once if the connection
    /// breaks.
    pub(crate) async fn call(self: &Arc<Self>, call: &ScriptCall<'_>, acquirer: Option<&Attempt>) -> Result<Answer> {
        let script = self.variant_of(call.script);
        let mut repeated = false;
        let mut retries_left = 1;
        // Stop retrying before the timeout, so that the caller learns why a cluster refuses the request.
        let retry_until = self.spec.is_clustered().then(|| self.now().after(before_timeout(self.operation_timeout())));
        loop {
            // If this is a retry, the earlier request may have been executed.
            let live =
                self.live().await.map_err(|error| if repeated { error.with_effect(Effect::Unknown) } else { error })?;
            let mut obstacle = None;
            if script.is_acquire && self.continuity.may_have_obstacle() {
                // Boxed, because every request's future would contain it.
                obstacle = self.clear_obstacles(&live, call.slot).boxed().await.err();
            }
            let guard = AcquireGuard::new(self, &live, acquirer.filter(|_| obstacle.is_none()));
            let mut result = match obstacle {
                None => self.send_by_hash(&live, &script.hash, call).await,
                Some(error) => Err(error),
            };
            if let Err(error) = &result
                && failure::code(error) == Some("NOSCRIPT")
            {
                // The program's connection may have come back to a restarted server without a word.
                if script.is_acquire && retries_left > 0 && live.has_scripts_behind_existing() {
                    guard.end(&result);
                    self.invalidate(live.generation);
                    retries_left -= 1;
                    continue;
                }
                logs::debug!(script = script.name, server = live.server, "loading a script");
                result = Box::pin(self.send_alone(&live, "EVAL", &script.body, call)).await;
            }
            guard.end(&result);
            let error = match result {
                Ok(value) => {
                    Budget::current().restart();
                    let received = self.now();
                    self.follow_reply(&live, call.slot, received);
                    if acquirer.is_some() {
                        self.sweep_if_due(call.slot, received);
                    }
                    return Ok(Answer { value, repeated, received, live });
                }
                Err(error) => error,
            };
            // If the driver can't connect to a slot's primary, it asks another server, which redirects the request.
            if let (Conn::Cluster(cluster), Some((server, _))) = (&live.conn, error.redirect_node())
                && let Some(cause) = cluster.commands.misconfiguration(server)
            {
                return Err(cause.with_effect(Effect::Unknown));
            }
            self.record_failure(&live, call.slot, &error);
            if let Some(retry_until) = retry_until
                && failure::is_transient(&error)
            {
                // For redirections, the caller's timeout bounds this loop.
                if *self.closed.borrow() || error.redirect_node().is_none() && self.now() >= retry_until {
                    // The driver may have repeated a request that had run.
                    return Err(failure::failed(error).with_effect(Effect::Unknown));
                }
                // Boxed, because every request's future would contain it.
                Box::pin(tokio::time::sleep(RETRY_PAUSE)).await;
                continue;
            }
            let broken = failure::is_broken(&error);
            if broken || failure::is_misdirected(&error) || existing::is_other_server(&error) {
                self.drop_connection(&live, &error);
                if retries_left > 0 && (script.repeatable || !broken) {
                    retries_left -= 1;
                    repeated |= broken;
                    continue;
                }
            }
            let error = failure::failed(error);
            return Err(if repeated { error.with_effect(Effect::Unknown) } else { error });
        }
    }

    /// Sends a call once: in a batch if many are pending, or else as a command of its own.
    async fn send_by_hash(self: &Arc<Self>, live: &Arc<Live>, hash: &str, call: &ScriptCall<'_>) -> RedisResult<Value> {
        let _pending;
        if let (Conn::SingleServer(dispatcher), Some(script)) = (&live.conn, call.script.batch) {
            let is_batching = dispatcher.is_batching();
            _pending = dispatcher.count_pending();
            if is_batching {
                let reply = self.watched(live, dispatcher.batcher.merge(script, call)).await;
                if !reply.as_ref().is_err_and(batcher::is_refusal) {
                    return reply;
                }
            }
        }
        Box::pin(self.send_alone(live, "EVALSHA", hash, call)).await
    }

    /// Callers box this future. It contains the driver's, which is large, and which a request in a batch doesn't need.
    async fn send_alone(
        self: &Arc<Self>,
        live: &Arc<Live>,
        command: &str,
        script: &str,
        call: &ScriptCall<'_>,
    ) -> RedisResult<Value> {
        self.send(live, call.slot, &call.command(command, script, live)).await
    }

    /// Returns the form of a script that this node runs.
    pub(super) fn variant_of<'a>(&self, script: &'a Script) -> &'a Script {
        if self.spec.checks_server() { script.with_server_check() } else { script }
    }
}
