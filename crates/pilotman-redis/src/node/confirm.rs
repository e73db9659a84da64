//! Waits until replicas, or the disk, have what was written.
//!
//! `WAIT` holds up the connection that asks, so it has one of its own. The server answers for the last write of that very
//! connection (before 7.2, for all that was written until then), so we write there first. All that others wrote before is
//! confirmed with it: one question serves all who asked meanwhile.

use pilotman_core::{Error, Result};
use redis::aio::MultiplexedConnection;
use redis::{RedisResult, Value};
use tokio::sync::{mpsc, oneshot};

use super::connect::Connector;
use super::{exchange, health};
use crate::failure::{failed, is_broken};
use crate::options::Confirm;
use crate::waiting::OPERATION;

/// The key that is written lasts this long after the last question.
const KEPT_MILLIS: u64 = 24 * 60 * 60 * 1000;

type Reply = oneshot::Sender<Result<()>>;

/// Asks on a connection of its own, which ends with this.
pub(super) struct Confirmer {
    ask: mpsc::UnboundedSender<Reply>,
}

/// What is asked, and where.
pub(super) struct ConfirmRequest {
    pub(super) connector: Connector,
    /// The run id of the server whose writes are to be confirmed; empty if it is not known.
    pub(super) run_id: String,
    /// A key that nobody reads.
    pub(super) key: String,
    pub(super) wanted: Confirm,
}

impl Confirmer {
    pub(super) async fn start(request: ConfirmRequest) -> Result<Self> {
        let mut connection = Some(request.connector.open_silent().await?);
        let (sender, mut asked) = mpsc::unbounded_channel::<Reply>();
        tokio::spawn(async move {
            while let Some(first) = asked.recv().await {
                let mut waiting = vec![first];
                while let Ok(next) = asked.try_recv() {
                    waiting.push(next);
                }
                let result = request.confirm(&mut connection).await;
                if connection.is_none() {
                    // Before anybody hears of it, so that they see it.
                    asked.close();
                }
                for reply in waiting {
                    // Who has left doesn't want to know.
                    let _ = reply.send(result.clone());
                }
            }
        });
        Ok(Self { ask: sender })
    }

    /// Whether there is no connection to this server any more.
    pub(super) fn has_ended(&self) -> bool {
        self.ask.is_closed()
    }

    pub(super) async fn confirm(&self) -> Result<()> {
        let (reply, result) = oneshot::channel();
        let ended = || Error::unavailable("the connection that asks for replicas has ended").no_effect(false);
        self.ask.send(reply).map_err(|_| ended())?;
        result.await.unwrap_or_else(|_| Err(ended()))
    }
}

impl ConfirmRequest {
    /// Leaves no connection if this one has ended and no other can be made.
    async fn confirm(&self, connection: &mut Option<MultiplexedConnection>) -> Result<()> {
        if let Some(open) = connection.take()
            && let Ok(answer) = self.in_time(self.ask(&open)).await
            && !answer.as_ref().is_err_and(is_broken)
        {
            *connection = Some(open);
            return self.judge(&answer.map_err(failed)?);
        }
        // Servers end connections that idle, and firewalls forget them: this one idles while nothing is to be confirmed.
        let open = self.in_time(self.reopen()).await??;
        let answer = self.in_time(self.ask(connection.insert(open))).await?;
        self.judge(&answer.map_err(failed)?)
    }

    /// Bounds an exchange: who waits for it has left by then.
    async fn in_time<T>(&self, work: impl Future<Output = T>) -> Result<T> {
        let limit = self.wanted.within + OPERATION;
        tokio::time::timeout(limit, work).await.map_err(|_| {
            Error::unavailable(format!("{} gave no answer within {limit:?}", self.connector.server)).no_effect(false)
        })
    }

    /// A new connection to the same server: another one would speak of what it has itself.
    async fn reopen(&self) -> Result<MultiplexedConnection> {
        let connection = self.connector.open_silent().await?;
        let identity = health::identify(&connection).await.map_err(failed)?;
        match identity {
            Some(identity) if !self.run_id.is_empty() && identity.run_id != self.run_id => {
                Err(Error::unavailable(format!("another server has replaced {}", self.connector.server))
                    .with_advice("try again")
                    .no_effect(false))
            }
            _ => Ok(connection),
        }
    }

    /// Writes, and waits for what was written.
    async fn ask(&self, connection: &MultiplexedConnection) -> RedisResult<Value> {
        let millis = u64::try_from(self.wanted.within.as_millis()).unwrap_or(u64::MAX).max(1);
        let mut wait = redis::cmd(if self.wanted.on_disk { "WAITAOF" } else { "WAIT" });
        if self.wanted.on_disk {
            wait.arg(1);
        }
        wait.arg(self.wanted.replicas).arg(millis);
        // A full server allows this write.
        let mut touch = redis::cmd("PEXPIRE");
        touch.arg(&self.key).arg(KEPT_MILLIS);
        let (touched, answer) = tokio::join!(exchange(connection, &touch), exchange(connection, &wait));
        if touched? != Value::Int(0) {
            return answer;
        }
        // The key was not there, so nothing was written.
        let mut set = redis::cmd("SET");
        set.arg(&self.key).arg("").arg("PX").arg(KEPT_MILLIS);
        let (set, answer) = tokio::join!(exchange(connection, &set), exchange(connection, &wait));
        set?;
        answer
    }

    fn judge(&self, answer: &Value) -> Result<()> {
        let (on_disk, replicas) = match answer {
            Value::Int(replicas) => (1, *replicas),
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
            .no_effect(false))
    }
}
