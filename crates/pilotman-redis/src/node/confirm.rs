//! Waits until writes have reached the replicas or the disk.
//!
//! `WAIT` blocks its connection, so it runs on a dedicated connection. Since Redis 7.2, the command waits only for the
//! last write on its own connection; older versions wait for all writes so far. So we first write a dummy key on the
//! dedicated connection. Confirming that write also confirms all earlier writes of other connections, so one `WAIT`
//! serves all pending callers.
//!
//! Redis's [page on `WAIT`] says what the command guarantees.
//!
//! [page on `WAIT`]: https://redis.io/docs/latest/commands/WAIT/

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join;
use futures_util::stream::FuturesUnordered;
use pilotman_core::backend::{BackendError, Effect};
use pilotman_core::{Error, Result};
use redis::aio::MultiplexedConnection;
use redis::{PushInfo, RedisResult, Value};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};

use super::connector::Connector;
use super::{exchange, identity};
use crate::failure::{failed, is_broken};
use crate::options::Confirm;

/// The dummy key's time to live. Each confirmation resets it.
const KEY_TTL_MILLIS: u64 = 24 * 60 * 60 * 1000;

/// By default, a server syncs once a second. A caller that waited for the running `WAITAOF` would miss that sync, and
/// time out before the next. So after this long, another `WAITAOF` starts beside it, on a further connection.
const STAGGER: Duration = Duration::from_millis(300);
const MAX_DISK_WAITS: usize = 4;

type Reply = oneshot::Sender<Result<()>>;

/// Uses dedicated connections to confirm writes. Dropping the confirmer closes them.
pub(super) struct Confirmer {
    queue: mpsc::UnboundedSender<Reply>,
}

/// The required confirmation, and the server to request it from.
pub(super) struct ConfirmRequest {
    pub(super) connector: Connector,
    /// The run id of the server whose writes are to be confirmed; empty if it is not known.
    pub(super) run_id: String,
    /// The dummy key that is written before each `WAIT`.
    pub(super) key: String,
    pub(super) wanted: Confirm,
    pub(super) operation_timeout: Duration,
}

impl Confirmer {
    pub(super) async fn start(request: ConfirmRequest) -> Result<Self> {
        let connection = request.open().await?;
        let (sender, requests) = mpsc::unbounded_channel();
        tokio::spawn(async move { request.serve(connection, requests).await });
        Ok(Self { queue: sender })
    }

    /// Returns whether the confirmer has stopped because it couldn't reconnect to the server.
    pub(super) fn has_ended(&self) -> bool {
        self.queue.is_closed()
    }

    pub(super) async fn confirm(&self) -> Result<()> {
        let (reply, result) = oneshot::channel();
        let ended =
            || Error::unavailable("the connection for write confirmations has closed").with_effect(Effect::Unknown);
        self.queue.send(reply).map_err(|_| ended())?;
        result.await.unwrap_or_else(|_| Err(ended()))
    }
}

impl ConfirmRequest {
    async fn serve(&self, connection: MultiplexedConnection, mut requests: mpsc::UnboundedReceiver<Reply>) {
        let max_running = if self.wanted.on_disk { MAX_DISK_WAITS } else { 1 };
        let mut idle = vec![connection];
        let mut running = FuturesUnordered::new();
        let mut waiting = Vec::new();
        let mut stagger_end = Instant::now();
        loop {
            let is_busy = !running.is_empty();
            let next_callers = async {
                if is_busy {
                    sleep_until(stagger_end).await;
                }
                requests.recv_many(&mut waiting, usize::MAX).await
            };
            tokio::select! {
                count = next_callers, if running.len() < max_running => {
                    if count == 0 {
                        return;
                    }
                    stagger_end = Instant::now() + STAGGER;
                    let mut connection = idle.pop();
                    let callers = std::mem::take(&mut waiting);
                    running.push(async move { (self.confirm(&mut connection).await, connection, callers) });
                }
                Some((result, connection, callers)) = running.next() => {
                    idle.extend(connection);
                    if idle.is_empty() && running.is_empty() {
                        // Close before replying, so that callers see that the confirmer has ended.
                        requests.close();
                    }
                    for reply in callers {
                        // The caller may have been cancelled.
                        let _ = reply.send(result.clone());
                    }
                }
            }
        }
    }

    /// Confirms the writes so far. Clears `connection` if it has ended and can't be reopened.
    async fn confirm(&self, connection: &mut Option<MultiplexedConnection>) -> Result<()> {
        if let Some(open) = connection.take()
            && let Ok(answer) = self.with_timeout(self.write_and_wait(&open)).await
            && !answer.as_ref().is_err_and(is_broken)
        {
            *connection = Some(open);
            return self.check_reply(&answer.map_err(failed)?);
        }
        // This connection is idle between confirmations, so the server or a firewall may have dropped it.
        let open = self.with_timeout(self.open()).await??;
        let answer = self.with_timeout(self.write_and_wait(connection.insert(open))).await?;
        self.check_reply(&answer.map_err(failed)?)
    }

    /// Applies a timeout to an exchange. By the time it fires, the callers have already given up.
    async fn with_timeout<T>(&self, work: impl Future<Output = T>) -> Result<T> {
        let limit = self.wanted.within.saturating_add(self.operation_timeout);
        tokio::time::timeout(limit, work).await.map_err(|_| {
            Error::unavailable(format!("{} gave no answer within {limit:?}", self.connector.server))
                .with_effect(Effect::Unknown)
        })
    }

    /// Connects to the server, and fails if its run id has changed. Another instance might not have the writes.
    async fn open(&self) -> Result<MultiplexedConnection> {
        let connection = self.connector.open(|_: PushInfo| Ok::<_, ()>(())).await?;
        let identity = identity::identify(&connection).await.map_err(failed)?;
        match identity {
            Some(identity) if !self.run_id.is_empty() && identity.run_id != self.run_id => {
                Err(Error::unavailable(format!("another server has replaced {}", self.connector.server))
                    .with_advice("try again")
                    .with_effect(Effect::Unknown))
            }
            _ => Ok(connection),
        }
    }

    /// Writes the dummy key and waits for its confirmation.
    async fn write_and_wait(&self, connection: &MultiplexedConnection) -> RedisResult<Value> {
        let millis = u64::try_from(self.wanted.within.as_millis()).unwrap_or(u64::MAX).max(1);
        let mut wait = redis::cmd(if self.wanted.on_disk { "WAITAOF" } else { "WAIT" });
        if self.wanted.on_disk {
            wait.arg(1);
        }
        wait.arg(self.wanted.replicas).arg(millis);
        // Unlike `SET`, `PEXPIRE` works even if the server is out of memory.
        let mut touch = redis::cmd("PEXPIRE");
        touch.arg(&self.key).arg(KEY_TTL_MILLIS);
        // The write must be sent first. Unlike `tokio::join!`, `futures_util`'s `join` always polls in order.
        let (touched, answer) = join(exchange(connection, &touch), exchange(connection, &wait)).await;
        // If this wait has failed, a second one would only delay the reason beyond the caller's timeout.
        if touched? != Value::Int(0) || answer.as_ref().is_ok_and(|answer| self.check_reply(answer).is_err()) {
            return answer;
        }
        // The key didn't exist, so `PEXPIRE` wrote nothing and the wait confirmed nothing.
        let mut set = redis::cmd("SET");
        set.arg(&self.key).arg("").arg("PX").arg(KEY_TTL_MILLIS);
        let (set, answer) = join(exchange(connection, &set), exchange(connection, &wait)).await;
        set?;
        answer
    }

    fn check_reply(&self, answer: &Value) -> Result<()> {
        let (on_disk, replicas) = match answer {
            Value::Int(replicas) if !self.wanted.on_disk => (1, *replicas),
            Value::Array(parts) => match parts[..] {
                [Value::Int(local), Value::Int(replicas)] => (local, replicas),
                _ => (0, 0),
            },
            _ => (0, 0),
        };
        let Confirm { replicas: wanted, within, .. } = self.wanted;
        if on_disk >= 1 && replicas >= i64::from(wanted) {
            return Ok(());
        }
        let what = match on_disk {
            0 => "it is not on disk yet".to_owned(),
            _ => format!("{replicas} of {wanted} replicas have it"),
        };
        Err(Error::unavailable(format!("not confirmed within {within:?}: {what}"))
            .with_advice("check the replication, or allow it more time")
            .with_effect(Effect::Unknown))
    }
}
