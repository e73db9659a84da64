//! The commands that wait on the server. While one runs, it reads the channel to notice its cancellation.

use pilotman_core::backend::AttemptId;
use pilotman_core::{Error, LossReason, Result};
use tokio::sync::oneshot;

use super::Task;
use super::watchdog::{EndReason, SessionResult};
use crate::driver::{Session, Stop};
use crate::pool::session_handle::{Command, Waited};

impl<S: Session> Task<S> {
    /// Waits on the server until the lock is granted, or the wait is abandoned or displaced.
    pub(super) async fn wait(
        &mut self,
        id: AttemptId,
        request: S::Request,
        reply: oneshot::Sender<Result<Waited<S::Cookie>>>,
    ) -> SessionResult {
        let (stopper, stop) = Stop::new();
        let stopped = async {
            while let Some(command) = self.commands.recv().await {
                match command {
                    // A session that waits has no holds, so there is nothing to release.
                    Command::Abandon { id: other, reply } if other != id => {
                        // This command is handled here, so `finish_command` is not called for it.
                        self.handle.state().unfinished_commands -= 1;
                        let _ = reply.send(());
                    }
                    // An earlier wait was granted just as it was displaced. Its late command must not end this wait.
                    Command::Displace { id: other } if other != id => self.backlog.push_back(command),
                    Command::Abandon { .. } | Command::Displace { .. } | Command::End { .. } => {
                        self.backlog.push_back(command);
                        break;
                    }
                    _ => self.backlog.push_back(command),
                }
            }
            let _ = stopper.send(true);
        };

        let answer = match self.watchdog.run_wait(self.session.lock(&request, stop), stopped).await? {
            Ok(Some(granted)) => {
                self.watchdog.guard.environment.events.asking(id);
                let completed = self.watchdog.run(self.session.complete_wait(&request, granted)).await;
                if matches!(completed, Err(EndReason::Unknown)) {
                    let _ = reply.send(Ok(Waited::TimedOut));
                    return Err(EndReason::Unknown);
                }
                completed?.map(Waited::Granted)
            }
            Ok(None) => Ok(Waited::Stopped),
            Err(error) => Err(error),
        };

        let usable = self.ensure_usable();
        if let Ok(Waited::Granted(granted)) = &answer {
            let mut state = self.handle.state();
            state.add_hold(id, request, granted.cookie.clone());
            state.won_at = Some(self.watchdog.last_reply_at);
        }
        // If the caller is gone, an `Abandon` command follows and releases any grant.
        let _ = reply.send(answer);
        usable
    }

    /// Upgrades a hold. A wait for the upgrade ends if the caller drops its future or another command arrives.
    pub(super) async fn upgrade(
        &mut self,
        id: AttemptId,
        waits: bool,
        mut reply: oneshot::Sender<Result<bool>>,
    ) -> SessionResult {
        let held = self.handle.state().held(id).map(|held| (held.request.clone(), held.cookie.clone()));
        let Some((request, cookie)) = held else {
            let _ = reply.send(Err(Error::lost(LossReason::Gone)));
            return Ok(());
        };

        let answer = if waits {
            let (stopper, stop) = Stop::new();
            let stopped = async {
                tokio::select! {
                    biased;
                    () = reply.closed() => {}
                    // The command either releases the hold or ends the session.
                    command = self.commands.recv() => self.backlog.extend(command),
                }
                let _ = stopper.send(true);
            };
            self.watchdog.run_wait(self.session.upgrade(&request, &cookie, Some(stop)), stopped).await?
        } else {
            self.watchdog.run(self.session.upgrade(&request, &cookie, None)).await?
        };

        self.ensure_usable()?;
        let _ = reply.send(answer);
        Ok(())
    }
}
