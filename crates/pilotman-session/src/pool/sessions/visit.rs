//! Runs a backend's own queries on the pool's sessions.

use pilotman_core::backend::{BackendError, BoxFuture, Budget, Effect, NewRecord};
use pilotman_core::unstable::{SlotPermit, Slots};
use pilotman_core::{Error, ErrorKind, Primitive, Result, Target};
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::Sessions;
use crate::driver::{Driver, Request, Session};
use crate::pool::lookups::Lookups;
use crate::pool::session_handle::{Command, VisitReply};
use crate::pool::state::Pool;
use crate::pool::visit_turns::VisitKind;
use crate::row_lock::is_blocked;

/// Answers each question. The last argument is that of [`Sessions::visit_holder`].
type ReadEach<S, Q, A> = for<'a> fn(&'a mut S, &'a [Q], bool) -> BoxFuture<'a, Result<Vec<A>>>;

impl<D: Driver> Sessions<D> {
    /// Runs a function on a session, for example to query the holders of a lock. The function must leave the session
    /// unchanged. If a session's connection ended while it was idle, another session is used.
    ///
    /// Two visits run at a time. The others wait for as long as the server answers those.
    ///
    /// # Errors
    ///
    /// Returns the error of `visit`, or `Unavailable` if no session is available or the session ends during the call.
    ///
    /// # Cancel safety
    ///
    /// The session completes the function even if the future is dropped.
    ///
    /// # Cost
    ///
    /// One round trip beyond the cost of `visit`.
    pub async fn visit<T, F>(&self, visit: F) -> Result<T>
    where
        T: Send + 'static,
        F: for<'a> FnOnce(&'a mut D::Session) -> BoxFuture<'a, Result<T>> + Send + 'static,
    {
        self.in_turn(VisitKind::Ordinary, self.visit_checked(VisitKind::Ordinary, visit)).await
    }

    /// Like [`Self::visit`], but saves the round trip that checks the session. The function must be safe to repeat: if
    /// it fails as `Unavailable`, it runs again after that check. It has the arguments of [`Self::visit_holder`].
    pub async fn query<T, F>(&self, kind: VisitKind, query: F) -> Result<T>
    where
        T: Send + 'static,
        F: for<'a> FnOnce(&'a mut D::Session, bool) -> BoxFuture<'a, Result<T>> + Clone + Send + 'static,
    {
        self.in_turn(kind, self.query_unchecked(kind, query)).await
    }

    /// Like [`Self::query`], but one query answers up to `limit` of the open `lookups`. `read` returns an answer for
    /// each question that it gets, and it gets at least one.
    pub async fn look_up<Q, A>(
        &self,
        kind: VisitKind,
        lookups: &Lookups<Q, A>,
        question: Q,
        limit: usize,
        read: ReadEach<D::Session, Q, A>,
    ) -> Result<A>
    where
        Q: Clone + Send + 'static,
        A: Send + 'static,
    {
        let mut question = lookups.ask(question);
        let turns = tokio::select! {
            biased;
            Ok(answer) = &mut question.answer => return Ok(answer),
            turns = self.wait_for_turns(kind) => turns?,
        };

        // From here on, the caller stays even if another one answers it. Its query occupies a session, so passing the
        // turn on would make the pool open one more.
        let lookups = lookups.clone();
        let own = question.number;
        let query = self.query_unchecked(kind, move |session, is_checked| {
            Box::pin(async move {
                let (numbers, questions) = lookups.batch(own, limit);
                if questions.is_empty() {
                    return Ok(());
                }
                match read(session, &questions, is_checked).await {
                    Ok(answers) => lookups.answer(numbers, answers),
                    // The cause may be another caller's question, such as a name that the server rejects.
                    Err(error) if questions.len() > 1 && !may_be_outage(&error) && session.is_usable() => {
                        lookups.answer(numbers, read(session, &questions[..1], is_checked).await?);
                    }
                    Err(error) => return Err(error),
                }
                Ok(())
            })
        });
        let queried = self.with_turns(turns, query).await;
        question.answer.try_recv().or_else(|_| {
            queried?;
            Err(Error::new(ErrorKind::Internal, "a query has returned too few answers"))
        })
    }

    /// Runs a function without checking its session. Repeats it with that check if the session may be at fault.
    async fn query_unchecked<T, F>(&self, kind: VisitKind, query: F) -> Result<T>
    where
        T: Send + 'static,
        F: for<'a> FnOnce(&'a mut D::Session, bool) -> BoxFuture<'a, Result<T>> + Clone + Send + 'static,
    {
        let permits = self.0.permits_to_visit(kind).await?;
        let (handle, _) = self.0.session_to_visit().await?;
        let (command, answer) = unchecked_command(query.clone(), permits);
        let caller = handle.callers.join();
        handle.send(command);
        let answer = answer.await.map_err(|_| interrupted_error())?;
        drop(caller);

        match answer {
            Err(error) if may_be_outage(&error) => self.visit_checked(kind, move |session| query(session, true)).await,
            answer => answer,
        }
    }

    /// Runs `work` once it is the caller's turn.
    async fn in_turn<T>(&self, kind: VisitKind, work: impl Future<Output = Result<T>> + Send) -> Result<T> {
        let turns = self.wait_for_turns(kind).await?;
        self.with_turns(turns, work).await
    }

    async fn wait_for_turns(&self, kind: VisitKind) -> Result<Vec<SlotPermit<&Slots>>> {
        // The first login has its own time limit, and its failure concerns all callers at once.
        if let Some(first_login) = self.ready() {
            first_login.await?;
        }
        self.0.turns_to_visit(kind).await
    }

    /// Runs `work`, and then passes the turns on.
    async fn with_turns<T>(
        &self,
        mut turns: Vec<SlotPermit<&Slots>>,
        work: impl Future<Output = Result<T>> + Send,
    ) -> Result<T> {
        let visited = work.await;
        if !visited.as_ref().is_err_and(may_be_outage) {
            for turn in &mut turns {
                turn.record(Some(self.0.environment.now()));
            }
        }
        visited
    }

    /// Runs a function on the first session that passes its check.
    async fn visit_checked<T, F>(&self, kind: VisitKind, mut visit: F) -> Result<T>
    where
        T: Send + 'static,
        F: for<'a> FnOnce(&'a mut D::Session) -> BoxFuture<'a, Result<T>> + Send + 'static,
    {
        let mut skipped = 0;
        loop {
            let permits = self.0.permits_to_visit(kind).await?;
            let (handle, is_idle) = self.0.session_to_visit().await?;

            let (reply, answer) = oneshot::channel();
            let _caller = handle.callers.join();
            let budget = Budget::current();
            let command = Command::Visit(Box::new(move |session: &mut D::Session| {
                Box::pin(async move {
                    let checked = if is_idle { session.check_idle().await } else { session.ping().await };
                    let answer = match checked.inspect(|()| budget.restart()) {
                        Ok(()) => Ok(visit(session).await),
                        Err(error) => Err((visit, error)),
                    };
                    Box::new(move || {
                        drop(permits);
                        drop(reply.send(answer));
                    }) as VisitReply
                })
            }));
            let sent = handle.send(command);

            match answer.await {
                Ok(Ok(visited)) => return visited,
                Ok(Err((unused_visit, _))) if skipped < self.0.max_tries() => {
                    visit = unused_visit;
                    skipped += 1;
                }
                Ok(Err((_, error))) => return Err(error),
                Err(_) => return Err(interrupted_error().with_effect(Effect::none_if(!sent))),
            }
        }
    }

    /// Runs a short function on the session that has just made `grant`. It has the arguments of [`Self::visit_holder`].
    #[cfg(feature = "table")]
    pub(crate) async fn visit_granter<T, F>(&self, grant: &pilotman_core::backend::Grant, visit: F) -> Result<T>
    where
        T: Send + 'static,
        F: for<'a> FnOnce(&'a mut D::Session, bool) -> BoxFuture<'a, Result<T>> + Send + 'static,
    {
        let hold = grant.state.as_ref().and_then(|state| state.downcast_ref::<super::SessionHold<D::Session>>());
        let handle = &hold.ok_or_else(interrupted_error)?.handle;
        let (command, answer) = unchecked_command(visit, Vec::new());
        let _caller = handle.callers.join();
        handle.send(command);
        answer.await.map_err(|_| interrupted_error())?
    }

    /// Returns whether `lock` is the only hold of a session.
    pub(crate) fn has_own_session(&self, lock: &<<D::Session as Session>::Request as Request>::Key) -> bool {
        self.0.registry.handles().iter().any(|handle| handle.state().holds_only(lock))
    }

    /// Returns whether a job should read its record, or `write` it, on the session that holds `lock`. Only the start
    /// waits for a session that may be hung, because no work may begin under such a hold.
    pub fn should_visit_holder(
        &self,
        lock: &<<D::Session as Session>::Request as Request>::Key,
        write: Option<&NewRecord>,
    ) -> bool {
        let now = self.0.environment.now();
        write.is_some_and(|record| record.version.revision == 0)
            || !self.0.registry.handles().iter().any(|handle| {
                let state = handle.state();
                state.holds_only(lock) && state.may_be_hung(now)
            })
    }

    /// Implements `Inspect::may_be_held`: runs `query` on the session that holds only the other kind of lock with the
    /// name of `target`. Any other session might have to log in first, so without that one the answer is `false`.
    pub async fn may_be_held<F>(
        &self,
        target: &Target,
        key_of: impl FnOnce(&Target) -> Option<<<D::Session as Session>::Request as Request>::Key>,
        query: F,
    ) -> Result<bool>
    where
        F: for<'a> FnOnce(&'a mut D::Session, bool) -> BoxFuture<'a, Result<bool>> + Clone + Send + 'static,
    {
        let primitive = if target.primitive == Primitive::Mutex { Primitive::Write } else { Primitive::Mutex };
        let held = key_of(&Target { name: target.name.clone(), primitive }).filter(|held| self.has_own_session(held));
        if held.is_some() { self.visit_holder(held, query).await } else { Ok(false) }
    }

    /// Runs a function on the session whose only hold is `lock`. That needs no second connection, and a failure loses
    /// no other lock. If there is no such session, or the function fails there as `Unavailable`, falls back to
    /// [`Self::visit`]. So the function must be safe to repeat.
    ///
    /// The function's second argument says whether [`Session::check_idle`] or a ping has just passed. If not, the
    /// function must make those checks in its own request. If the hold is a transaction, the function must keep it.
    pub async fn visit_holder<T, F>(
        &self,
        lock: Option<<<D::Session as Session>::Request as Request>::Key>,
        visit: F,
    ) -> Result<T>
    where
        T: Send + 'static,
        F: for<'a> FnOnce(&'a mut D::Session, bool) -> BoxFuture<'a, Result<T>> + Clone + Send + 'static,
    {
        let mut has_no_effect = true;
        if let Some(lock) = lock {
            let (command, answer) = unchecked_command(visit.clone(), Vec::new());
            let holder = self.0.registry.handles().iter().find(|handle| handle.state().holds_only(&lock)).cloned();
            if let Some(holder) = holder {
                let _caller = holder.callers.join();
                if holder.send_if(|state| state.holds_only(&lock), command) {
                    match answer.await.unwrap_or_else(|_| Err(interrupted_error().with_effect(Effect::Unknown))) {
                        Err(error) if may_be_outage(&error) => has_no_effect = error.has_no_effect(),
                        visited => return visited,
                    }
                }
            }
        }

        let visited = self.visit(move |session| visit(session, true)).await;
        visited.map_err(|error| if has_no_effect { error } else { error.with_effect(Effect::Unknown) })
    }
}

impl<D: Driver> Pool<D> {
    /// Waits behind the other visits. That is no outage as long as they get answers.
    async fn turns_to_visit(&self, kind: VisitKind) -> Result<Vec<SlotPermit<&Slots>>> {
        let arrival = self.environment.now();
        let pass_queues = async {
            let mut turns = Vec::new();
            for queue in self.visit_turns.queues(kind) {
                turns.push(queue.turns.acquire(arrival).await?);
            }
            Ok(turns)
        };
        tokio::select! {
            biased;
            turns = pass_queues => turns,
            // The visits ahead may have to log in first.
            never = self.allow_for_login() => match never {},
        }
    }

    /// Waits for the right to occupy a session.
    async fn permits_to_visit(&self, kind: VisitKind) -> Result<Vec<OwnedSemaphorePermit>> {
        let mut permits = Vec::new();
        for queue in self.visit_turns.queues(kind) {
            let permit = Budget::current().wait_in_line(queue.sessions.clone().acquire_owned()).await?;
            permits.push(permit.map_err(|_| self.closed_error())?);
        }
        Ok(permits)
    }
}

/// Returns a command that runs a function without checking the session, and the receiver of its result.
fn unchecked_command<S, T, F>(
    visit: F,
    permits: Vec<OwnedSemaphorePermit>,
) -> (Command<S>, oneshot::Receiver<Result<T>>)
where
    S: Session,
    T: Send + 'static,
    F: for<'a> FnOnce(&'a mut S, bool) -> BoxFuture<'a, Result<T>> + Send + 'static,
{
    let (reply, answer) = oneshot::channel();
    let command = Command::Visit(Box::new(move |session: &mut S| {
        Box::pin(async move {
            let answer = visit(session, false).await;
            Box::new(move || {
                drop(permits);
                drop(reply.send(answer));
            }) as VisitReply
        })
    }));
    (command, answer)
}

/// Returns whether the session or its server may be at fault. A locked row is locked for every session.
fn may_be_outage(error: &Error) -> bool {
    error.kind() == ErrorKind::Unavailable && !is_blocked(error)
}

fn interrupted_error() -> Error {
    Error::unavailable("the session ended before the query completed")
        .with_advice("check whether the server restarted or hangs; if it is only slow, raise heartbeat")
}
