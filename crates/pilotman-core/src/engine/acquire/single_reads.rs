//! Lets one attempt answer many `try_read`s of one lock, by [the usual rule](crate::calls::merging).
//!
//! On sessions and stores, the attempts on one lock wait for each other. Those of a busy service would form a line that
//! never ends, and that holds up all other locks. The readers of a party [share](crate::engine::hold::sharing) its grant.

use std::pin::pin;
use std::sync::Arc;

use tokio::sync::oneshot;

use super::{Caller, runtime_ended};
use crate::Result;
use crate::calls::merging::{Host, Merger, Role, Turn};
use crate::engine::hold::sharing::share_with;
use crate::engine::lock_queue::Waiter;
use crate::engine::{LockQueue, Ownership};
use crate::select::{Either, either};

/// By the address of their lock queue, which each call and each party keeps alive.
pub(crate) type SingleReads = Arc<Merger<usize, Waiter>>;

type Answer = oneshot::Receiver<Result<Option<Ownership>>>;

pub(super) enum SingleRead {
    /// The caller makes its own attempt. The turn is `None` unless it is such a reader.
    Alone(Option<Box<Turn<usize, Waiter>>>),
    InParty(Answer),
}

impl Caller<'_> {
    #[inline]
    pub(super) fn meet_other_readers(&self) -> Result<SingleRead> {
        let Self { lock_queue, arrival, .. } = *self;
        let engine = &lock_queue.engine;
        if !arrival.is_brief || !engine.tuning.queues_single_attempts || lock_queue.sharer_limit().is_none() {
            return Ok(SingleRead::Alone(None));
        }
        self.check_timer_and_io()?;
        let (reply, answer) = oneshot::channel();
        match engine.single_reads.enter(Arc::as_ptr(lock_queue).addr(), Waiter::new(reply, self.started)) {
            Role::Alone(turn) => return Ok(SingleRead::Alone(Some(Box::new(turn)))),
            Role::Host(host) => engine.spawn(lock_queue.clone().answer_party(host))?,
            Role::Guest => {}
        }
        Ok(SingleRead::InParty(answer))
    }
}

pub(super) async fn await_share(lock_queue: &LockQueue, answer: Answer) -> Result<Option<Ownership>> {
    let mut share = answer.await.unwrap_or_else(|_| Err(lock_queue.add_context(runtime_ended())))?;
    if let Some(ownership) = &mut share {
        ownership.mark_received();
    }
    Ok(share)
}

impl LockQueue {
    async fn answer_party(self: Arc<Self>, host: Host<usize, Waiter>) {
        let patience = self.engine.patience_with_others(self.spec.operation_timeout());
        let (mut readers, _turn) = host.gather(&self.engine.clock, patience).await;
        let served = self.serve(&mut readers).await.map_err(|error| self.add_context(error));
        for unserved in readers {
            unserved.send(served.clone().map(|()| None));
        }
    }

    /// Gives shares to the readers. Those that remain have been refused, unless there is an error.
    async fn serve(self: &Arc<Self>, readers: &mut Vec<Waiter>) -> Result<()> {
        loop {
            readers.retain(|reader| !reader.answer.is_closed());
            if readers.is_empty() {
                return Ok(());
            }
            self.engine.check_open()?;
            let Some(ownership) = self.attempt_for(readers).await? else { return Ok(()) };
            share_with(readers, ownership).await?;
        }
    }

    /// Makes a single attempt that begins after the calls of all these readers. It is abandoned once they have all left.
    async fn attempt_for(self: &Arc<Self>, readers: &mut [Waiter]) -> Result<Option<Ownership>> {
        let (reply, _open) = oneshot::channel();
        let mut caller = Waiter { is_brief: true, ..Waiter::new(reply, self.engine.clock.now()) };
        let attempt = self.conclude(self.begin_single_attempt(), Some(&mut caller), None);
        let all_left = async {
            for reader in readers {
                reader.answer.closed().await;
            }
        };
        match either(pin!(all_left), pin!(attempt)).await {
            Either::First(()) => Ok(None),
            Either::Second(answer) => answer,
        }
    }
}
