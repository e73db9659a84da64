//! Sends the requests of one change, and limits their time.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use pilotman_core::Result;
use pilotman_core::backend::{BackendError, Budget, Effect};

use crate::batch::{Booking, Invitation, MAX_BODY, Seat, missing_answer};
use crate::line::{Admission, Need, RowWait, Slot, Step};
use crate::requests::Requests;
use crate::retries::Retries;
use crate::{BatchOutcome, BatchPut, BatchWrites, Put, PutOutcome, Snapshot, Store};

/// Sends the requests of one change, on one [`Slot`] from the first request on. If the write waited in line again, the
/// read would go stale meanwhile.
///
/// That doesn't matter on a row that nobody else is using. There, a change may have a seat in a [batch](crate::batch)
/// instead, which lasts for one request.
pub(crate) struct Sender<'a, S: Store> {
    requests: &'a Arc<Requests<S>>,
    slot: Option<Slot>,
    /// What [`Store::expect_requests`] has returned.
    announcement: Option<Box<dyn Send + Sync>>,
    /// How long the last answer took.
    took: Duration,
}

/// How a write reaches the store.
pub(crate) enum Route<V> {
    /// On the change's own slot.
    Alone,
    Batch(Booking<BatchOutcome<V>>),
    /// The change had a seat, but its text is too long for a batch.
    TooLong,
}

impl<V: Clone> Route<V> {
    /// Hands the write in if there is a seat.
    pub(crate) fn choose(seat: Option<Seat<V>>, key: &str, body: &str, expected: Option<&V>) -> Self {
        match seat {
            None => Self::Alone,
            Some(_) if body.len() > MAX_BODY => Self::TooLong,
            Some(seat) => Self::Batch(seat.put(BatchPut {
                key: key.to_owned(),
                body: body.to_owned(),
                expected: expected.cloned(),
            })),
        }
    }
}

impl<'a, S: Store> Sender<'a, S> {
    pub(crate) fn new(requests: &'a Arc<Requests<S>>) -> Self {
        Self { requests, slot: None, announcement: None, took: Duration::ZERO }
    }

    /// Tells the store that requests will follow.
    pub(crate) fn announce(&mut self) {
        self.announcement = self.announcement.take().or_else(|| self.requests.store.expect_requests());
    }

    pub(crate) fn is_entered(&self) -> bool {
        self.slot.is_some()
    }

    /// Waits until a request can be sent at once, by itself.
    pub(crate) async fn enter(&mut self) -> Result<()> {
        if self.is_entered() {
            return Ok(());
        }
        self.enter_for(Need { step: Step::Read, may_share: false }).await.map(drop)
    }

    /// Waits until a request with this need can be sent at once. Returns a seat if it is to be part of a batch.
    pub(crate) async fn enter_for(&mut self, need: Need) -> Result<Option<Seat<S::Version>>> {
        let requests = self.requests;
        let place = match self.slot.take().and_then(|slot| self.reuse(slot, need)) {
            Some(slot) => Admission::Slot(slot),
            None => {
                requests.ready().await?;
                self.announce();
                requests.line.enter(need, requests.now(), requests.store.has_connection()).await?
            }
        };
        let place = match place {
            Admission::Slot(slot) if need.may_share => {
                let open_batch = |slot| Invitation::open(requests.clone(), slot);
                requests.line.invite(need.step, slot, requests.write_time(), open_batch)
            }
            place => place,
        };
        match place {
            Admission::Slot(slot) => {
                self.slot = Some(slot);
                Ok(None)
            }
            Admission::Seat(invitation) => Ok(Some(invitation.accept())),
        }
    }

    /// Returns the permit if it suits the next request too.
    fn reuse(&self, Slot { permit, row_wait }: Slot, need: Need) -> Option<Slot> {
        let row_wait = match need.step {
            Step::Insert => Some(row_wait.or_else(|| self.requests.line.try_row_wait())?),
            Step::Read | Step::Update => None,
        };
        Some(Slot { permit, row_wait })
    }

    pub(crate) async fn send<T: Send>(&mut self, request: impl Future<Output = Result<T>> + Send) -> Result<T> {
        self.enter().await?;
        self.await_answer(request).await
    }

    async fn await_answer<T: Send>(&mut self, request: impl Future<Output = Result<T>> + Send) -> Result<T> {
        let requests = self.requests;
        let sent = requests.now();
        let mut has_returned = false;
        let request = pin!(request);
        let watched = async {
            let answer = request.await;
            has_returned = true;
            answer
        };
        let mut answer = Budget::current().request(watched).await;
        if !has_returned && let Some(advice) = requests.store.advice_on_silence() {
            answer = answer.map_err(|error| error.with_advice(advice));
        }
        let now = requests.now();
        let timeout = requests.environment().operation_timeout;
        self.took = now.since(sent);
        if let Some(slot) = &mut self.slot {
            slot.permit.record(answer.is_ok().then_some(now));
        }
        if answer.as_ref().is_err_and(|error| !error.has_no_effect()) && self.took >= timeout / 2 {
            // A store may answer reads while its writes hang, and each of those reads looks like progress.
            requests.line.turn_away(now, timeout);
        }
        answer.inspect(|_| requests.note_answer(self.took))
    }

    /// Reads a key, in a batch for as long as `retries` allows that.
    pub(crate) async fn get(&mut self, key: &str, retries: &mut Retries) -> Result<Snapshot<S::Version>> {
        loop {
            let need = Need { step: Step::Read, may_share: retries.may_share() };
            let booking =
                self.enter_for(need).await.map_err(|error| error.with_effect(Effect::None))?.map(|seat| seat.get(key));
            let snapshot = match booking {
                Some(booking) => match self.await_answer(booking.answer()).await {
                    Err(error) if retries.repeats_batched_read(&error) => continue,
                    snapshot => snapshot,
                },
                None => self.await_answer(self.requests.store.get(key)).await,
            };
            return self.after_read(snapshot);
        }
    }

    pub(crate) async fn peek(&mut self, key: &str) -> Result<Snapshot<S::Version>> {
        let snapshot = self.send(self.requests.store.peek(key)).await;
        self.after_read(snapshot)
    }

    fn after_read(&self, snapshot: Result<Snapshot<S::Version>>) -> Result<Snapshot<S::Version>> {
        let snapshot = snapshot.map_err(|error| error.with_effect(Effect::None))?;
        self.requests.store_clock.note(snapshot.now, self.requests.now());
        Ok(snapshot)
    }

    /// Writes a key. On a store with batches, an update waits for a locked row only with `may_wait`, and if the
    /// [line](crate::line) allows it.
    pub(crate) async fn put(
        &mut self,
        key: &str,
        put: Put<'_, S::Version>,
        route: Route<S::Version>,
        may_wait: bool,
    ) -> Result<BatchOutcome<S::Version>> {
        let requests = self.requests;
        let outcome = match (route, requests.store.batches().writes) {
            (Route::TooLong, _) => BatchOutcome::Unsent,
            (Route::Batch(booking), _) => self.await_answer(booking.answer()).await?,
            (Route::Alone, Some(store)) => {
                self.enter().await?;
                let granted = self.slot.as_mut().and_then(|slot| slot.row_wait.take());
                let row_wait = granted.or_else(|| may_wait.then(|| requests.line.try_row_wait()).flatten());
                self.await_answer(put_by_itself(store, key, put, row_wait)).await?
            }
            (Route::Alone, None) => BatchOutcome::Answered(self.send(requests.store.put(key, put)).await?),
        };
        if let BatchOutcome::Answered(outcome) = &outcome {
            requests.note_write(self.took);
            if let PutOutcome::Written { time: Some(time), .. } = outcome {
                requests.store_clock.note(*time, requests.now());
            }
        }
        Ok(outcome)
    }
}

/// A write that must not wait for its row goes as a batch of one.
async fn put_by_itself<V: Clone + Send + Sync>(
    store: &dyn BatchWrites<V>,
    key: &str,
    put: Put<'_, V>,
    row_wait: Option<RowWait>,
) -> Result<BatchOutcome<V>> {
    match row_wait {
        Some(row_wait) => store.put_alone(key, put, row_wait).await.map(BatchOutcome::Answered),
        None => store.put_batch(&[BatchPut::new(key, &put)], None).await?.pop().ok_or_else(missing_answer),
    }
}
