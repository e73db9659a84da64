//! The commands that wait on the server. While one runs, it reads the channel to notice its cancellation.

use pilotman_core::backend::AttemptId;
use pilotman_core::clock::Sleep;
use pilotman_core::{Error, LossReason, Result};
use tokio::sync::{mpsc, oneshot};

use super::backlog::Backlog;
use super::watchdog::{EndReason, SessionResult};
use super::{Task, session_ended_error};
use crate::driver::Session;
use crate::pool::session_handle::{Command, SessionHandle, Waited};
use crate::stop::{Stop, StopReason, Stopper};

/// Reads a session's commands while it waits for the lock of the attempt `id`.
struct Inbox<'a, S: Session> {
    id: AttemptId,
    commands: &'a mut mpsc::UnboundedReceiver<Command<S>>,
    backlog: &'a mut Backlog<S>,
    handle: &'a SessionHandle<S>,
}

/// A command that ends the wait.
enum Interruption {
    Displaced { declined: oneshot::Sender<()> },
    Unwanted,
}

impl<S: Session> Inbox<'_, S> {
    /// Stops the wait when a command says so. Completes if the driver neither ends it in time, nor declines.
    async fn until_overdue(mut self, stopper: Stopper, start_timer: impl Fn() -> Sleep) {
        while let Interruption::Displaced { declined } = self.next_interruption().await {
            stopper.request(StopReason::Displaced);
            // Later commands stay in the channel meanwhile, and are read if the wait goes on.
            tokio::select! {
                biased;
                () = stopper.declined() => {}
                () = start_timer() => return,
            }
            let _ = declined.send(());
        }
        stopper.request(StopReason::Unwanted);
        start_timer().await;
    }

    async fn next_interruption(&mut self) -> Interruption {
        // `finish_batch` is not called for a command that is handled here.
        let finish = || self.handle.state().unfinished_commands -= 1;
        while let Some(command) = self.commands.recv().await {
            match command {
                // A session that waits has no holds, so there is nothing to release.
                Command::Abandon { id, reply } if id != self.id => {
                    finish();
                    let _ = reply.send(());
                }
                // An earlier wait may have been granted just as it was displaced. Its command must not end this one.
                Command::Displace { id, declined } if id == self.id => {
                    finish();
                    return Interruption::Displaced { declined };
                }
                Command::Abandon { .. } | Command::End { .. } => {
                    self.backlog.push(command);
                    break;
                }
                _ => self.backlog.push(command),
            }
        }
        Interruption::Unwanted
    }

    /// Completes when a command releases the hold that is being upgraded, or ends the session.
    async fn until_upgrade_is_unwanted(self) {
        while let Some(command) = self.commands.recv().await {
            match command {
                // These two are left over from earlier attempts on this session, and need no statement.
                Command::Abandon { id, reply } if self.handle.state().held(id).is_none() => {
                    let _ = reply.send(());
                }
                Command::Displace { .. } => {}
                // The hold's previous owner asks. The wait would have ended with the session, and must go on.
                Command::Confirm { reply } => _ = reply.send(Ok(())),
                _ => return self.backlog.push(command),
            }
            // `finish_batch` is not called for a command that is handled here.
            self.handle.state().unfinished_commands -= 1;
        }
    }
}

impl<S: Session> Task<S> {
    /// Waits on the server until the lock is granted, or the wait is abandoned or displaced.
    pub(super) async fn wait(
        &mut self,
        id: AttemptId,
        request: S::Request,
        reply: oneshot::Sender<Result<Waited<S::Cookie>>>,
    ) -> SessionResult {
        if let Some((refusal, outcome)) = self.refuse_wait() {
            let _ = reply.send(Err(refusal));
            return outcome;
        }
        let (stopper, stop) = Stop::new();
        let stop = stop.reporting_to(self.watchdog.guard.environment.events.clone(), id);
        let inbox = Inbox { id, commands: &mut self.commands, backlog: &mut self.backlog, handle: &self.handle };
        let overdue = inbox.until_overdue(stopper, self.watchdog.stop_timer());

        let mut answer = match self.watchdog.run_wait(self.session.lock(&request, stop), overdue).await? {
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
        if usable.is_err() && matches!(answer, Ok(Waited::Granted(_))) {
            // The lock ends with this session, so the caller has to wait again.
            answer = Err(session_ended_error());
        }
        if let Ok(Waited::Granted(granted)) = &answer {
            let mut state = self.handle.state();
            state.add_hold(id, request, granted.cookie.clone());
            state.won_at = Some(self.watchdog.last_reply_at);
        }
        // If the caller is gone, an `Abandon` command follows and releases any grant.
        let _ = reply.send(answer);
        usable
    }

    /// Upgrades a hold. A wait for the upgrade ends if the caller drops its future, or the hold is to end.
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
            let start_timer = self.watchdog.stop_timer();
            let extending = self.watchdog.keep_extending();
            let inbox = Inbox { id, commands: &mut self.commands, backlog: &mut self.backlog, handle: &self.handle };
            let overdue = async {
                tokio::select! {
                    biased;
                    () = reply.closed() => {}
                    () = inbox.until_upgrade_is_unwanted() => {}
                    never = extending => match never {},
                }
                stopper.request(StopReason::Unwanted);
                start_timer().await;
            };
            self.watchdog.run_wait(self.session.upgrade(&request, &cookie, Some(stop)), overdue).await?
        } else {
            self.watchdog.run(self.session.upgrade(&request, &cookie, None)).await?
        };

        self.ensure_usable()?;
        let _ = reply.send(answer);
        Ok(())
    }
}
