//! Oracle's calls for [semaphores](pilotman_session::permits).
//!
//! `DBMS_LOCK` waits only for whole seconds, so a waiter doesn't wait for a permit itself. It takes the gate, sleeps
//! briefly if the permit is held, and releases the gate, all in one block. So the waiters take turns to search, and the
//! load doesn't grow with their number. No session has the gate between two calls, so a stopped waiter blocks nobody.

use pilotman_core::Result;
use pilotman_session::permits::{Search, Semaphore};
use pilotman_session::{EnvironmentCell, Stop};

use crate::driver::{Call, Value};
use crate::failure::{self, Answer};
use crate::names::LockName;
use crate::request::Mode;
use crate::session::{Handle, OracleSession, SLICE_SECONDS};
use crate::statements::{self, unsigned};

/// The most permits that one block tries.
const PERMITS_PER_BLOCK: usize = 32;

/// A semaphore on one session.
pub(crate) struct Permits<'a> {
    session: &'a mut OracleSession,
    name: &'a LockName,
    limit: u32,
    /// The name and handle of the permit that was acquired.
    acquired: Option<(LockName, Handle)>,
}

impl<'a> Permits<'a> {
    pub(crate) fn new(session: &'a mut OracleSession, name: &'a LockName, limit: u32) -> Self {
        Self { session, name, limit, acquired: None }
    }

    /// Acquires a permit without waiting, unless a waiter has the gate.
    pub(crate) async fn attempt(mut self) -> Result<Option<(LockName, Handle)>> {
        if self.pass_gate(0).await? {
            self.search(None).await?;
        }
        Ok(self.acquired)
    }

    /// Waits for a permit. Returns `None` if `stop` ended the wait.
    pub(crate) async fn wait(mut self, mut stop: Stop) -> Result<Option<(LockName, Handle)>> {
        pilotman_session::permits::wait(&mut self, &mut stop).await?;
        Ok(self.acquired)
    }

    /// Waits up to `seconds` until the earlier waiters have had their turn. Returns whether they have.
    async fn pass_gate(&mut self, seconds: u8) -> Result<bool> {
        let gate = self.session.handles_of(&[self.name.gate()]).await?;
        let outputs = self.run(statements::request_and_release(&gate[0].text, Mode::Read, seconds), &gate).await?;
        self.answer(&outputs, 1)?;
        Ok(self.answer(&outputs, 0)? == Answer::Done)
    }

    /// Runs a block that requests these locks. If it fails, releases them, because a resource limit can abort the block
    /// after a grant.
    async fn run(&mut self, call: Call, handles: &[Handle]) -> Result<Vec<Value>> {
        let answer = self.session.run_slice(call).await;
        if answer.is_err() {
            for handle in handles {
                self.session.undo_grant(&handle.text).await;
            }
        }
        answer.map_err(|failure| self.session.error(failure))
    }

    fn answer(&mut self, outputs: &[Value], index: usize) -> Result<Answer> {
        match self.session.parse_result(Ok(outputs.to_vec()), index)? {
            Answer::IllegalHandle => Err(self.session.illegal_handle_error()),
            answer => Ok(answer),
        }
    }
}

impl Semaphore for Permits<'_> {
    fn limit(&self) -> u32 {
        self.limit
    }

    fn environment(&self) -> &EnvironmentCell {
        &self.session.connector.environment
    }

    async fn enter_gate(&mut self, _: &mut Stop) -> Result<bool> {
        // Go on even if the slice ends first: a waiter loses its place in the queue with each slice.
        self.pass_gate(SLICE_SECONDS).await.map(|_| true)
    }

    async fn leave_gate(&mut self) -> Result<()> {
        Ok(())
    }

    async fn search(&mut self, _: Option<u32>) -> Result<Search> {
        let mut untried = (0..self.limit).map(|number| (number, self.name.permit(number)));
        loop {
            let not_ours = untried.by_ref().filter(|(_, name)| !self.session.held.contains_key(name));
            let (numbers, names): (Vec<_>, Vec<_>) = not_ours.take(PERMITS_PER_BLOCK).unzip();
            if names.is_empty() {
                return Ok(Search::AllHeld);
            }
            let handles = self.session.handles_of(&names).await?;
            let outputs =
                self.run(statements::request_any(handles.iter().map(|handle| &*handle.text)), &handles).await?;
            let index = unsigned(&outputs, 1).and_then(|index| usize::try_from(index).ok());
            match (self.answer(&outputs, 0)?, index) {
                (Answer::TimedOut, _) => {}
                (Answer::Done, Some(index)) if index < names.len() => {
                    self.acquired = Some((names[index].clone(), handles[index].clone()));
                    return Ok(Search::Acquired(numbers[index]));
                }
                _ => {
                    self.session.mark_lost();
                    return Err(failure::already_held(Mode::Exclusive));
                }
            }
        }
    }

    async fn wait_for_permit(&mut self, number: u32, _: &mut Stop) -> Result<bool> {
        let handles = self.session.handles_of(&[self.name.gate(), self.name.permit(number)]).await?;
        let call = statements::pause_at_gate(&handles[0].text, &handles[1].text, SLICE_SECONDS);
        let outputs = self.run(call, &handles).await?;
        // The releases come first: an unknown code from one of them ends the session, which might hold the lock.
        [2, 1, 0].into_iter().try_for_each(|index| self.answer(&outputs, index).map(drop))?;
        Ok(false)
    }
}
