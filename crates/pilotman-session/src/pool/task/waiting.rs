//! The commands that wait on the server. While one runs, it reads the channel to notice its cancellation.

use std::collections::VecDeque;
use std::pin::pin;

use pilotman_core::backend::AttemptId;
use pilotman_core::clock::{Sleep, Time};
use pilotman_core::{Error, LossReason, Result};
use tokio::sync::oneshot;

use super::{EndReason, State, Step, Task, hung_token_error, session_ended_error};
use crate::driver::{Granted, Request, Session, Stop};
use crate::pool::session_handle::Command;

impl<S: Session> Task<S> {
    /// Waits on the server until the lock is granted or the caller abandons the attempt.
    pub(super) async fn wait(
        &mut self,
        id: AttemptId,
        request: S::Request,
        reply: oneshot::Sender<Result<Granted<S::Cookie>>>,
        state: &mut State,
        backlog: &mut VecDeque<Command<S>>,
    ) -> Option<EndReason> {
        let (stopper, stop) = Stop::new();
        let mut abandon_replies: Vec<oneshot::Sender<()>> = Vec::new();
        let mut stop_deadline = Time::NEVER;
        let answer = {
            let mut waiting = pin!(self.session.lock(&request, stop));
            loop {
                let timeout = Sleep::until(state.clock.clone(), stop_deadline);
                tokio::select! {
                    biased;
                    answer = &mut waiting => break answer,
                    command = self.commands.recv() => {
                        match command {
                            Some(Command::Abandon { id: other, reply }) => {
                                // This command is handled here, so `finish_command` is not called for it.
                                self.drop_guard.state().unfinished_commands -= 1;
                                if other != id {
                                    // A session that waits has no holds, so there is nothing to release.
                                    let _ = reply.send(());
                                    continue;
                                }
                                abandon_replies.push(reply);
                            }
                            Some(Command::End { reply }) => backlog.push_back(Command::End { reply }),
                            Some(command) => {
                                backlog.push_back(command);
                                continue;
                            }
                            None => {}
                        }
                        let _ = stopper.send(true);
                        stop_deadline = stop_deadline.min(state.clock.now().after(state.answer_timeout));
                    }
                    () = &mut state.closed => {
                        self.drop_guard.mark_broken();
                        let _ = reply.send(Err(session_ended_error()));
                        return Some(EndReason::Closed);
                    }
                    () = timeout => {
                        self.drop_guard.mark_broken();
                        let _ = reply.send(Err(session_ended_error()));
                        return Some(EndReason::Unknown);
                    }
                }
            }
        };
        state.last_reply_at = state.clock.now();
        let answer = match answer {
            Ok(Some(granted)) => {
                self.drop_guard.environment.events.asking(id);
                match state.run(self.session.complete_wait(&request, granted)).await {
                    Step::Answered(granted) => granted.map(Some),
                    Step::Ended(reason) => {
                        self.drop_guard.mark_broken();
                        let is_token_hung = matches!(reason, EndReason::Unknown) && request.needs_token();
                        let _ = reply.send(Err(if is_token_hung { hung_token_error() } else { session_ended_error() }));
                        return Some(reason);
                    }
                }
            }
            answer => answer,
        };
        match answer {
            Ok(Some(granted)) => {
                self.drop_guard.state().add_hold(id, request, granted.cookie.clone());
                if !abandon_replies.is_empty() {
                    return self.release(&[id], state).await.err();
                }
                // If the caller is gone, an `Abandon` command follows and releases the grant.
                let _ = reply.send(Ok(granted));
            }
            Ok(None) => {
                self.close_if_unusable();
                let _ = reply.send(Err(session_ended_error()));
            }
            Err(error) => {
                self.close_if_unusable();
                let _ = reply.send(Err(error));
            }
        }
        None
    }

    /// Upgrades a hold. A wait for the upgrade ends if the caller drops its future or another command arrives.
    pub(super) async fn upgrade(
        &mut self,
        (id, waits): (AttemptId, bool),
        mut reply: oneshot::Sender<Result<bool>>,
        state: &mut State,
        backlog: &mut VecDeque<Command<S>>,
    ) -> Option<EndReason> {
        let held = self.drop_guard.state().held(id).map(|held| (held.request.clone(), held.cookie.clone()));
        let Some((request, cookie)) = held else {
            let _ = reply.send(Err(Error::lost(LossReason::Gone)));
            return None;
        };
        let lost = || Err(Error::lost(LossReason::SessionEnded));
        if !waits {
            return match state.run(self.session.upgrade(&request, &cookie, None)).await {
                Step::Answered(upgraded) => {
                    let _ = reply.send(if self.close_if_unusable() { lost() } else { upgraded });
                    None
                }
                Step::Ended(reason) => {
                    self.drop_guard.mark_broken();
                    let _ = reply.send(lost());
                    Some(reason)
                }
            };
        }
        let (stopper, stop) = Stop::new();
        let (mut stop_deadline, mut is_wanted) = (Time::NEVER, true);
        let answer = {
            let mut waiting = pin!(self.session.upgrade(&request, &cookie, Some(stop)));
            loop {
                let timeout = Sleep::until(state.clock.clone(), stop_deadline);
                tokio::select! {
                    biased;
                    answer = &mut waiting => break answer,
                    () = reply.closed(), if is_wanted => is_wanted = false,
                    command = self.commands.recv(), if is_wanted => {
                        // The command either releases the hold or ends the session.
                        backlog.extend(command);
                        is_wanted = false;
                    }
                    () = &mut state.closed => {
                        self.drop_guard.mark_broken();
                        let _ = reply.send(lost());
                        return Some(EndReason::Closed);
                    }
                    () = timeout => {
                        self.drop_guard.mark_broken();
                        let _ = reply.send(lost());
                        return Some(EndReason::Unknown);
                    }
                }
                let _ = stopper.send(true);
                stop_deadline = stop_deadline.min(state.clock.now().after(state.answer_timeout));
            }
        };
        state.last_reply_at = state.clock.now();
        let _ = reply.send(if self.close_if_unusable() { lost() } else { answer });
        None
    }

    /// Returns whether the session is unusable. If so, also stops it from accepting commands.
    pub(super) fn close_if_unusable(&self) -> bool {
        let is_unusable = !self.session.is_usable();
        if is_unusable {
            self.drop_guard.mark_broken();
        }
        is_unusable
    }
}
